"""Seeded campaigns: each has a quick sample as a test, and a long run as a target of make."""

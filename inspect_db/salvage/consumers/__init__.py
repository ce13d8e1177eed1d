"""Decide where each consumer group may resume, and what its offsets show about the logs.

Start with ``groups``. It asks ``positions`` which offsets are provably exact, and ``last_commits``
for earlier ones where they are not. An offset beyond the end of a log can show that the log is an
older copy: ``short_logs`` finds such logs, and ``staleness`` weighs all signs of that.
"""

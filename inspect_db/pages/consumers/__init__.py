"""The documents about consumer groups and their offsets. Start with ``groups``."""

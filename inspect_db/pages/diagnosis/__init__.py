"""The documents that say what is wrong with a log directory. Start with ``overview``."""

"""The document that lists and filters the records of a whole topic. Start with ``listing``."""

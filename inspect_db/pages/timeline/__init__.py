"""The document of the timeline of groups and transactions. Start with ``events``."""

"""The documents that show records and their payloads. Start with ``record_list``."""

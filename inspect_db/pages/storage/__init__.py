"""The documents about topics, partitions and their files. Start with ``topics``."""

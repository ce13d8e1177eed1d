"""Open a built database, and read the records that it points to.

Start with ``database``. ``record_reader`` reads the bytes of a record from the log directory.
"""

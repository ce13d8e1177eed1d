"""JSON as upstream Cursus reads and writes it, byte for byte.

Start with ``canonical``. ``schema`` checks the fields of a document, and ``user_json`` reads files
that people have edited.
"""

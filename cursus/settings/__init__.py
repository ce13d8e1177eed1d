"""The configuration of a broker. The broker and the inspector both read it with this package."""

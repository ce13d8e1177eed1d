"""The configuration of a broker. The broker and the inspector both read it with this package.

Start with ``table``, which lists every setting. ``load`` combines files, options and variables.
"""

"""The configuration of a broker. The broker and the inspector both read it with this package.

Start with ``table``, which lists every setting. ``sources`` reads files, options and variables,
and ``load`` combines them.
"""

"""List and decode the files of a log directory.

``inventory`` and ``dump`` implement the commands of the same names.
"""

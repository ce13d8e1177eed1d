"""File system calls that leave a log directory unchanged, even its access times.

Start with ``files``, which opens and reads a file, and ``listing``, which lists a directory.
"""

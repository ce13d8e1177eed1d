"""Command handlers, grouped into modules by subject.

Start with ``dispatch``, which looks a command up in ``registry`` and checks its permissions.
"""

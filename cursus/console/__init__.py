"""Text for people: escaping, quoting, wrapping, lists of names, and the progress bar.

Start with ``display``, which escapes untrusted text, and ``shell``, which quotes printed commands.
"""

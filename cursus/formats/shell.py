"""Words of the commands that people copy into a POSIX shell."""

from __future__ import annotations

import os
import re
import shlex


def quote(word: str) -> str:
    """Quote a word for a shell, so that it also survives a terminal and the clipboard."""
    body = word.rstrip("\n")  # command substitution would drop these
    if body.isprintable():
        return shlex.quote(word)
    escaped = re.sub(rb"[^A-Za-z0-9/._]", lambda at: b"\\%03o" % at[0][0], os.fsencode(body))
    tail = shlex.quote(word[len(body) :]) if body != word else ""
    return f"\"$(printf '{escaped.decode()}')\"{tail}"

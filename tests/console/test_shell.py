"""A shell must read a printed word back, also from a message that was escaped for a terminal."""

import os
import random
import shlex
import shutil
import subprocess

import pytest

from cursus.console.display import safe_text, unescape_text
from cursus.console.shell import quote, split_keeping_commands

PIECES = [*"a7n -'\"\\\\\\$`!%\n\t*é\u00a0\u202e\u3164\ufe0f\udcff", "\"$(printf 'a\\134')\""]
_random = random.Random(1)
WORDS = ["", *("".join(_random.choices(PIECES, k=_random.randint(1, 5))) for _ in range(150))]


@pytest.mark.slow
@pytest.mark.parametrize("shell", [name for name in ("sh", "bash") if shutil.which(name)])
@pytest.mark.parametrize("shown", [str, safe_text])
def test_a_shell_reads_the_words_back(shell, shown):
    line = shown(" ".join(map(quote, WORDS)))
    assert line.isprintable()
    found = subprocess.check_output([shell, "-c", f"printf '%s\\0' {line}"])
    assert found.split(b"\0")[:-1] == list(map(os.fsencode, WORDS))


def test_escaped_text_stays_unambiguous():
    texts = [*WORDS, *map(quote, WORDS)]
    assert [unescape_text(safe_text(text)) for text in texts] == texts


def test_a_program_can_split_a_command_with_a_backslash():
    assert shlex.split(f"ls {quote(word := 'CORP' + chr(92) + 'new backups')}") == ["ls", word]


def test_a_command_in_a_message_is_one_word():
    assert split_keeping_commands("See `inspect-db verdict 'a b'`. Then  stop") == [
        *("See", "`inspect-db verdict 'a b'`.", "Then", "", "stop")
    ]
    assert split_keeping_commands("again: inspect-db build a -o b") == [
        "again:",
        "inspect-db build a -o b",
    ]
    assert split_keeping_commands("note: cursus has none") == ["note:", "cursus", "has", "none"]

"""The digests of files with holes equal those of their bytes, in any number of threads."""

import hashlib
import threading
from contextlib import closing

import pytest

from cursus.evidence.directory import LogDirectory
from cursus.evidence.fs.hashing import hash_files

MIB = 1 << 20
#: The size of each file, and where it has data.
FILES = {
    "empty": (0, []),
    "hole": (3 * MIB + 5, []),
    "index": (3 * MIB, [0]),
    "islands": (5 * MIB + 4, [MIB - 2, 3 * MIB + 4096, 5 * MIB]),
    **{f"small-{number}": (9, [number % 5]) for number in range(40)},
}


@pytest.fixture
def folder(tmp_path):
    for name, (size, places) in FILES.items():
        with (tmp_path / name).open("wb") as file:
            file.truncate(size)
            for place in places:
                file.seek(place)
                file.write(b"data")
    return tmp_path


def test_digests_are_those_of_the_content(folder):
    with LogDirectory.at(str(folder)) as evidence:
        *found, (_, error) = hash_files(evidence, [*FILES, "absent"])
    assert found == [(it, hashlib.sha256((folder / it).read_bytes()).digest()) for it in FILES]
    assert isinstance(error, OSError)


def test_no_thread_outlives_an_early_end(folder):
    before = threading.active_count()
    with (
        LogDirectory.at(str(folder)) as evidence,
        closing(hash_files(evidence, ["islands"] * 100)) as found,
    ):
        next(found)
    assert threading.active_count() == before

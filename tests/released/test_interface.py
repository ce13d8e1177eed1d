"""Everything that a release offered to programs is still there."""

from pathlib import Path

import pytest
from record_interface import Installed, accepts_calls, read

HERE = Path(__file__).parent
RECORDS = {path.parent.name: read(path) for path in sorted(HERE.glob("*/interface.txt"))}


@pytest.fixture(scope="module")
def installed(tmp_path_factory):
    return Installed(tmp_path_factory.mktemp("interface"))


@pytest.mark.parametrize("release", RECORDS)
def test_nothing_that_was_released_is_gone(installed, release):
    assert len(RECORDS[release]) > 100
    broken = list(installed.broken(RECORDS[release]))
    assert not broken, "\n".join(broken)


@pytest.mark.parametrize(
    ("new", "accepted"),
    [
        ("a b= * c=", True),
        ("a= b= c= d=", True),
        ("a b= * d= c= **", True),
        ("a b * c=", False),
        ("a d= b= * c=", False),
        ("a * b= c=", False),
        ("a b=", False),
        ("a b= * c= d", False),
    ],
)
def test_a_signature_may_only_accept_more(new, accepted):
    assert accepts_calls(new.split(), ["a", "b=", "*", "c="]) is accepted

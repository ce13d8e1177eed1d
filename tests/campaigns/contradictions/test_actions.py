"""The actions of a verdict are what a start does, byte for byte, on every fixture that starts.

Neither planner nor engine is imported here: the verdict is the JSON that
``inspect-db verdict`` prints, and the rest is what stands on the disk.
"""

import hashlib
import json
from pathlib import Path
from typing import Any

import pytest

from campaigns.contradictions import adapter, changes, invariants
from inspect_db import fixtures

FIXTURES = {item.name: item for item in fixtures.find(Path(__file__).parents[3] / "fixtures")}
STARTING = [name for name, item in FIXTURES.items() if "starts" in item.case["broker"]["effect"]]


@pytest.mark.sample(every=2)
@pytest.mark.parametrize("name", STARTING)
def test_a_start_does_what_the_verdict_lists(name: str, tmp_path: Path) -> None:
    log_dir, as_of = fixtures.materialise(FIXTURES[name], tmp_path), FIXTURES[name].case["as_of"]
    before = adapter.read(log_dir)
    code, verdict = adapter.command(log_dir, as_of)
    assert adapter.read(log_dir) == before
    started = adapter.start_on_disk(log_dir, as_of)
    assert started.ready, started.failure
    assert code in {0, 3, 4}
    wrong = changes.find_unexplained_changes(before, started.files, verdict["actions"])
    wrong += invariants.unsettled(verdict, adapter.command(log_dir, as_of)[1])
    assert not wrong, "\n".join(wrong)


#: Fixtures that say what must hold once a broker has started on them.
AFTER_START = [name for name, item in FIXTURES.items() if "after_start" in item.case]


@pytest.mark.parametrize("name", AFTER_START)
def test_what_a_case_expects_after_a_start(name: str, tmp_path: Path) -> None:
    case = FIXTURES[name].case
    log_dir, expected = fixtures.materialise(FIXTURES[name], tmp_path), dict(case["after_start"])
    found: dict[str, Any] = {}

    def look(storage: Any) -> None:
        ends = {place: _place(place) for place in expected.get("log_end", ())}
        found["log_end"] = {place: adapter.log_end(storage, *ends[place]) for place in ends}
        names = expected.get("transactions", ())
        found["transactions"] = {name: adapter.transaction_state(storage, name) for name in names}
        found["publish"] = [_published(storage, item) for item in expected.get("publish", ())]

    assert adapter.start_on_disk(log_dir, case["as_of"]).ready
    found["verdict"] = adapter.command(log_dir, case["as_of"])[1]["startup_verdict"]
    assert adapter.start_on_disk(log_dir, case["as_of"], look).ready
    assert {key: value for key, value in found.items() if key in expected} == expected


def _place(text: str) -> tuple[str, int]:
    topic, _, partition = text.rpartition("/")
    return topic, int(partition)


def _published(storage: Any, item: dict[str, Any]) -> dict[str, Any]:
    """Publish as the case says, and say where the record went."""
    place = _place(item["partition"])
    end = adapter.log_end(storage, *place)
    adapter.publish(storage, *place, item["producer"], item["sequence"])
    asked = {name: item[name] for name in ("partition", "producer", "sequence")}
    appended = adapter.log_end(storage, *place) == end + 1
    return {**asked, "offset": end} if appended else {**asked, "duplicate": True}


# -- the check itself ----------------------------------------------------------------------------


def changes_of(path: str, *files: dict[str, Any]) -> dict[str, Any]:
    return {"kind": "test", "path": path, "files": [{"path": path, **file} for file in files]}


def made(data: bytes, keeps: int = 0, size: int | None = None) -> dict[str, Any]:
    """``data`` behind the bytes that stay, then zeros up to ``size``."""
    digest = hashlib.sha256(data).hexdigest()
    whole = keeps + len(data) if size is None else size
    return {"keeps": keeps, "written": len(data), "sha256": digest, "size": whole}


CUT = made(b"", keeps=2)
GONE = {**made(b""), "size": None}


def test_what_the_check_accepts() -> None:
    before = {"log": b"xyz", "gone": b"", "same": b"1", "t/partition_0.lock": b"", "anew": b"1"}
    after = {"log": b"xyab", "same": b"1", "made": None, "made/index": b"1" + bytes(9), "anew": b""}
    actions = [
        changes_of("log", CUT, made(b"ab", keeps=2)),
        changes_of("gone", GONE),
        changes_of("made/index", made(b"1", size=10)),
        changes_of("anew", GONE, made(b"")),
        changes_of("same", made(b"1")),
    ]
    assert not changes.find_unexplained_changes(before, after, json.loads(json.dumps(actions)))


@pytest.mark.parametrize(
    ("after", "files", "told"),
    [
        ({"log": b"xyz", "more": b""}, [], "more changed"),
        ({"log": b"xyz", "more": None}, [], "more changed"),
        ({}, [], "log changed"),
        ({"log": b"xyz"}, [CUT], "2 bytes announced, 3 found"),
        ({"log": b"xyz"}, [GONE], "None bytes announced"),
        ({"log": b"x"}, [CUT], "2 bytes announced, 1 found"),
        ({"log": b"ab"}, [CUT], "were to be kept"),
        ({"log": b"xyba"}, [made(b"ab", keeps=2)], "other bytes"),
        ({"log": b"xyab"}, [made(b"", keeps=2, size=4)], "zeros announced"),
        ({"log": b"xyab"}, [made(b"xz"), made(b"ab", keeps=2)], "other bytes"),
        ({"log": b"xyab"}, [GONE], "None bytes announced"),
        ({"log": None}, [CUT], "2 bytes announced"),
    ],
)
def test_what_the_check_finds(
    after: dict[str, bytes | None], files: list[dict[str, Any]], told: str
) -> None:
    (found,) = changes.find_unexplained_changes({"log": b"xyz"}, after, [changes_of("log", *files)])
    assert told in found

"""The incident analysis and the salvage must handle every inconsistent directory."""

import shutil
from pathlib import Path
from random import Random

import pytest
from support.explaining import assess_and_render

from campaigns.contradictions import adapter, encoding, invariants, mutations, scene
from campaigns.contradictions.encoding import INTERNAL, LAST
from campaigns.contradictions.scene import Files
from cursus.formats import timestamps
from inspect_db.cli.program import run
from inspect_db.salvage import salvage_with_report

AS_OF = timestamps.from_unix_ns(adapter.NOW)


def written(files: Files, log_dir: Path) -> Path:
    log_dir.mkdir(parents=True)
    for path, data in sorted(files.items()):
        if data is None:
            (log_dir / path).mkdir(parents=True)
        else:
            (log_dir / path).write_bytes(data)
    return log_dir


def at_the_edge(seed: str) -> tuple[Files, Files]:
    """A log whose offsets reach an edge of 64 bits, with damage, and a copy without the damage."""
    rng, files = Random(seed), scene.files(scene.compose(seed))
    logs = mutations.logs(files)
    internal = rng.random() < 0.6
    keys = [key for key in logs if (key[0] == INTERNAL) == internal] or list(logs)
    key = max(rng.sample(keys, min(3, len(keys))), key=lambda it: len(_records(files, it, logs)))
    items = _records(files, key, logs)
    stem = scene.segment(key, 0).partition("_segment_")[0]
    files = {path: data for path, data in files.items() if not path.startswith(f"{stem}_segment_")}
    edge = rng.choice([LAST, LAST, LAST, LAST - 1, LAST - 2, 2**63, 2**63 - 1])
    # The first ``kept`` records stay at the start of the log.
    kept = rng.choice([0, 0, rng.randrange(len(items) + 1)])
    start = min(edge + 1 - (len(items) - kept), LAST)
    offsets = [*range(kept), *range(start, start + len(items) - kept)]
    frames = [encoding.frame(*key, at, item) for at, item in zip(offsets, items, strict=True)]
    if rng.random() < 0.5:
        files[f"{stem}.hwm"] = b"%d\n" % rng.choice([edge, LAST, start])
    apart, rolled = rng.random() < 0.5, rng.random() < 0.3

    def with_frames() -> Files:
        parts = {0: frames[:kept], start: frames[kept:]} if kept and apart else {}
        parts = parts or {offsets[0] if offsets else start: frames}
        parts = ({min(edge + 1, LAST): []} if rolled else {}) | parts
        return files | {scene.segment(key, base): b"".join(it) for base, it in parts.items()}

    copy = with_frames()
    for _ in range(rng.randrange(3) if frames else 0):
        at = rng.choice([-1, -1, len(frames) - 2, rng.randrange(len(frames))])
        old = frames[at]
        frames[at] = rng.choice([b"", bytes(len(old)), old[:-9], old.replace(b"{", b"["), old * 2])
    return with_frames(), copy


def _records(files, key, logs):
    contents = (files[scene.segment(key, base)] for base in logs[key])
    return [item for data in contents for _, item in encoding.records(data)]


def contradicting(seed: str) -> tuple[Files, Files]:
    return invariants.directory(seed)[0], scene.files(scene.compose(seed))


def examine(files: Files, copy: Files | None, place: Path) -> bool:
    """Explain and save a directory. Has something happened to it?"""
    log_dir = written(files, place / "logs")
    copies = [str(written(copy, place / "copy"))] if copy else []
    found = assess_and_render(log_dir, AS_OF, copies)
    if found is not None:
        report = salvage_with_report(str(log_dir), str(place / "saved"), fill_from=copies)
        assert all(0 <= it.first <= it.last <= LAST for log in report.partitions for it in log.gaps)
    shutil.rmtree(place)
    return bool(found and found.incidents)


@pytest.mark.parametrize("make", [contradicting, at_the_edge])
def test_a_contradiction_never_costs_the_explanation(make, tmp_path, request, size) -> None:
    count, incidents = request.config.getoption("--contradictions") // size(12, 6), 0
    for number in range(count):
        files, copy = make(f"explained-{number}")
        print(f"explained-{number}")  # shown after a failure
        incidents += examine(files, copy if number % 3 == 0 else None, tmp_path / str(number))
    assert incidents > count // 3


@pytest.mark.slow
def test_the_steps_for_a_lost_marker_of_an_expired_id_lead_to_a_clean_directory(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    log_dir = str(written(invariants.directory("1-988788726")[0], tmp_path / "logs"))
    assert run(["verdict", log_dir]) == 4
    assert "A transaction marker is lost." in capsys.readouterr().out
    run(["recover", log_dir, "-o", str(tmp_path / "new"), "--allow-missing"])
    assert run(["verdict", "--strict", str(tmp_path / "new")]) == 0

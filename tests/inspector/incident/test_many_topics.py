"""The work of a verdict grows in proportion to the number of damaged topics."""

import sys
from collections import Counter

import pytest
from support.explaining import assess_and_render

from cursus import layout
from cursus.formats import timestamps
from cursus.formats.metadata import manifest
from cursus.formats.record import Record, encode_frame

NOW = timestamps.parse("2026-09-20T00:00:00Z")


def write_damaged_topics(logs, count, has_manifest):
    """The second of the three records of each topic is zeros."""
    names = [f"topic-{number:02}" for number in range(count)]
    for name in names:
        frames = [encode_frame(Record(topic=name.encode(), offset=it)) for it in range(3)]
        frames[1] = bytes(len(frames[1]))
        (logs / name).mkdir(parents=True)
        (logs / name / layout.segment_log(0, 0)).write_bytes(b"".join(frames))
    if has_manifest:
        definitions = [manifest.TopicDefinition(name, 1, 1, 1, 1) for name in names]
        (logs / layout.MANIFEST).write_bytes(manifest.encode(definitions))


def count_lines_of_verdict(logs):
    """Return how many lines of Python have run in each of our functions."""
    lines = Counter()

    def count_line(frame, _event, _argument):
        lines[frame.f_code] += 1
        return count_line

    def enter(frame, _event, _argument):
        is_ours = frame.f_globals.get("__name__", "").startswith(("cursus.", "inspect_db."))
        return count_line if is_ours else None

    previous = sys.gettrace()
    sys.settrace(enter)
    try:
        assert assess_and_render(logs, NOW).incidents
    finally:
        sys.settrace(previous)
    return lines


@pytest.mark.slow
@pytest.mark.parametrize("has_manifest", [True, pytest.param(False, marks=pytest.mark.full_size)])
def test_no_function_does_three_times_the_work_for_twice_the_topics(has_manifest, tmp_path):
    for count in (20, 40):
        write_damaged_topics(tmp_path / str(count), count, has_manifest)
    assess_and_render(tmp_path / "40", NOW)  # fills the caches for both
    few, many = (count_lines_of_verdict(tmp_path / name) for name in ("20", "40"))
    # A short list of examples may fill up between the two sizes, so small counts are ignored.
    assert [code for code in many if many[code] > 3 * max(few[code], 100)] == []

"""After a clean shutdown, each workload must leave the files listed in ``left_files.txt``.

Most of the list is that of the engine of threads and locks. Two differences are meant:

* A partition without a record has a log and nothing else. Its index and its high watermark
  appear with the first record.
* Where the tail of a log was dropped, the high watermark is lowered with it. Before, the
  file went on to name the old end.
"""

import hashlib

import pytest

from campaigns.crash.left_files import LISTED_WORKLOADS, RECORDED, list_files_after
from campaigns.crash.recording import SETTINGS


def describe_file(data: bytes) -> str:
    """Describe a file with this content and mode 0600, as ``left_files.txt`` does."""
    return f"600 {len(data)} {hashlib.sha256(data).hexdigest()[:32]}"


EMPTY_LOG = describe_file(b"")
OF_EMPTY_LOGS = {describe_file(b"0\n"), describe_file(bytes(SETTINGS.log.log_index_size_bytes))}
LOWERED = {
    f"queued orders/partition_0.hwm {describe_file(b'12' + bytes([10]))}": (
        f"queued orders/partition_0.hwm {describe_file(b'6' + bytes([10]))}"
    )
}


def comparable(lines: list[str]) -> list[str]:
    """Lines without those that are meant to differ."""
    logs: dict[str, list[str]] = {}
    for _, path, rest in (line.split(" ", 2) for line in lines):
        if path.endswith(".log"):
            logs.setdefault(path.partition("_segment_")[0], []).append(rest)
    empty = {partition for partition, segments in logs.items() if segments == [EMPTY_LOG]}
    kept = []
    for line in lines:
        _, path, rest = line.split(" ", 2)
        partition = path.partition("_segment_")[0].removesuffix(".hwm")
        if not (partition in empty and rest in OF_EMPTY_LOGS):
            kept.append(LOWERED.get(line, line))
    return kept


@pytest.mark.parametrize("name", LISTED_WORKLOADS)
def test_a_workload_leaves_the_files_that_were_recorded(name: str) -> None:
    workload = LISTED_WORKLOADS[name]()
    lines = RECORDED.read_text("utf-8").splitlines()
    expected = comparable([line for line in lines if line.startswith(f"{workload.name} ")])
    assert expected, "nothing was recorded for it"
    assert comparable(list_files_after(workload)) == expected

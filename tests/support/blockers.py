"""Build a log directory with six different faults, each of which prevents startup.

Tests of the startup check and of the pages use it to overflow a short list of findings.
"""

import shutil

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.formats.record import Record

#: Each of these prevents startup.
BLOCKERS = (
    *("undeclared_persisted_topic", "declared_topic_storage_missing", "record_identity_mismatch"),
    *("segment_first_offset_mismatch", "unsupported_record_format", "journal_not_regular"),
)


def with_many_blockers(logs):
    """Create five topics in ``logs``, cause every fault in ``BLOCKERS``, and return ``logs``."""
    with BlockingRuntime.start(str(logs)) as runtime:
        for topic in "abcde":
            runtime.storage.create_topic(topic, {"partitions": 1})
            runtime.storage.publish(topic, 0, [Record(payload=b"x")] * 3)
    first = layout.segment_log(0, 0)
    shutil.copytree(logs / "a", logs / "a.bak")
    shutil.rmtree(logs / "b")
    shutil.copy(logs / "a" / first, logs / "c" / first)
    (logs / "d" / first).rename(logs / "d" / layout.segment_log(0, 7))
    (logs / "e" / first).write_bytes((logs / "e" / first).read_bytes().replace(b"CDM", b"XXX", 1))
    (logs / layout.JOURNAL).unlink(missing_ok=True)
    (logs / layout.JOURNAL).mkdir()
    return logs

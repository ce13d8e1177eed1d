"""Ordinary accidents of the log directory of ``rides``, for tests of the printed advice."""

import shutil

from cursus import layout
from cursus.formats.metadata import journal
from cursus.formats.record import Record, encode_frame
from inspect_db.check.judgement import open_and_check
from support.rides import (
    ACTIVE,
    PAYMENTS,
    SECOND,
    swap,
    zero,
)


def compact_journal(logs):
    """Keep only the last state of each transactional ID, and so no copy of an earlier record."""
    with open_and_check(str(logs)) as (_, plan):
        frames = list(map(journal.encode_frame, plan.journal.transactions.values()))
    (logs / layout.JOURNAL).write_bytes(b"".join(frames))


def read_frames(path):
    data, frames = path.read_bytes(), []
    while data:
        length = 4 + int.from_bytes(data[:4])
        frames.append(data[:length])
        data = data[length:]
    return frames


def zero_payments(logs, history):
    compact_journal(logs)
    zero(logs / PAYMENTS, 23, 26)


def lose_segment(logs, history):
    (logs / SECOND).unlink()


def cut_payments(logs, history):
    compact_journal(logs)
    (logs / PAYMENTS).write_bytes(b"".join(read_frames(logs / PAYMENTS)[:24]))


def cut_rides(logs, history):
    (logs / ACTIVE).write_bytes((logs / ACTIVE).read_bytes()[:300])


def zero_journal(logs, history):
    with (logs / layout.JOURNAL).open("r+b") as file:
        file.seek(4096)
        file.write(bytes(4096))


def restore_journal(logs, history):
    shutil.copy(history / "old" / layout.JOURNAL, logs)


def restore_payments(logs, history):
    compact_journal(logs)
    swap(logs, history, "payments")


def zero_offsets(logs, history):
    path = max(logs.glob("__consumer_offsets/*.log"), key=lambda path: path.stat().st_size)
    path.write_bytes(path.read_bytes()[:-600] + bytes(600))


def lose_marker(logs, history):
    """Another record has the offset 3, where the marker of the second payment was."""
    compact_journal(logs)
    frames = read_frames(logs / PAYMENTS)
    frames[3] = encode_frame(Record(b"payments", offset=3, payload=b"new"))
    (logs / PAYMENTS).write_bytes(b"".join(frames))


def assert_in_order(text, *parts):
    assert [part for part in parts if part not in text] == [], text
    positions = [text.index(part) for part in parts]
    assert positions == sorted(positions), text

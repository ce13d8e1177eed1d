"""Figures after two accidents, one of which takes away the file that would give a bound."""

import shutil

from support.rides import CARTS, PAYMENTS, assessed, figures, kinds, swap, zero

from cursus import layout
from cursus.broker.blocking import BlockingRuntime


def test_events_after_a_gap_are_left_out_although_the_manifest_is_lost(logs):
    zero(logs / CARTS, 2, 2)  # version 2 of a, which has 5
    (logs / layout.MANIFEST).unlink()
    found = figures(assessed(logs))
    assert found["carts", "left_out"] == ("exact", 3)
    assert found["a", "missing_versions"][1] == 1
    assert ("b", "missing_versions") not in found


def test_offsets_that_are_gone_with_the_manifest_are_not_from_another_time(logs):
    (logs / layout.MANIFEST).unlink()
    shutil.rmtree(logs / layout.INTERNAL_TOPIC)
    assert kinds(assessed(logs)) == ["missing"]


def test_without_a_manifest_any_topic_may_be_lost(logs):
    (logs / layout.MANIFEST).unlink()
    for topic in ("rides", "carts"):
        shutil.rmtree(logs / topic)
    found = figures(assessed(logs))
    assert found["rides", "possibly_missing"] == ("unknown", None)  # its groups name it
    assert found[None, "possibly_missing"] == found[None, "never_read"] == ("unknown", None)


def test_a_byte_order_mark_in_the_manifest_does_not_hide_a_lost_topic(logs, history):
    (logs / layout.MANIFEST).write_bytes(b"\xef\xbb\xbf" + (logs / layout.MANIFEST).read_bytes())
    shutil.rmtree(logs / "carts")
    document = assessed(logs)
    assert kinds(document) == ["damaged_bytes", "missing"]
    assert figures(document)["carts", "possibly_missing"] == ("unknown", None)
    assert ("carts", 10) in [
        (it["topic"], it["records"]) for it in assessed(logs, history / "old")["offers"]
    ]


def test_the_offset_of_a_group_does_not_count_markers_as_missing_records(logs, history):
    with BlockingRuntime.start(str(logs)) as runtime:
        runtime.storage.register_group("audit", "payments", 1)
        runtime.storage.commit_offsets("audit", "payments", {0: 30})  # 15 records, 15 markers
    swap(logs, history, "payments")
    shutil.copy(history / "old" / layout.JOURNAL, logs)
    assert (logs / PAYMENTS).read_bytes().count(b"pay-") == 10
    assert figures(assessed(logs))["payments", "possibly_missing"] == ("unknown", None)

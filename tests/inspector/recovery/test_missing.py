"""A recovery misses records exactly if the report of its salvage shows a loss."""

from types import SimpleNamespace

import pytest
from msgspec.structs import replace

from cursus.formats.recovery.salvage_report import Difference, Gap, Report, Salvaged
from inspect_db.recovery.missing import list_missing_after_translation

WHOLE = Salvaged("t", 0, "t-0.jsonl", 1, 0, None, 0, gaps=(), unread_bytes=0)
DIFFERENCE = Difference("t", 0, 0, "t/a.log", 0, "backup", replaced=False, reason="a tie")


@pytest.mark.parametrize(
    ("fields", "kinds"),
    [
        ({"gaps": (Gap(0, 1, "expired"),)}, []),
        ({"problems": ("no manifest",)}, []),
        ({"differences": (replace(DIFFERENCE, replaced=True),)}, []),
        ({"gaps": (Gap(0, 1, "damaged"),), "unread_bytes": 1, "undecoded": 1}, ["lost"]),
        ({"lost_log_end": 5}, ["lost_logs"]),
        ({"problems": ("no journal",)}, ["possibly_lost"]),
        ({"skipped": ("t/a.log",)}, ["possibly_lost"]),
        ({"unread_bytes": 1}, ["possibly_lost"]),
        ({"undecoded": 1}, ["possibly_lost"]),
        ({"doubtful": 1}, ["doubtful"]),
        ({"differences": (DIFFERENCE,)}, ["differing"]),
    ],
)
def test_each_sign_of_a_loss_has_an_entry(fields, kinds):
    report = Report(
        complete=False,
        only_topic=None,
        later_release=(),
        notes=(),
        topics=(),
        offsets_replayed=True,
        groups=(),
        partitions=(replace(WHOLE, **fields),),
        manifest_notes=("no manifest",),
    )
    missing = list_missing_after_translation(report, SimpleNamespace(left_out=()), (), ())
    assert ([item.kind for item in missing], bool(report.losses)) == (kinds, bool(kinds))

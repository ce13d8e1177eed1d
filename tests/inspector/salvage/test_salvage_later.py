"""A salvage tells later records with an unknown layout from the damage before them."""

import shutil

import pytest
from support.database_help import log_dir

from cursus import layout
from cursus.formats.record import Record, encode
from cursus.formats.segment.versions import crc32c
from inspect_db.salvage import salvage


@pytest.mark.parametrize("magic", [b"CDM5", b"CDM7"])
@pytest.mark.parametrize(
    ("zeroed", "gaps", "undecoded"),
    [(1, [(1, 1, "damaged"), (5, 99, "later_release")], 95), (5, [(5, 99, "later_release")], 94)],
)
def test_later_records_after_damage_are_not_damaged(tmp_path, magic, zeroed, gaps, undecoded):
    logs = shutil.copytree(log_dir("small-healthy"), tmp_path / "logs")
    with (logs / "visits" / layout.segment_log(0, 0)).open("wb") as file:
        for offset in range(100):
            data = encode(Record(b"visits", 0, offset, payload=b"v"))
            if offset >= 5:
                data = magic + data[4:] + bytes(4)
                data += crc32c(data).to_bytes(4)
            frame = len(data).to_bytes(4) + data
            file.write(bytes(len(frame)) if offset == zeroed else frame)
    (logs / "visits" / layout.hwm_file_name(0)).write_text("100\n")
    found = salvage(str(logs), str(tmp_path / "saved"), "visits")[0]
    assert [(gap.first, gap.last, gap.reason) for gap in found.gaps] == gaps
    assert found.undecoded == undecoded

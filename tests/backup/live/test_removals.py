"""Which segments of a live copy an earlier run of the broker can have removed."""

from types import SimpleNamespace

import pytest

from cursus import layout
from cursus.backup.live.removals import PartitionHistory
from cursus.settings.logs import LogSettings

OLDEST, WAS_ACTIVE, ACTIVE = (f"prices/{layout.segment_log(0, base)}" for base in (0, 10, 20))


@pytest.mark.parametrize(("is_compacted", "removable"), [(True, [OLDEST]), (False, [])])
def test_a_log_can_have_exceeded_the_limit_before_it_was_compacted(is_compacted, removable):
    settings = LogSettings(
        log_retention_hours=-1, log_retention_bytes=1000, log_cleanup_policy="compact,delete"
    )
    status = SimpleNamespace(size=100, mtime_ns=0)
    old_files = dict.fromkeys([OLDEST, WAS_ACTIVE], SimpleNamespace(stamp=status))
    left = [WAS_ACTIVE, ACTIVE]
    markers = [layout.compaction_marker(WAS_ACTIVE, status.size)] if is_compacted else []
    files = dict.fromkeys(left + markers, status)
    history = PartitionHistory("prices", [settings], list(old_files), left, old_files, files)
    assert list(history.find_removable()) == removable

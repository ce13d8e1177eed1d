"""A marker without its log shows a loss that compaction would otherwise explain."""

import pytest

from cursus import layout
from cursus.evidence.directory import LogDirectory
from cursus.formats.metadata import manifest
from cursus.formats.record import Record, encode_frame
from cursus.formats.segment import compaction_marker
from cursus.replay import startup
from cursus.replay.losses import find_signs_of_loss


@pytest.mark.parametrize(("lost_base", "signs"), [(0, []), (10, ["compacted_log_missing"])])
def test_only_retention_explains_a_marker_without_its_log(lost_base, signs, tmp_path):
    policy = manifest.Policy(cleanup_policy="delete,compact")
    topic = manifest.TopicDefinition("t", 1, 1, 1, 1, policy=policy)
    (tmp_path / layout.MANIFEST).write_bytes(manifest.encode([topic]))
    (tmp_path / "t").mkdir()
    for base in (0, 10, 20):
        size = (tmp_path / "t" / layout.segment_log(0, base)).write_bytes(
            encode_frame(Record(b"t", offset=base, key=b"k", payload=b"v"))
        )
    for base in (0, 10):
        marker = layout.compaction_marker(layout.segment_log(0, base), size)
        (tmp_path / "t" / marker).write_bytes(compaction_marker.CONTENT)
    (tmp_path / "t" / layout.segment_log(0, lost_base)).unlink()
    with LogDirectory.at(str(tmp_path)) as evidence:
        findings = startup.plan(evidence).findings
    assert [item.code for item in find_signs_of_loss(findings)] == signs

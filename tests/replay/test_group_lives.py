"""A new epoch of a group is a growth only if the group has kept its offsets."""

import re

import pytest
from support.replayed_records import visit

from cursus.formats.consumer_offsets.records import ConsumerRecord, OffsetItem, TopicSnapshot
from cursus.replay.checks.consumer_groups import ConsumerReplay

#: A story has the records that are on disk, each with its epoch first. ``1:p2`` registers the group
#: with 2 partitions, ``1:r3=30`` commits offset 30 as revision 3, ``2:p4r3=30`` is a registration
#: with that offset, and ``2:x`` is a tombstone.
RECORD = re.compile(r"(\d+):(x)?(?:p(\d+))?(?:r(\d+)=(\d+))?")
SAME, UNKNOWN, ENDED = (True, False), (False, False), (False, True)


def replay(story):
    result = ConsumerReplay(4)
    for position, word in enumerate(story.split()):
        epoch, is_deletion, partitions, revision, offset = RECORD.fullmatch(word).groups()
        items = (OffsetItem(0, int(offset)),) if offset else ()
        if is_deletion:
            kind, fields = "group_tombstone", {}
        elif partitions:
            initial = (TopicSnapshot("orders", int(revision), items),) if items else ()
            kind = "group_registration"
            fields = {"partition_count": int(partitions), "initial_offsets": initial}
        else:
            kind, fields = "offset_snapshot", {"revision": int(revision), "offsets": items}
        visit(result, ConsumerRecord(kind, "billing", int(epoch), "orders", **fields), position)
    return result.finish()


@pytest.mark.parametrize(
    ("story", "growths"),
    [
        pytest.param("1:p2 1:r1=10 2:p4r1=10 2:r2=20", {2: 1}, id="growth"),
        pytest.param("1:p2 1:r1=10 2:p3r1=10 3:p4r1=10", {2: 1, 3: 1}, id="twice"),
        pytest.param("1:p2 2:p4", {2: 1}, id="without commits, as upstream's default group"),
        pytest.param("1:p2r0=10 2:p4r0=10", {2: 1}, id="with a start"),
        pytest.param("1:p2 1:r1=10 2:x 3:p4 3:r1=20", {}, id="deleted"),
        pytest.param("1:r1=10 3:p4", {}, id="deleted, and compacted"),
        pytest.param("1:r1=10 3:p4r0=10", {}, id="deleted, compacted, and started at the end"),
        pytest.param("1:p2 1:r1=10 2:x 3:p2 3:r1=10 4:p4r1=10", {4: 3}, id="deleted, then grown"),
        pytest.param("1:r1=10 2:p4 2:r1=20", {}, id="registration lost"),
        pytest.param("1:r1=10 2:p4r0=10", {}, id="registration lost, and started at the end"),
        pytest.param("1:p2 1:r1=10 2:p4", {}, id="offsets not carried"),
        pytest.param("1:p2 1:r1=10 1:r2=20 2:p4r1=10", {}, id="older offsets carried"),
        pytest.param("1:p2 1:r1=10 2:p2r1=10", {}, id="no more partitions"),
        pytest.param("1:p2 1:r1=10 2:r2=20", {2: 1}, id="growth lost"),
        pytest.param("1:p2 1:r1=10 2:r2=20 3:p4r1=10", {2: 1}, id="growth lost, and repeated"),
        pytest.param("1:r7=70 2:r8=80 3:p4r8=80", {2: 1, 3: 1}, id="registrations compacted"),
        pytest.param("1:r7=70 6:p9r7=70", {6: 1}, id="idle, and compacted"),
        pytest.param("1:r7=70 3:x", {2: 1}, id="grown, deleted, and compacted"),
        pytest.param("3:p4r7=70", {3: 1}, id="compacted, no room for a deletion"),
        pytest.param("6:p9r7=70", {6: 5}, id="compacted, earlier epochs unknown"),
    ],
)
def test_growths(story, growths):
    assert replay(story).lives.find_growths("billing") == growths


@pytest.mark.parametrize(
    ("story", "outcome"),
    [
        ("1:p2 1:r5=50", SAME),
        ("1:p2 1:r5=50 2:p3r5=50 3:p4r5=50", SAME),
        ("2:p3r9=90", SAME),
        ("3:p4r9=90", SAME),
        ("1:p2 2:r9=90", SAME),
        ("4:p5r5=50", SAME),
        ("4:p5r9=90", UNKNOWN),
        ("4:p4r9=90", ENDED),  # three growths would have added three partitions
        ("4:p5r2=90", ENDED),
        ("3:p4r0=90", ENDED),
        ("3:p4 3:r9=90", ENDED),
        ("2:x", ENDED),
        ("2:x 3:p4 4:p5r9=90", ENDED),
    ],
)
def test_a_group_is_compared_with_its_state_in_a_backup(story, outcome):
    in_backup, now = replay("1:p2 1:r5=50").groups["billing"], replay(story)
    assert (now.continues(in_backup), now.has_ended(in_backup)) == outcome

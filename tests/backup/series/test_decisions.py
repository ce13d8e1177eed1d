"""Which backups a series may delete."""

import pytest

from cursus.backup.series import decisions
from cursus.backup.series.decisions import Restorable
from cursus.formats.recovery.series_names import Grade, Member


@pytest.mark.parametrize(("keep", "is_deleted"), [(2, True), (3, False)])
def test_an_unchecked_backup_stays_until_there_are_enough_good_ones(keep, is_deleted):
    unchecked, good, new = Member(1, Grade.UNCHECKED), Member(2, Grade.GOOD), Member(3, Grade.GOOD)
    deleted = decisions.choose_deletions([unchecked, good], new, keep)
    assert deleted == ([unchecked] if is_deleted else [])


@pytest.mark.parametrize(
    ("old", "new", "stays"),
    [
        (None, Restorable(), True),
        (Restorable(), None, True),
        (Restorable(records=1), Restorable(), True),
        (Restorable(changed=1), Restorable(), True),
        (Restorable(has_more=True), Restorable(), True),
        (Restorable(records=1), Restorable(records=1), False),
    ],
)
def test_a_suspect_backup_stays_unless_it_is_known_to_add_nothing(old, new, stays):
    assert decisions.restores_more(old, new) == stays

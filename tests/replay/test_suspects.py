"""Which parts a finding puts in doubt."""

import random
import shutil

import pytest
from support.rides import (  # noqa: F401
    ACTIVE,
    figures,
    history,
    kinds,
    logs,
    swap,
    verdict_document,
    zero,
)

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.replay.losses import select_faults
from cursus.replay.suspects import (
    StoragePart,
    collect_suspects,
    find_damaged_parts,
    find_involved_parts,
)
from inspect_db.check.judgement import open_and_check

OFFSETS = layout.INTERNAL_TOPIC


def parts(directory, which=collect_suspects):
    with open_and_check(str(directory)) as (_, plan):
        return which(select_faults(plan.findings), plan)


def older_journal(directory, earlier):
    shutil.copy(earlier / "old" / layout.JOURNAL, directory)


def test_a_disagreement_accuses_the_older_part_and_not_its_witness(logs, history):  # noqa: F811
    swap(logs, history, OFFSETS)
    assert parts(logs) == {StoragePart(OFFSETS)}
    assert parts(logs, find_involved_parts) == {StoragePart(OFFSETS), StoragePart(layout.JOURNAL)}
    assert parts(logs, find_damaged_parts) == set()


def test_a_commit_that_a_log_lacks_accuses_that_partition(logs, history):  # noqa: F811
    swap(logs, history, "payments")
    assert (parts(logs), parts(logs, find_damaged_parts)) == ({StoragePart("payments", 0)}, set())


def test_damage_accuses_its_own_partition(logs):  # noqa: F811
    zero(logs / ACTIVE, 2, 2)
    assert parts(logs) == parts(logs, find_damaged_parts) == {StoragePart("rides", 0)}


def test_more_findings_never_put_less_in_doubt(logs, history):  # noqa: F811
    swap(logs, history, "payments")
    swap(logs, history, OFFSETS)
    zero(logs / ACTIVE, 2, 2)
    shutil.rmtree(logs / "carts")
    rng = random.Random(1)
    with open_and_check(str(logs)) as (_, plan):
        assert len(collect_suspects(plan.findings, plan)) >= 4
        for _ in range(200):
            more = rng.sample(plan.findings, rng.randint(1, len(plan.findings)))
            fewer = rng.sample(more, rng.randrange(len(more)))
            assert collect_suspects(fewer, plan) <= collect_suspects(more, plan)


def test_lost_offsets_do_not_explain_an_old_journal_away(logs, history):  # noqa: F811
    older_journal(logs, history)
    assert figures(verdict_document(logs))[None, "possibly_missing"] == ("unknown", None)
    shutil.rmtree(logs / OFFSETS)
    assert figures(verdict_document(logs))[None, "possibly_missing"] == ("unknown", None)


def test_lost_offsets_do_not_hide_an_old_log_that_the_journal_shows(logs):  # noqa: F811
    for base in (10, 20):  # billing has committed offset 15
        for path in (logs / "rides").glob(f"{layout.segment_log(0, base)[:-3]}*"):
            path.unlink()
    (logs / "rides" / layout.hwm_file_name(0)).write_text("10")
    assert figures(verdict_document(logs))["rides", "possibly_missing"] == ("unknown", None)
    shutil.rmtree(logs / OFFSETS)
    assert figures(verdict_document(logs))["rides", "possibly_missing"] == ("unknown", None)


def test_a_lost_partition_of_the_offsets_is_missing_and_not_older(logs):  # noqa: F811
    (logs / layout.MANIFEST).unlink()
    holder = next(it for it in (logs / OFFSETS).glob("*.log") if b"billing" in it.read_bytes())
    for path in (logs / OFFSETS).glob(f"{holder.name[:11]}*"):
        path.unlink()
    assert kinds(verdict_document(logs)) == ["missing"]


@pytest.mark.parametrize(
    ("damage", "bounds"),
    [(False, {("unknown", None)}), (True, {("unknown", None), ("at_least", 1)})],
    ids=["intact", "one zeroed record"],
)
def test_a_committed_offset_proves_no_lower_bound(logs, history, damage, bounds):  # noqa: F811
    """The offset may be from an earlier epoch of the topic."""
    with BlockingRuntime.start(str(logs)) as runtime:
        runtime.storage.commit_offsets("notify", "rides", {0: 30})
    swap(logs, history, "rides")  # it has 20 records
    if damage:
        zero(logs / "rides" / layout.segment_log(0, 0), 2, 2)
    found = figures(verdict_document(logs))
    about_rides = {bound for (name, _), bound in found.items() if name == "rides"}
    assert about_rides == bounds

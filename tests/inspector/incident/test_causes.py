"""Each pass that gives findings their kind of incident."""

from types import SimpleNamespace

from cursus import layout
from cursus.catalogue.findings import finding
from cursus.replay.release import Release
from inspect_db.check import classification
from inspect_db.incident import causes

KINDS = ("damaged_bytes", "missing", "different_times", "orphan", "crash", "unknown")
LOG, HWM = f"t/{layout.segment_log(0, 0)}", f"t/{layout.hwm_file_name(0)}"
DAMAGE = finding("corrupt_non_tail", LOG)
AHEAD = finding("hwm_checkpoint_ahead_of_log", HWM)
TORN = finding("torn_record_body", f"u/{layout.segment_log(0, 0)}")
PENDING = finding("txn_recovery_pending", layout.JOURNAL)


def apply_pass(step, *plan, **found):
    signs = {kind: list(found.get(kind, ())) for kind in KINDS}
    step(signs, *plan)
    return {kind: items for kind, items in signs.items() if items}


def plan(*findings, in_use=False, first_cause=None):
    return SimpleNamespace(findings=findings, in_use=in_use, first_cause=first_cause, partitions={})


def test_the_marks_of_a_crash_are_no_incident_while_a_broker_runs():
    assert classification.classify_by_code(plan(PENDING))["crash"] == [PENDING]
    assert classification.classify_by_code(plan(PENDING, in_use=True))["crash"] == []


def test_an_older_manifest_explains_missing_and_undeclared_topics():
    gone = finding("declared_topic_storage_missing", "a")
    orphan = finding("undeclared_persisted_topic", "b")
    older = finding("lifecycle_marker_ahead", "c")
    found = {"missing": [gone, AHEAD], "orphan": [orphan]}
    assert apply_pass(classification.blame_older_manifest, **found) == found
    assert apply_pass(classification.blame_older_manifest, **found, different_times=[older]) == {
        "missing": [AHEAD],
        "different_times": [older, gone, orphan],
    }


def test_a_running_broker_explains_a_checkpoint_ahead_of_an_intact_log():
    step, raced = classification.blame_running_broker, {"different_times": [AHEAD]}
    assert apply_pass(step, plan(), missing=[AHEAD]) == {"missing": [AHEAD]}
    assert apply_pass(step, plan(finding("archived_while_written", "")), missing=[AHEAD]) == raced
    assert apply_pass(step, plan(), missing=[AHEAD], crash=[TORN]) == raced | {"crash": [TORN]}
    hurt = {"missing": [AHEAD], "crash": [TORN], "damaged_bytes": [DAMAGE]}
    assert apply_pass(step, plan(), **hurt) == hurt


def test_damage_explains_a_difference_only_in_its_own_partition():
    here, there = (
        finding("committed_offset_out_of_range", layout.INTERNAL_TOPIC, topic="t", partition=at)
        for at in (0, 1)
    )
    found = {"damaged_bytes": [DAMAGE], "different_times": [here, there]}
    assert apply_pass(classification.drop_explained_differences, plan(), **found)[
        "different_times"
    ] == [there]


def test_an_older_journal_explains_an_unfinished_commit_but_not_a_torn_record():
    older = [finding("transactional_id_epoch_behind_log", layout.JOURNAL)]
    marks = [TORN, PENDING, finding("hwm_checkpoint_behind_log", HWM)]
    assert (
        apply_pass(classification.drop_explained_crash_signs, plan(), crash=marks)["crash"] == marks
    )
    found = apply_pass(
        classification.drop_explained_crash_signs, plan(), crash=marks, different_times=older
    )
    assert found["crash"] == [TORN]


def test_after_a_named_incident_only_the_first_cause_stays_unknown():
    first, other = (finding("lifecycle_conflict", name) for name in "ab")
    found, step = {"unknown": [first, other]}, classification.drop_consequences
    assert apply_pass(step, plan(first_cause=first), **found) == found
    assert apply_pass(step, plan(first_cause=first), **found, missing=[AHEAD])["unknown"] == [first]


def test_findings_in_another_log_do_not_count_as_more_damage_in_the_named_one():
    current = SimpleNamespace(release=Release(), findings=())
    copy, other = (
        finding("record_identity_mismatch", f"{topic}/{layout.segment_log(0, 0)}")
        for topic in ("copy", "u")
    )
    for more, end in [
        ([DAMAGE], "(and 1 more finding like it)."),
        ([copy, copy], "(and 2 findings about copy/0)."),
        ([DAMAGE, copy, other], "(and 1 more finding like it, and 2 findings elsewhere)."),
    ]:
        (incident,) = causes.describe_incidents(current, {"damaged_bytes": [DAMAGE, *more]})
        assert incident.text.startswith(f"Bytes are damaged. {LOG}: ")
        assert incident.text.endswith(end)

"""The verdict as people read it."""

import pytest
from support.rides import SECOND, zero

from inspect_db.check.assessment import Assessment, Impact, Incident
from inspect_db.cli.program import run
from inspect_db.incident import text


def row(measure, precision, records, partition=0):
    return Impact(
        topic="t", partition=partition, measure=measure, records=records, precision=precision
    )


@pytest.mark.parametrize(
    ("figures", "total"),
    [
        ([("exact", 2), ("exact", 1000)], "1,002 records"),
        ([("exact", 2), ("at_most", 3)], "2 to 5 records"),
        ([("at_most", 2), ("at_most", 3)], "at most 5 records"),
        ([("at_least", 2), ("at_most", 3), ("exact", 4)], "at least 6 records"),
        ([("unknown", None), ("at_most", 3)], "an unknown number of records"),
    ],
)
def test_a_total_is_as_precise_as_its_figures(figures, total):
    rows = [row("destroyed", *figure) for figure in figures]
    assert text.totals(rows) == f"In total: {total} destroyed."


def test_a_shortened_table_hides_no_destroyed_record():
    rows = tuple(row("destroyed", "exact", 3, partition) for partition in range(20))
    lines = list(text.lines(Assessment((Incident("missing", "Gone."),), rows), everything=False))
    assert lines[lines.index("Impact, after the way out") + 1].endswith("60 records destroyed.")
    assert lines[-1] == "  … and 12 more (--all shows them)"


@pytest.mark.parametrize("options", [[], ["--all"]])
def test_a_long_verdict_ends_with_its_answer_and_never_refers_to_itself(logs, capsys, options):
    zero(logs / SECOND, 2, 6)
    assert run(["verdict", str(logs), *options]) == 5
    out = capsys.readouterr().out
    assert out.splitlines()[-1] == (
        "REFUSES. In total: 5 records destroyed. Without step 5, groups repeat records."
    )
    assert "that `inspect-db verdict` prints" not in out


def test_a_total_without_a_bound_does_not_begin_with_one():
    rows = [
        Impact(topic="t", measure="destroyed", records=23, precision="at_most"),
        Impact(topic="t", measure="possibly_missing", records=None, precision="unknown"),
    ]
    assert text.totals(rows) == (
        "In total: an unknown number of records possibly missing; "
        "in addition, at most 23 records destroyed."
    )

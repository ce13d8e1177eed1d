"""The verdict as people read it."""

import pytest
from support.rides import SECOND, zero

from inspect_db.check.assessment import Assessment, Impact, Incident, Step
from inspect_db.cli.program import run
from inspect_db.incident import text


def make_row(measure, precision, records, partition=0):
    return Impact(
        topic="t", partition=partition, measure=measure, records=records, precision=precision
    )


@pytest.mark.parametrize(
    ("figures", "total"),
    [
        ([("exact", 2), ("exact", 1000)], "1,002 records known to be lost"),
        ([("exact", 2), ("at_most", 3)], "2 to 5 records known to be lost"),
        ([("at_most", 2), ("at_most", 3)], "at most 5 records lost"),
        ([("at_least", 2), ("at_most", 3), ("exact", 4)], "at least 6 records known to be lost"),
        ([("unknown", None), ("at_most", 3)], "an unknown number of records lost"),
    ],
)
def test_a_total_is_as_precise_as_its_figures(figures, total):
    rows = [make_row("destroyed", *figure) for figure in figures]
    assert text.format_totals(rows) == f"In total: {total}."


def test_a_shortened_table_hides_no_destroyed_record():
    rows = tuple(make_row("destroyed", "exact", 3, partition) for partition in range(20))
    lines = list(
        text.format_assessment(Assessment((Incident("missing", "Gone."),), rows), everything=False)
    )
    assert lines[lines.index("Expected result") + 1].endswith("60 records known to be lost.")
    assert lines[-1] == "  … and 12 more (--all shows them)"


@pytest.mark.parametrize("options", [[], ["--all"]])
def test_a_long_verdict_ends_with_its_answer_and_never_refers_to_itself(logs, capsys, options):
    zero(logs / SECOND, 2, 6)
    assert run(["verdict", str(logs), *options]) == 5
    out = capsys.readouterr().out
    assert out.splitlines()[-1] == (
        "REFUSES. In total: 5 records known to be lost. "
        'Groups "billing", "notify" may miss records.'
    )
    assert "that `inspect-db verdict` prints" not in out


def test_a_total_without_a_bound_does_not_begin_with_one():
    rows = [
        Impact(topic="t", measure="destroyed", records=23, precision="at_most"),
        Impact(topic="t", measure="possibly_missing", records=None, precision="unknown"),
    ]
    assert text.format_totals(rows) == (
        "In total: an unknown number of records may be lost; in addition, at most 23 records lost."
    )


def test_an_unknown_loss_is_stated_once():
    rows = (make_row("destroyed", "unknown", None), make_row("possibly_missing", "unknown", None))
    assessment = Assessment((Incident("missing", "Gone."),), rows)
    assert text.summarize_impact(assessment) == "In total: an unknown number of records lost."
    lines = text.format_assessment(assessment, everything=False)
    assert [line for line in lines if "t/0" in line] == ["  t/0  records lost  unknown"]


def test_the_total_agrees_with_a_lower_bound_from_other_files():
    figure = make_row("possibly_missing", "at_least", 88)
    assert text.format_measure(figure) == "records missing according to other files"
    assert (
        text.format_totals([figure])
        == "In total: at least 88 records missing according to other files."
    )


def test_a_step_has_its_action_first_then_a_line_for_each_warning_and_then_its_command():
    step = Step('Move "a. b". Run `x . y. z` first.', "true", if_skipped="Otherwise it stays.")
    assert list(text.format_assessment(Assessment(way_out=(step,)), everything=False))[1:] == [
        "Recovery steps",
        '  1. Move "a. b".',
        "     Run `x . y. z` first.",
        "     Otherwise it stays.",
        "         true",
    ]

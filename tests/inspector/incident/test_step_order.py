"""The order of the recovery steps around the start of the broker."""

from inspect_db.bootstrap.cutover import START, START_APPLICATIONS, STOP
from inspect_db.check.steps import PlannedStep
from inspect_db.incident import step_order


def list_kinds(steps):
    return [step.kind for step in steps]


def test_outdated_settings_and_a_decision_are_dealt_with_before_the_broker_starts():
    steps = step_order.add_manifest_warning([START, START_APPLICATIONS])
    steps = step_order.add_decision(steps, PlannedStep("decide", "Decide."))
    assert list_kinds(steps) == ["repair", "decide", "start", "applications"]


def test_the_broker_starts_before_offsets_are_restored():
    steps = step_order.add_start_steps([STOP, PlannedStep("offsets", "Move the group.")])
    assert list_kinds(steps) == ["stop", "start", "offsets", "applications"]

"""Check the invariants on a sample of each workload's crash states. ``make crash`` checks all."""

import pytest

from campaigns.crash.harness import Examination, Report, list_times
from campaigns.crash.memory import replay_trace
from campaigns.crash.model import State
from campaigns.crash.random_workloads import random_workload
from campaigns.crash.recording import record
from campaigns.crash.sample import CI_SAMPLER, STARTUP_SAMPLER, Sampler, list_moments_before_syncs
from campaigns.crash.workloads import WORKLOADS

#: Every late loss that the engine has built on, and a state at every moment.
FULL_SAMPLER = Sampler(risky=10_000, plain=1, moments=10_000)


@pytest.fixture
def require_no_violation(request: pytest.FixtureRequest):
    """Fail with the command that repeats the test. All seeds are fixed, so it fails again."""
    option = " --full-size" if request.config.getoption("--full-size") else ""
    command = f".venv/bin/python -m pytest '{request.node.nodeid}'{option}"

    def require(report: Report) -> None:
        assert not report.violations, "\n".join([*report.violations, f"To repeat it: {command}"])

    return require


@pytest.mark.parametrize("name", WORKLOADS)
def test_no_state_of_a_workload_breaks_an_invariant(name: str, size, require_no_violation) -> None:
    recording = record(WORKLOADS[name]())
    examination = Examination(
        recording, nested=size(1, 2), startup_sampler=size(STARTUP_SAMPLER, None)
    )
    report = examination.examine(size(CI_SAMPLER, FULL_SAMPLER).choose_workload_states(recording))
    require_no_violation(report)
    assert report.verdicts["starts_clean"], (
        "no crash at all would start: the invariants prove nothing"
    )
    times = list_times(replay_trace(recording.base, recording.trace).tree())
    assert all(second for _, _, second in times), "a time is absent without a crash"
    assert report.timed_records or not times


@pytest.mark.smoke
@pytest.mark.sample(every=2)
@pytest.mark.parametrize("seed", range(2))
def test_no_state_of_a_random_workload_breaks_an_invariant(
    seed: int, size, require_no_violation
) -> None:
    recording = record(random_workload(seed))
    sampler = Sampler(risky=size(1, 3), plain=1, moments=size(4, 100), seed=seed)
    states = sampler.choose_states(recording.trace, recording.disk())
    report = Examination(recording, nested=2).examine(states)
    require_no_violation(report)
    assert report.states - report.nested >= size(20, 100)


def test_unwritten_blocks_are_cut_unless_there_is_only_one(require_no_violation) -> None:
    recording = record(WORKLOADS["blocks"]())
    disk, states = recording.disk(), []
    for moment, event in enumerate(recording.trace, 1):
        disk.take(event)
        if event.kind == "write":
            states += [State(tree, [moment]) for tree in disk.list_unwritten_blocks()]
    report = Examination(recording, nested=0).examine(states)
    require_no_violation(report)
    assert (len(states), report.refusals) == (3, {"one block of zeros inside a record": 1})


KILLED_IN_CI = {"produce", "topics", "truncation", "transactions"}


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=() if name in KILLED_IN_CI else pytest.mark.full_size)
        for name in WORKLOADS
    ],
)
def test_a_start_after_a_kill_builds_on_nothing_that_power_loss_could_take(
    name: str, require_no_violation
) -> None:
    recording = record(WORKLOADS[name]())
    moments = list_moments_before_syncs(recording)
    report = Examination(recording, startup_sampler=STARTUP_SAMPLER).killed(moments)
    require_no_violation(report)
    assert report.states >= len(moments) > 0


def test_workloads_do_what_their_names_say() -> None:
    """A workload in which nothing rolls, compacts or expires would prove nothing."""
    rolled = record(WORKLOADS["produce"]()).steps[-1].stages[-1].logs["orders", 0]
    assert len(rolled.segments) > 3
    compacted = [note for note in record(WORKLOADS["compaction"]()).notes if note is not None]
    assert sum(getattr(note, "segments_rewritten", 0) for note in compacted) > 2
    inside = record(WORKLOADS["internal-compaction"]()).notes
    assert any(getattr(note, "segments_rewritten", 0) for note in inside)
    removed = [getattr(note, "removed", ()) for note in record(WORKLOADS["retention"]()).notes]
    assert sum(map(len, removed)) > 4
    grown = record(WORKLOADS["growth"]()).steps[-1].stages[-1]
    assert grown.topics["__consumer_offsets"].partitions == 5
    threshold = record(WORKLOADS["journal-threshold"]())
    assert any(event.kind == "rename" for event in threshold.trace)
    released = record(WORKLOADS["released-producers"]()).notes
    assert sum(getattr(note, "records_removed", 0) for note in released) >= 3
    rewrites = record(WORKLOADS["snapshot-rewrites"]())
    assert sum(event.kind == "rename" for event in rewrites.trace) == 2


def test_compaction_leaves_what_it_may_and_retention_no_more() -> None:
    world = record(WORKLOADS["compaction"]()).steps[-1].stages[-1]
    log = world.logs["prices", 0]
    assert log.optional, "nothing was superseded"
    assert log.records.keys() - log.optional, "everything was"

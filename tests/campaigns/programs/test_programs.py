"""A few of the generated programs, and faults that their ledger must find."""

import pytest

from campaigns.programs.campaign import Trial, open_stage
from campaigns.programs.ledger import Ledger, Run
from campaigns.programs.shapes import CHOICES, Shape, draw_shape
from campaigns.programs.source import write_program
from campaigns.simulation.ledger import InvariantError


@pytest.fixture(scope="module")
def stage():
    with open_stage() as stage:
        yield stage


@pytest.mark.slow
def test_every_choice_is_drawn_and_gives_valid_python():
    shapes = [draw_shape(seed) for seed in range(400)]
    for name, values in CHOICES.items():
        assert {getattr(shape, name) for shape in shapes} == set(values)
    for shape in shapes:
        compile(write_program(shape, "127.0.0.1:1", "p"), str(shape), "exec")


@pytest.mark.slow
def test_generated_programs_lose_nothing(stage, size):
    for seed in range(1, 1 + size(6, 100)):
        trial = Trial(stage, draw_shape(seed), f"p{seed}").run()
        assert trial.violation is None, trial.describe()


@pytest.mark.slow
def test_a_program_that_drops_the_result_of_get_is_found(stage):
    trial = Trial(stage, Shape(reading="get", interruption="break before", due=3), "drops").run()
    assert trial.violation == "lost record: ['0-2']"


PIPELINE = Shape(results="put")
EXACTLY_ONCE = Shape(results="transaction", commits="each read")


@pytest.mark.parametrize(
    ("shape", "notes", "committed", "results", "violation"),
    [
        (Shape(), ["finished a"], "ab", "", "lost record"),
        (PIPELINE, ["finished a", "finished b"], "ab", "a", "lost result"),
        (EXACTLY_ONCE, ["finished a"], "a", "aa", "doubled result"),
        (EXACTLY_ONCE, ["finished a", "finished b"], "a", "ab", "doubled result"),
        (Shape(reading="one get"), ["finished a"], "", "", "no progress"),
        (Shape(), ["finished a", "finished b"], "a", "", "repeats"),
        (Shape(reading="one get"), ["finished a", "raised no_progress"], "", "", "error"),
    ],
)
def test_the_ledger_finds(shape, notes, committed, results, violation):
    output = "".join(f"ledger: {note}\n" for note in notes)
    with pytest.raises(InvariantError, match=f"^{violation}:"):
        Ledger(shape, {"a", "b"}).add(Run(output, [0], set(committed), list(results)))

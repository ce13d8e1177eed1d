"""The parts of the long campaigns, each at its full size and as a sample. ``runner`` runs them."""

from dataclasses import dataclass
from random import Random


@dataclass(frozen=True)
class Part:
    #: ``CAMPAIGN/PART``. The runner takes this name, or that of the campaign for all its parts.
    name: str
    #: What follows ``python -m``: a module, or pytest with its files.
    program: str
    #: The options for the full size, which uses ``{jobs}`` processes.
    full: str
    #: The options for the sample, which uses one core and draws its cases from ``{seed}``.
    sample: str
    #: The values for ``{seed}``. In an incident campaign, their range selects the kind of incident.
    seeds: range = range(1_000_000, 1_000_000_000)

    def format_sample(self, seed: int) -> str:
        """Draw the part's own seed, or the runs 7 and 8 would share nearly all their cases."""
        return self.sample.format(seed=Random(f"{self.name} {seed}").choice(self.seeds))


def _define_incidents(name: str, module: str, seeds: range, full: int, sample: int) -> Part:
    """The full size has the first of these seeds, and a sample has later ones."""
    return Part(
        f"incidents/{name}",
        f"campaigns.incidents.{module}",
        full=f"--first {seeds.start} --count {full} --jobs {{jobs}}",
        sample=f"--first {{seed}} --count {sample} --jobs 1",
        seeds=seeds[full:-sample],
    )


def _define_simulation(name: str, sample: int) -> Part:
    return Part(
        f"simulate/{name}",
        f"campaigns.simulation.campaign --{name}",
        full="--from 1000 --seeds 10000 --jobs {jobs}",
        sample=f"--from {{seed}} --seeds {sample} --jobs 1",
    )


#: The samples add up to about 45 minutes. Short ones come last, so that both cores stay busy.
PARTS = (
    Part(
        "busy/commands",
        "campaigns.busy.campaign",
        full="--verdicts 100 --nights 30 --others 20 --accidents 3",
        sample="--verdicts 5 --nights 2 --others 1 --accidents 1 --seed {seed}",
    ),
    _define_incidents("salvage", "campaign", range(1_000_000), full=2000, sample=120),
    _define_incidents("advice", "advice", range(500_000), full=500, sample=16),
    _define_incidents("backups", "advice", range(1_000_000, 2_000_000), full=500, sample=12),
    _define_incidents("growths", "advice", range(2_000_000, 3_000_000), full=200, sample=8),
    _define_incidents("restarts", "advice", range(500_000, 1_000_000), full=300, sample=16),
    _define_incidents("pairs", "pairs", range(100_000), full=300, sample=16),
    _define_incidents("bank", "bank.campaign", range(100_000), full=300, sample=10),
    _define_incidents("histories", "bank.campaign", range(100_000, 1_000_000), full=300, sample=10),
    Part(
        "crash/states",
        "campaigns.crash.campaign",
        full="--states 100000 --jobs {jobs}",
        sample="--states 2000 --seed {seed} --jobs 1",
    ),
    Part(
        "crash/faults",
        "campaigns.crash.campaign",
        full="--faults 8 --jobs {jobs}",
        sample="--faults 2 --sample 200 --seed {seed} --jobs 1",
    ),
    Part(
        "crash/repair",
        "pytest tests/campaigns/crash/test_repair.py",
        full="--full-size -n {jobs}",
        sample="--full-size",  # it draws nothing, and takes seconds
    ),
    Part(
        "crash/rebuild",
        "pytest tests/campaigns/crash/test_rebuild.py "
        "tests/campaigns/crash/test_rebuild_after_crash.py",
        full="--full-size -n {jobs}",
        sample="-n 0",  # a fixed sample of the operations
    ),
    Part(
        "deployments",
        "campaigns.deployments.campaign",
        full="--seed 1",
        sample="--sample 2 --seed {seed}",
    ),
    Part(
        "flips",
        "campaigns.flips.campaign",
        full="--count 1200 --jobs {jobs}",
        sample="--first {seed} --count 60 --jobs 1",
    ),
    Part(
        "live-copy",
        "campaigns.live_copy.campaign",
        full="--count 1000 --jobs {jobs}",
        sample="--first {seed} --count 60 --jobs 1",
    ),
    Part(
        "fuzz/contradictions",
        "pytest tests/campaigns/contradictions/test_contradictions.py",
        full="--contradictions 100000 -n {jobs}",
        sample="--contradictions 2500 --campaign-seed {seed}",
    ),
    Part(
        "fuzz/bytes",
        "pytest tests/evidence/test_hostile.py",
        full="--full-size --fuzz-mutations 1000000 -n {jobs}",
        sample="--full-size --fuzz-mutations 2000 --campaign-seed {seed} --hypothesis-seed {seed}",
    ),
    Part(
        "fuzz/accidents",
        "pytest tests/evidence/test_read_only.py tests/inspector/sql/test_questions.py "
        "tests/inspector/diff tests/inspector/fleet",
        full="--full-size --accidents 500 -n {jobs}",
        # The other tests draw nothing, and make test-slow has their sample.
        sample="-k 'random_damage or windows_give' --accidents 60 --campaign-seed {seed}",
    ),
    Part(
        "soak/kills",
        "pytest tests/broker/test_kill.py tests/server/test_kill.py "
        "tests/campaigns/simulation/test_bank_processes.py",
        full="-s --kill-rounds 200 --server-kill-rounds 20",
        sample="-s --kill-rounds 10 --server-kill-rounds 3 --campaign-seed {seed}",
    ),
    Part(
        "soak/load",
        "campaigns.soak.campaign",
        full="--minutes 15",
        sample="--minutes 1 --restarts 2 --seed {seed}",  # too short to show a leak
    ),
    Part(
        "programs/processes",
        "campaigns.programs.campaign",
        full="--programs 5000 --jobs {jobs}",
        sample="--programs 200 --seed {seed} --jobs 1",
    ),
    Part(
        "programs/steps",
        "client.judge",
        full="--programs 20000",
        sample="--programs 500 --seed {seed}",
    ),
    Part(
        "busy/live-copy",
        "campaigns.busy.live_copy",
        full="--kills 200 --restarts 10 --restores 20 --readers 18",
        sample="--kills 6 --restarts 2 --restores 1 --readers 1 --seed {seed}",
    ),
    _define_simulation("broker", sample=30),
    _define_simulation("engine", sample=30),
    _define_simulation("bank", sample=30),
    _define_simulation("backups", sample=40),
    _define_simulation("handovers", sample=150),
    Part(
        "beside-a-broker",
        "pytest tests/evidence/test_beside_a_broker.py",
        full="-s --minutes 60",
        sample="-s --minutes 0.3",  # only the timing varies
    ),
    Part(
        "survive",
        "pytest tests/client/test_survival.py tests/client/test_tasks.py",
        full="-s --full-size",
        sample="-s --campaign-seed {seed}",
    ),
)

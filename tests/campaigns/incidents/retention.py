"""Mix retention by age and by size, changed limits, purges and lost first segments.

The taxi application runs on for two weeks, with a backup before each. The operator names these
backups, or the configuration names them as a series or a live copy. Beyond the other invariants of
``advice.py``, the verdict must report exactly the lost first segments, without any backup.
"""

import json
import os
import random
import re
import tempfile
import time
from dataclasses import replace
from pathlib import Path

from campaigns.incidents import traces
from campaigns.incidents.application import Application
from campaigns.incidents.days import PER_HISTORY, CrashImage, Days, is_witnessed, list_work
from campaigns.incidents.history import copy_of, put
from campaigns.incidents.scenarios import FaultScenario, InjectedFault, NoFileError, harmless_fault
from cursus.broker.blocking import BlockingRuntime

#: The seeds at these places of a history have this scenario, unless they belong to another kind.
PLACES = {8, 16, 17, 18, 23}
LOGS = [("rides", 0), ("rides", 1), ("payments", 0), ("payments", 1), ("offers", 0), ("clicks", 0)]
#: The weights of what happens to the start of a log, and of a further accident. Most of the latter
#: need a recovery, which must not bring back what has expired.
STARTS = {"leave_alone": 4, "lose_head": 5, "spoil_start_record": 1, "lose_all_segments": 1}
FURTHER = {None: 6, "mark_manifest": 1, "lose_offsets": 1, "zero_events": 1, "zero_records": 1}
UNLIMITED = 1 << 40


def has_retention(seed):
    return seed % PER_HISTORY in PLACES and not is_witnessed(seed)


def _expire_topic(app, topic):
    for where in LOGS:
        if where[0] == topic:
            app.expire(*where)


def _limit_size(app, topic, _logs):
    app.configure(topic, retention_bytes=app.rng.choice([1500, 4000]))
    _expire_topic(app, topic)


def _limit_age(app, topic, logs):
    """The first segments are two days old. A copy of the directory does not keep these times."""
    app.configure(topic, retention_hours=24)
    for number in range(app.storage.topics[topic].partitions):
        closed = sorted(logs.glob(f"{topic}/partition_{number}_*.log"))[:-1]
        for path in closed[: app.rng.randint(1, 2)]:
            os.utime(path, (time.time() - 2 * 86_400,) * 2)
    _expire_topic(app, topic)


def _raise_limits(app, topic, _logs=None):
    app.configure(topic, retention_hours=24 * 365, retention_bytes=UNLIMITED)


def _purge(app, topic, _logs=None):
    """Afterwards no setting explains why the closed segments are gone."""
    app.configure(topic, retention_bytes=1)
    _expire_topic(app, topic)
    _raise_limits(app, topic)


def _roll(app):
    for where in LOGS:
        app.storage.partition(*where).roll()


def run_weeks(seed: int, days: Days) -> Days:
    """Return a history whose stops are the last one of ``days``, and the end of each week."""
    rng, stops = random.Random(f"weeks {seed}"), [days.stops[-1]]
    app = Application(None, rng, stops[0].ledger, serial=3_000)
    with tempfile.TemporaryDirectory() as name:
        put(stops[0].files, logs := Path(name))
        for _ in range(2):
            with BlockingRuntime.start(name, days.settings) as runtime:
                app.storage = runtime.storage
                _roll(app)
                steps = list(list_work(app))
                for step in steps[: len(steps) // 3]:
                    step()
                if rng.random() < 0.5:
                    _roll(app)
                for change in rng.choices([_limit_size, _limit_age, _raise_limits, _purge], k=3):
                    change(app, rng.choice(LOGS)[0], logs)
            stops.append(CrashImage(copy_of(logs), app.ledger))
    return replace(days, stops=stops, moments=[], earlier=[])


class RetentionScenario(FaultScenario):
    def __init__(self, seed, days):
        super().__init__(seed, run_weeks(seed, days))
        self.expects = None
        if self.copies:
            self.configured = self.rng.choice([None, "--series", "--update"])
        if self.configured == "--update":  # a live copy has only its last update
            self.named = self.copies = self.copies[:1]

    @property
    def story(self):
        copies = f"{len(self.copies)} copies" + f" of {self.configured}" * bool(self.configured)
        return f"after two weeks of retention with {copies}, {super().story}"

    def choose(self, _):
        #: The topic and the partition that has lost its head, and the first and the last offset.
        self.lost_head, self.purged_later = None, frozenset()
        self.copies = [self.days.stops[n] for n in self.rng.choice([[], [0], [1], [1, 0], [2, 1]])]
        drawn = (self.rng.choices([*it], [*it.values()])[0] for it in (STARTS, FURTHER))
        return [name for name in drawn if name]

    def _pick_log(self):
        topic, number = self.rng.choice(LOGS)
        return topic, number, self.pick([f"{topic}/partition_{number}"])

    def leave_alone(self):
        return harmless_fault("nothing happened", "healthy", harmless=True)

    def spoil_start_record(self):
        """The cause of the removals is unknown then, which is no alarm."""
        name = f"{self._pick_log()[2]}.start"
        data, size = self.files.pop(name)
        if is_changed := self.rng.random() < 0.5:
            self.files[name] = (data.replace(b'"end":', b'"end":1'), size + data.count(b'"end":'))
        story = f"{'changed' if is_changed else 'lost'} {name}"
        return harmless_fault(story, "healthy", harmless=True)

    def lose_all_segments(self):
        """The start record still shows which records of a backup have expired."""
        part = self.drop(f"{self._pick_log()[2]}_segment")
        return InjectedFault(f"lost {part}*", ("missing",))

    def lose_head(self):
        """Somebody frees space. A broker may start on that, and then purge the rest."""
        topic, number, stem = self._pick_log()
        logs = sorted(self.logs(f"{stem}_", least=0))
        count = min(self.rng.randint(1, 2), len(logs) - 1)
        for log in logs[:count]:
            self.drop(log.removesuffix("log"))
        if not (lost := traces.Traces(self.files, self.ledger).absent()):
            raise NoFileError
        first, end = (int(logs[at].removesuffix(".log")[-20:]) for at in (0, count))
        self.lost_head = (topic, number, first, end - 1)
        story = f"deleted offsets {first} to {end - 1} of {stem}"
        sequel = self.rng.choice(["", "", "restarted", "purged"])
        if sequel:
            story += f" and {sequel}"
            before, purges = self.ledger, sequel == "purged"
            self.go_on(CrashImage(self.files, before), lambda app: purges and _purge(app, topic))
            # The lost records were gone before the purge, so they stay a loss.
            removed = self.ledger.removed.difference(lost)
            records = {it: at for it, at in before.records.items() if it not in removed}
            self.ledger = replace(self.ledger, records=records, removed=removed)
            self.purged_later = removed - before.removed
            self.last_manifest = self.files[traces.MANIFEST][0]
        return InjectedFault(story, ("missing",))


def only_lost_heads_raise_an_alarm(scenario, operator):
    """This needs neither a backup nor the configuration."""
    is_healthy = all(accident.names == ("healthy",) for accident in scenario.accidents)
    due = [scenario.lost_head] if scenario.lost_head else []
    statuses = [0] if is_healthy else [4, 5] if due else [0, 3, 4, 5]
    for options in ("", "--config cursus.json --no-backups", "--config cursus.json"):
        command = f"inspect-db verdict logs {options} --json"
        verdict = json.loads(operator.run(command, statuses))
        reported = [
            (
                it["path"],
                int(re.search(r"partition (\d+)", it["message"])[1]),
                it["lost"]["first_offset"],
                it["lost"]["last_offset"],
            )
            for it in verdict["findings"]
            if it["code"] == "log_head_missing"
        ]
        if reported != due:
            yield f"`{command}` reports the lost heads {reported}, not {due}"

"""Run one seed in which topics get new lives, and files of other histories come back.

Between the two days before each incident, a topic or the store may get a new life. The incident is
then one of the following:

* a hole that fits the journal's commits of the earlier life, or any other damage;
* a journal of another history, alone or with damage to a log;
* an older directory of a topic, on which the bank may go on working until a hole appears;
* damage on which the broker restarts, mostly so that it reuses the lost offsets.
"""

from campaigns.incidents.bank import invariants, lives
from campaigns.incidents.bank.application import Bank
from campaigns.incidents.bank.frames import find_absent_frames, read_logs
from campaigns.incidents.bank.history_damage import TRANSACTIONAL_TOPICS, HistoryDamage
from campaigns.incidents.bank.trial import Trial

FIRST_SEED = 100_000
_GONE_BACK = "the store went back to a backup"
#: For each kind of life, its weight and those of the incidents that may follow it.
_AFTER_A_RENEWAL = {"fitting hole": 6, "damage": 1, "restart": 2, "journal": 1}
_PLANS = {
    lives.TRUNCATED: (3, _AFTER_A_RENEWAL),
    lives.RECREATED: (3, _AFTER_A_RENEWAL),
    lives.RESTORED: (3, _AFTER_A_RENEWAL),
    _GONE_BACK: (3, {"damage": 1, "restart": 1, "journal": 6}),
    None: (8, {"restart": 4, "journal": 3, "older topic": 3}),
}


class HistoryTrial(Trial):
    def __init__(self, seed, work, **options):
        super().__init__(seed, work, **options)
        # Only a reused ID has superseded frames, so these seeds seldom have unique IDs.
        self.bank.reuses_ids, self.bank.charges_fees = seed % 6 != 5, True
        self.story = [f"{'reused' if self.bank.reuses_ids else 'unique'} IDs"]
        #: The plan for the next incident, and the topic that it is about.
        self.life = self.incident = self.topic = None
        #: The backup after the first of its two days.
        self.last_backup = None
        #: The logs of the life or history whose commits the journal has, although they are absent.
        self.other_logs = {}
        self.abandoned_branch = None

    def _run_days(self, backup):
        rng = self.rng
        [self.life] = rng.choices(list(_PLANS), [weight for weight, _ in _PLANS.values()])
        _, incidents = _PLANS[self.life]
        [self.incident] = rng.choices(list(incidents), incidents.values())
        [self.topic] = rng.choices(TRANSACTIONAL_TOPICS, [3, 1])
        self.restarts = self.incident == "restart" or (
            self.incident == "older topic" and rng.random() < 0.7
        )
        self.last_backup, self.other_logs, self.abandoned_branch = backup, {}, None
        return super()._run_days(backup)

    def _run_second_day(self):
        if self.life == _GONE_BACK:
            self._go_back()
        elif self.life:
            self._renew_topic()
        if self.life in {lives.TRUNCATED, lives.RECREATED, lives.RESTORED}:
            if self.rng.random() < 0.15:  # the new life has only plain records
                with self.bank.running():
                    return self.bank.read_view()
            return super()._run_second_day(compacts_journal=False)
        return super()._run_second_day(compacts_journal=self.rng.random() < 0.4)

    def _go_back(self):
        self.abandoned_branch = self.work / f"branch after {self.last_backup.name}"
        lives.abandon_branch(self.bank, self.last_backup, self.abandoned_branch)
        self.backups[self.abandoned_branch] = (None, set())
        self.story.append(f"went back to {self.last_backup.name}")
        self.counts[f"lives: {_GONE_BACK}"] += 1

    def _renew_topic(self):
        bank, topic = self.bank, self.topic
        if self.life != lives.RESTORED and self.rng.random() < 0.1:
            topic = "orders"  # the journal keeps the worker's offsets of the earlier life
        self.other_logs = lives.renew_topic(bank, self.operator, topic, self.life)
        self._discount_backups(lambda entry: entry.topic == topic)
        with bank.running():
            lives.publish_lookalikes(bank, self.topic, self.other_logs)
        self.story.append(f"{self.life} {topic}")
        self.counts[f"lives: {self.life}"] += 1
        if find_absent_frames(self.other_logs, read_logs(bank.logs)):
            self.counts["lives that leave commits of the earlier one in the journal"] += 1
        if self.rng.random() < 0.25:
            self._take_backup(self.work / f"{self.last_backup.name}-renewed", bank.resume_work)

    def _check_before_damage(self, view):
        yield from super()._check_before_damage(view)
        yield from invariants.nothing_of_another_life_is_delivered(self.bank.ledger, view.records)
        if self.life and not self.faults:
            yield from invariants.a_new_life_is_no_loss(*self._run_strict_verdict())

    def _damage_store(self):
        damage = HistoryDamage(self.bank.logs, self.rng, self.topic)
        if self.incident == "restart":
            if self.rng.random() < 0.4 or not damage.lose_marker():
                damage.inject_faults(before_a_restart=True)
            if self.rng.random() < 0.7:
                damage.remove_checkpoints()
        elif self.incident == "older topic":
            self.other_logs = read_logs(self.bank.logs)
            damage.put_back_topic(self.topic, self.last_backup)
            self.counts["lives: a topic went back to a backup"] += 1
        elif self.incident == "journal":
            self._put_back_journal(damage)
        elif self.incident == "damage" or not damage.make_fitting_hole(self.other_logs):
            damage.inject_faults()
        return damage

    def _put_back_journal(self, damage):
        kind, source = self._choose_other_history()
        damage.put_back_journal(source)
        self.bank.ledger.has_foreign_journal = True
        company = self.rng.choice(["alone", "with a fitting hole", "with other damage"])
        if company == "with a fitting hole" and not damage.make_fitting_hole(read_logs(source)):
            company = "with other damage"
        if company == "with other damage":
            damage.damage_one_log()
        self.counts[f"journals: {kind}, {company}"] += 1

    def _choose_other_history(self):
        """Return the kind of another history, and a directory with its journal and its logs."""
        if self.abandoned_branch:
            return "of an abandoned branch", self.abandoned_branch
        if self.bank.ledger.history and self.rng.random() < 0.85:
            return "from before a recovery", self.work / "backup-1"
        other = Bank(
            self.work / f"another bank at {self.last_backup.name}",
            self.rng,
            reuses_ids=self.bank.reuses_ids,
            checksums=self.bank.checksums,
            first_serial=1_000_000,
        )
        with other.running():
            for _ in range(self.rng.randint(1, 3)):  # its epochs may be behind ours, or ahead
                other.run_day()
        return "of another bank", other.logs

    def _resume_work(self):
        if self.incident == "older topic":
            lives.publish_lookalikes(self.bank, self.topic, self.other_logs)
        super()._resume_work()

    def _damage_after_restart(self, damage):
        """Only a second partition that lacks commits shows that they were not in the hole."""
        if self.incident == "older topic" and self.rng.random() < 0.5:
            absent = find_absent_frames(self.other_logs, read_logs(self.bank.logs))
            if len(absent) > 1:
                damage.make_fitting_hole(self.other_logs)

    def _must_end_after(self, restart):
        """The ledger can follow reused offsets, unless groups or aggregates depend on them."""
        return not restart.topics_with_reused_offsets.issubset(TRANSACTIONAL_TOPICS)

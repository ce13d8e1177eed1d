"""Run one seed: let the bank work, damage its store, follow the steps, and check the result."""

import json
import random
import shlex
import shutil
import sqlite3
from collections import Counter
from contextlib import closing
from copy import deepcopy
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import SimpleNamespace

from campaigns.incidents import restarts
from campaigns.incidents.application import Entry
from campaigns.incidents.bank import file_invariants, invariants
from campaigns.incidents.bank.application import Bank
from campaigns.incidents.bank.damage import Damage, copy_directory
from campaigns.incidents.bank.frames import (
    IntactFrames,
    find_lost_after_compacted,
    read_logs,
)
from campaigns.incidents.bank.truth import Truth
from campaigns.incidents.days import Days
from campaigns.incidents.exemptions import InBank
from campaigns.incidents.history import copy_of
from campaigns.incidents.recovery import Operator
from campaigns.incidents.stores import is_checked
from inspect_db.check.judgement import judge

LIST = "incomplete_transactions"
#: For these incidents, the lists may have ``MAX_RATIO`` times the really incomplete transactions.
SECTORS = "zeroed sectors and reused IDs"
MAX_RATIO = 2
#: The operator begins with an empty directory, which the bank fills.
_NO_FILES = partial(
    SimpleNamespace,
    files={},
    interruption=(None, False, 0),
    older=SimpleNamespace(records=()),
    expired_unseen=frozenset(),
    named=(),
    full=False,
    forbidden=None,
)


class Trial:
    """One seed: two days, an incident, two more days and a second incident.

    In the even seeds, the broker and the bank restart on the damage before anybody looks. The days
    before it may then end with a kill.

    Releases are compared on these seeds, so no change may alter what they draw from ``rng``.
    """

    def __init__(self, seed: int, work: Path, *, keeps_evidence: bool, checksums: bool):
        self.rng, self.work = random.Random(f"bank {seed}"), work
        self.keeps_evidence = keeps_evidence
        self.operator = Operator(work, _NO_FILES(days=Days(checksums=checksums)))
        self.bank = Bank(
            self.operator.logs, self.rng, reuses_ids=seed % 3 != 2, checksums=checksums
        )
        self.story = [f"{'reused' if self.bank.reuses_ids else 'unique'} IDs"]
        self.counts = Counter()
        self.restarts = seed % 2 == 0
        #: The history and the records of each backup.
        self.backups = {}
        #: The kinds of faults since the last recovery.
        self.faults = set()
        self.without_first_events = set()
        #: These last for the whole seed, because each snapshot is computed from the one before.
        self.zeroed_states = set()
        self.has_unprovable_loss = False

    def run(self):
        """Yield the violations."""
        for number in (1, 2):
            before = self._run_days(self.work / f"backup-{number}")
            yield from _prefix("before the damage", self._check_before_damage(before))
            yield from _prefix(f"incident {number}", self._run_incident(number, before))
            if InBank.ENDS_EARLY.applies(self.has_unprovable_loss and number == 1):
                return  # the ledger and the store differ in ways that no file shows

    def _run_days(self, backup):
        """Return what the bank reads at the end of two days."""
        known = len(self.bank.ledger.commits)
        self._take_backup(backup, self.bank.run_day)
        view = self._run_second_day()
        committed = {entry for it in self.bank.ledger.commits[known:] for entry in it.entries}
        assert committed <= set(view.records), "new commits are not delivered"
        return view

    def _take_backup(self, backup, work_first):
        bank = self.bank
        with bank.running():
            work_first()
            self.backups[backup] = (bank.ledger.history, set(bank.read_view().records))
        copy_directory(bank.logs, backup)

    def _run_second_day(self, *, compacts_journal=True):
        bank = self.bank
        if self.rng.random() < 0.5:
            bank.outdate_snapshots()
            self.counts["incidents with withdrawn snapshots"] += 1
        is_killed, killed = self.restarts and self.rng.random() < 0.5, self.work / "killed"
        with bank.running():
            bank.reuse_versions()
            bank.run_day(checkpoints=4 * is_killed, compacts_journal=compacts_journal)
            view = bank.read_view()
            if is_killed:
                copy_directory(bank.logs, killed)
        if is_killed:
            shutil.rmtree(bank.logs)
            killed.rename(bank.logs)
            self.story.append("killed")
        return view

    def _check_before_damage(self, view):
        yield from self._check_snapshots(view)

    def _discount_backups(self, is_gone):
        """Expect nothing from a backup for a partition in which it has records of another life."""
        for _, records in self.backups.values():
            diverged = {entry[:2] for entry in records if is_gone(entry)}
            InBank.DIVERGED_BACKUP.applies(diverged)
            records.difference_update([entry for entry in records if entry[:2] in diverged])

    def _choose_backup(self):
        """Pass at most one backup. Return the records that it must bring back."""
        chosen = self.rng.choice([None, None, *self.backups])
        self.operator.backups = [chosen] if chosen else []
        if not chosen:
            return set()
        history, records = self.backups[chosen]
        is_current = history == self.bank.ledger.history
        self.counts[f"incidents with a backup{'' if is_current else ' of another history'}"] += 1
        return records if is_current else set()

    def _inject_damage(self, number, before):
        bank, operator = self.bank, self.operator
        healthy, healthy_files = read_logs(bank.logs), copy_of(bank.logs)
        damage = self._damage_store()
        intact = IntactFrames(healthy, read_logs(bank.logs))
        # Before the restart, which must not remove a trace of such a segment.
        like_emptied = find_lost_after_compacted(healthy)
        restart = self._restart(healthy_files) if self.restarts else None
        if restart:
            damage.story.append("restarted")
            damage.without_hole |= restart.select_overwritten(
                IntactFrames(healthy, healthy).offsets
            )
            restarted = read_logs(bank.logs)
            # Concurrent tellers do not finish in the order of their records.
            restart.new_records.sort(key=IntactFrames(restarted, restarted).offsets.get)
            before = replace(before, records=before.records + restart.new_records)
            self._damage_after_restart(damage)
            intact = IntactFrames(restarted, read_logs(bank.logs))
            destroyed = IntactFrames(restarted, restarted).offsets.keys() - intact.offsets.keys()
            restart.new_records = [it for it in restart.new_records if it not in destroyed]
        if InBank.FOREIGN_JOURNAL.applies(bank.ledger.has_foreign_journal):
            intact.in_journal.clear()  # it proves nothing, even where the histories begin alike
        bank.ledger.extend_order(before.records)
        self._discount_backups(damage.without_hole.__contains__)
        in_backup = self._choose_backup()
        truth = Truth(
            deepcopy(bank.ledger),
            before,
            intact,
            in_backup,
            damage.without_hole,
            like_emptied,
        )
        self.faults |= damage.kinds
        self.zeroed_states |= damage.zeroed_states
        story = [*damage.story, *(f"with {path.name}" for path in operator.backups)]
        self.story.append(f"incident {number}: {', '.join(story)}")
        self.counts.update(["incidents", *(f"faults: {kind}" for kind in damage.kinds)])
        self.counts.update(damage.cases)
        if self.keeps_evidence:
            copy_directory(bank.logs, self.work / f"damaged-{number}")
            (self.work / f"verdict-{number}.txt").write_text(operator.verdict(""))
        return damage, truth, restart

    def _damage_store(self):
        damage = Damage(self.bank.logs, self.rng)
        damage.inject_faults(before_a_restart=self.restarts)
        return damage

    def _resume_work(self):
        self.bank.resume_work()

    def _damage_after_restart(self, damage):
        """These seeds have no further damage."""

    def _must_end_after(self, restart):
        return restart.reuses_offsets

    def _restart(self, healthy):
        """Run the bank on the damage. Return ``None`` if the broker refuses to start."""
        bank, damaged = self.bank, copy_of(self.bank.logs)
        if judge(str(bank.logs)).verdict == "refuses":
            return None
        known = len(bank.ledger.written)
        with bank.running():
            restart = restarts.Restart(healthy, damaged, bank.storage)
            self._resume_work()
        restart.new_records = bank.ledger.written[known:]
        self.counts.update(restart.count())
        return restart

    def _run_incident(self, number, before):
        bank, operator = self.bank, self.operator
        damage, truth, restart = self._inject_damage(number, before)
        if restart:
            yield from restarts.only_proven_losses_get_a_gap(restart)
            yield from restarts.the_strict_verdict_shows_the_loss(restart, operator)
        yield from invariants.a_loss_in_the_journal_fails_the_strict_verdict(
            truth, self._run_strict_verdict
        )
        verdict, damaged = operator.ask(), copy_of(bank.logs)
        steps, listed = verdict["way_out"], verdict[LIST]
        rows = self._read_table(LIST)
        salvage = self._prepare_salvage(steps, number)
        saved_text, salvages_of_steps = self._follow(steps)
        yield from self._check_offsets(truth)
        with bank.running():
            view = bank.read_view()
            bank.run_worker(["commit"])
            bank.reuse_versions()
            later = bank.read_view()

        delivered = view.records
        if restart:
            yield from invariants.the_restart_hides_nothing(truth, restart, bank.ledger, delivered)
            self.has_unprovable_loss = self._must_end_after(restart)
        yield from _prefix("salvage", self._check_salvage(truth, salvage, damaged))
        yield from _check_records(truth, delivered)
        yield from _prefix("verdict", _check_list(truth, delivered, listed))
        yield from invariants.no_bound_is_below_the_journal(truth, delivered, verdict["impact"])
        if operator.recovered:
            report = operator.recovered.report
            self.counts["recoveries: complete"] += report["complete"]
            yield from invariants.a_complete_result_has_every_record(truth, delivered, report)
            yield from _prefix("recovery report", _check_list(truth, delivered, report[LIST]))
        yield from _prefix("SQL", self._check_rows(truth, delivered, rows, listed))
        yield from invariants.copies_in_the_journal_are_saved(truth, delivered, saved_text)
        yield from file_invariants.the_steps_write_the_file(salvages_of_steps, listed)
        for folder in salvages_of_steps:
            yield from _prefix("steps", file_invariants.check_file(truth, delivered, folder))
        self._count_results(truth, delivered, listed, restart)
        self.without_first_events = invariants.find_announced_without_first_events(view, steps)
        violations_by_topic = {
            "accounts": self._check_snapshots(view, later),
            "limits": invariants.older_values_are_announced(truth, view, damage.topics, steps),
            "orders": invariants.each_order_is_processed_once(
                truth, bank.ledger.written, later, verdict["impact"]
            ),
        }
        reused = restart.topics_with_reused_offsets if restart else ()
        for topic, violations in violations_by_topic.items():
            yield from (it for it in violations if not InBank.REUSED_TOPIC.applies(topic in reused))
        if self.has_unprovable_loss:
            return  # the quota counts only losses that the files can show
        self._add_totals(truth, invariants.count_transactions(truth, delivered, listed))
        if operator.recovered:
            self.faults.clear()

    def _check_offsets(self, truth):
        """Only a translation may move a record, and a repair ends the alarm."""
        operator, logs = self.operator, read_logs(self.bank.logs)
        if operator.recovered and not operator.recovered.keeps_offsets:
            return
        old, new = truth.intact.offsets, IntactFrames(logs, logs).offsets
        if moved := [it for it in old.keys() & new.keys() if old[it] != new[it]]:
            yield f"{len(moved)} records move, such as {min(moved)}"
        if operator.has_repaired:
            status, verdict = self._run_strict_verdict()
            if status:
                yield f"after the repair, the verdict exits with {status}: {verdict['incidents']}"

    def _run_strict_verdict(self):
        """Return the exit code and the JSON of a strict verdict without backups."""
        command = "inspect-db verdict logs --config cursus.json --json; echo $?"
        text, _, status = self.operator.run(command).rstrip().rpartition("\n")
        return int(status), json.loads(text)

    def _count_results(self, truth, delivered, listed, restart):
        backups = map(read_logs, self.operator.backups)
        in_backups = {entry for logs in backups for entry in IntactFrames(logs, logs).offsets}
        filled = invariants.count_records_from_journal(truth, delivered, in_backups)
        self.counts["results: records filled from the journal"] += filled
        named = {invariants.name_of(row) for row in listed if row["certainty"] != "unknown"}
        self.counts["results: transactions named"] += len(named)
        InBank.UNPROVEN_LIFE.applies(invariants.count_unproven_copies(truth))
        if restart and restart.reuses_offsets:
            in_journal = invariants.find_losses_in_journal(truth, truth.intact.offsets)
            self.counts["reused offsets: restarts"] += 1
            self.counts["reused offsets: lost commits in the journal"] += len(dict(in_journal))

    def _check_snapshots(self, *views):
        for view in views:
            yield from invariants.snapshots_agree_with_events(
                view, self.without_first_events, self.zeroed_states
            )

    def _add_totals(self, truth, totals):
        self.counts.update({f"transactions: {name}": total for name, total in totals.items()})
        # No file says when a life began, so any earlier commit can fit a hole near its start.
        has_quota = self.bank.reuses_ids and self.faults == {"zero_sectors"}
        if has_quota and not InBank.SEVERAL_LIVES.applies(truth.ledger.renewed_topics):
            self.counts.update({f"{SECTORS}: {name}": total for name, total in totals.items()})

    def _follow(self, steps):
        """Run the printed commands. Return the record lines that they save, and their salvages."""
        earlier, self.operator.recovered = set(self.work.rglob("*.jsonl")), None
        earlier_reports = set(self.work.rglob("salvage.json"))
        self.operator.has_repaired = False
        self.operator.follow(steps)
        shutil.rmtree(self.work / "without", ignore_errors=True)
        if self.operator.recovered:
            if not self.operator.recovered.keeps_offsets:
                self.bank.ledger.begin_history()
            self.counts["recoveries"] += 1
        text = "".join(path.read_text() for path in set(self.work.rglob("*.jsonl")) - earlier)
        reports = set(self.work.rglob("salvage.json")) - earlier_reports
        return text, sorted(path.parent for path in reports)

    def _read_table(self, table):
        self.operator.run("inspect-db build logs --config cursus.json -o bank.db --force")
        with closing(sqlite3.connect(self.work / "bank.db")) as database:
            database.row_factory = sqlite3.Row
            return database.execute(f"SELECT * FROM {table}").fetchall()

    def _check_rows(self, truth, delivered, rows, listed):
        """A database knows no backup. Without one, it has the list of the verdict."""
        columns = ("transactional_id", "epoch", "topic", "partition", "certainty")
        ours, theirs = ({tuple(it[name] for name in columns) for it in x} for x in (rows, listed))
        if self.operator.backups:
            alone = replace(truth, in_backup=set())
            yield from invariants.each_loss_is_named_or_admitted(alone, delivered, rows)
        elif ours != theirs:
            yield f"the table and the verdict differ in {sorted(ours ^ theirs, key=str)}"

    def _prepare_salvage(self, steps, number):
        """Return the folder of the recovery's salvage. Make a salvage if no step translates."""
        for words in (shlex.split(step["command"] or "") for step in steps):
            if words[:2] == ["inspect-db", "recover"]:
                return self.work / f"{words[words.index('-o') + 1]}-salvage"
        self.operator.run(f"inspect-db salvage {self.operator.evidence} -o saved-{number}", (0, 3))
        return self.work / f"saved-{number}"

    def _check_salvage(self, truth, folder, damaged):
        saved = _read_saved_records(folder)
        report = json.loads((folder / "salvage.json").read_text())
        yield from _check_records(truth, saved)
        yield from invariants.a_complete_result_has_every_record(truth, saved, report)
        yield from _check_list(truth, saved, report[LIST])
        yield from file_invariants.check_file(truth, saved, folder)
        doubtful = _read_saved_records(folder / "doubtful", partial(_fails_checksum, damaged))
        yield from invariants.no_copy_of_another_history_is_offered(truth, doubtful)


def _fails_checksum(files, line):
    """Have zeros hit this record, and has it a checksum? Then it belongs in ``doubtful``."""
    stem, offset = f"{line['topic']}/partition_{line['partition']}_", line.get("offset")
    logs = (name for name in files if name.startswith(stem) and name.endswith(".log"))
    is_zeroed = offset is not None and "\0" in line.get("key", "") + line["value"]
    return is_zeroed and any(is_checked(files, log, offset) for log in logs)


def _read_saved_records(folder, is_omitted=lambda _: False):
    return [
        Entry(*map(it.get, Entry._fields[:4]), version=it.get("aggregate_version", 0))
        for path in sorted(folder.glob("*.jsonl"))
        for it in map(json.loads, path.read_text().splitlines())
        if not is_omitted(it)
    ]


def _check_records(truth, delivered):
    yield from invariants.only_committed_records_are_delivered(truth, delivered)
    yield from invariants.records_keep_their_order(truth, delivered)
    yield from invariants.no_intact_record_of_a_proven_commit_is_dropped(truth, delivered)


def _check_list(truth, delivered, listed):
    yield from invariants.each_loss_is_named_or_admitted(truth, delivered, listed)
    yield from invariants.each_loss_in_the_journal_is_named(truth, delivered, listed)
    yield from invariants.each_entry_is_true(truth, delivered, listed)


def _prefix(source, violations):
    return (f"{source}: {text}" for text in violations)

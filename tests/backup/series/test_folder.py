"""What a run does to its folder. The copy is tiny, and the checks answer as they are told."""

import errno
import os
import random
import shutil
from contextlib import suppress
from itertools import count
from pathlib import Path

import pytest
from campaigns.crash.harness import write_tree
from campaigns.crash.model import crash_states
from campaigns.crash.replacing import Mirror

from backup.series.nights import DAY, DAY_ZERO, Nights, expand, shorten
from cursus import layout
from cursus.backup.copy_files import BackupError
from cursus.backup.series import checks, run
from cursus.backup.series.decisions import Check, Outcome, Restorable
from cursus.backup.series.status import read_status
from cursus.backup.sources import BrokerNotReadyError
from cursus.backup.staging import Backup
from cursus.replay.offset_gaps import OffsetGap
from cursus.storage.disk.durable import Durable, write_new

PASSED, NO_RESULT, DAMAGE = map(Check, Outcome)
GAP = OffsetGap("carts", 1, 0, 10, 19)
WITH_GAP = Check(Outcome.PASSED, gaps=(GAP,))
FILES = {layout.MANIFEST, "log"}


class Killed(BaseException):
    pass


def is_intact(backup):
    return (backup / "log").exists() and (backup / "log").read_bytes() == b"x"


class StagedNights(Nights):
    """``references`` has the backups with which the last run has compared."""

    def __init__(self, root, monkeypatch):
        super().__init__(root, make_backup=self._copy)
        self.log_dir.mkdir()
        monkeypatch.setattr(checks, "check_backup", self._compare)
        monkeypatch.setattr(checks, "check_log_directory", lambda *_: PASSED)
        monkeypatch.setattr(checks, "find_change", lambda it: None if is_intact(it) else "changed")
        monkeypatch.setattr(checks, "count_restorable", lambda *_: Restorable())
        monkeypatch.setattr(os, "fsync", lambda _: None)  # the model decides what is durable

    def run(self, day=None, verdict=PASSED, validation=PASSED, copy=tuple, disk=None, **arguments):
        self._verdict, self._validation, self._before_copy = verdict, validation, copy
        self.options["disk"], self.references = disk or Durable(), None
        with suppress(Killed):
            return super().run(day, **arguments)
        return "killed"

    def has(self, names):
        for name in names.split():
            (self.folder / expand(name)).mkdir()
            for file in FILES:
                (self.folder / expand(name) / file).write_bytes(b"x")

    def status(self):
        result, time, _ = read_status(self.folder, DAY_ZERO + self.day * DAY)
        return result, time and (time - DAY_ZERO) // DAY

    def _copy(self, _log_dir, target):
        """Be durable before the rename, as ``test_durable_steps.py`` shows of the real copy."""
        left_out = self._before_copy()
        disk, staging = self.options["disk"], str(self.folder / ".copy.tmp")
        shutil.rmtree(staging, ignore_errors=True)
        disk.make_directory(staging)
        for name in sorted(FILES):
            write_new(disk, f"{staging}/{name}", b"x")
        disk.sync_directory(staging)
        disk.rename(staging, target)
        disk.sync_directory(str(self.folder))
        return Backup(target, 2, 2, True, left_out)

    def _compare(self, _settings, _new, backups):
        self.references = [it.name for it in backups]
        if self._verdict is Killed:
            raise Killed
        return self._verdict, self._validation


@pytest.fixture
def nights(tmp_path, monkeypatch):
    return StagedNights(tmp_path, monkeypatch)


def refuse():
    raise BackupError("no space")


def fail_from(number, error, kinds=None):
    """Return a disk on which the operations of these kinds fail, from this one on."""
    numbers = count()

    def observe(operation):
        if (kinds is None or operation.kind in kinds) and next(numbers) >= number:
            raise error

    return Durable(observe)


def fill_from(number):
    return fail_from(number, OSError(errno.ENOSPC, "No space left on device"), {"write", "mkdir"})


@pytest.mark.parametrize(
    ("before", "tonight", "result", "after"),
    [
        ("", {}, "good", "9"),
        ("1 2 3", {}, "good", "3 9"),
        ("1 2 3", {"keep": 1}, "good", "9"),
        ("1 2 3", {"keep": None}, "good", "1 2 3 9"),
        ("1 2 3", {"keep": None, "environment": {"KEEP_BACKUPS": "3"}}, "good", "2 3 9"),
        ("1 2 3", {"environment": {"KEEP_BACKUPS": "3"}}, "good", "3 9"),
        ("1 2 3", {"keep": None, "environment": {"KEEP_BACKUPS": "0"}}, "failed", "1 2 3 9"),
        ("1 2 3", {"keep": None, "environment": {"KEEP_BACKUPS": "2 days"}}, "failed", "1 2 3 9"),
        # Damage
        ("", {"verdict": DAMAGE}, "suspect", "9.suspect"),
        ("1 2 3", {"verdict": DAMAGE}, "suspect", "1 2 3 9.suspect"),
        ("1 2 3", {"validation": WITH_GAP}, "suspect", "1 2 3 9.suspect"),
        ("1 2 3", {"verdict": NO_RESULT, "validation": DAMAGE}, "suspect", "1 2 3 9.suspect"),
        ("1 2 3", {"verdict": DAMAGE, "copy": lambda: ["link"]}, "suspect", "1 2 3 9.suspect"),
        # The nights after damage
        ("1 2 3.suspect", {}, "suspect", "1 2 3.suspect 9.suspect"),
        ("1 2 3.suspect", {"verdict": NO_RESULT}, "suspect", "1 2 3.suspect 9.suspect"),
        ("1 2 3.suspect", {"keep": 1}, "suspect", "1 2 9.suspect"),
        ("2.suspect 3.suspect 4.suspect", {"keep": 3}, "suspect", "2.suspect 4.suspect 9.suspect"),
        ("1 2.unchecked 3.suspect 4.suspect", {}, "suspect", "1 2.unchecked 3.suspect 9.suspect"),
        # No result
        ("1 2 3", {"copy": refuse}, "failed", "1 2 3"),
        ("1 2 3", {"copy": lambda: ["link"]}, "unchecked", "1 2 3 9.unchecked"),
        ("1 2 3", {"validation": NO_RESULT}, "unchecked", "1 2 3 9.unchecked"),
        ("1 2 3", {"config_file": "/absent.yaml"}, "unchecked", "1 2 3 9.unchecked"),
        ("1 2 3", {"verdict": Killed}, "killed", "1 2 3 9.unchecked"),
        ("2.unchecked 3.unchecked", {"verdict": NO_RESULT}, "unchecked", "3.unchecked 9.unchecked"),
        # The nights after that
        ("1 2.unchecked 3 4.unchecked", {}, "good", "3 4.unchecked 9"),
        ("1 2.damaged 3", {"keep": 3}, "good", "1 2.damaged 3 9"),
        ("1 2.damaged 3", {}, "good", "3 9"),
        ("1 2 3.damaged", {}, "failed", "1 2 3.damaged 9"),  # the run that found it was killed
        ("1.damaged 2.suspect 3.suspect", {}, "suspect", "1.damaged 2.suspect 9.suspect"),
        ("1 being-deleted", {"copy": refuse}, "failed", "1"),
        # The clock has jumped
        ("1 20 21", {}, "good", "9 21"),
        ("9", {}, "good", "9 2030-01-09T030001Z"),
        # A new series
        ("1 2.unchecked 3.suspect monday", {"new_series": True}, "good", "9 monday series-9"),
        ("", {"new_series": True}, "good", "9"),
        ("1 2 3", {"new_series": True, "verdict": DAMAGE}, "suspect", "1 2 3 9.suspect"),
        ("1 2 3", {"new_series": True, "verdict": NO_RESULT}, "unchecked", "1 2 3 9.unchecked"),
    ],
)
def test_one_night(nights, before, tonight, result, after):
    nights.has(before)
    assert (nights.run(9, **tonight), nights.names()) == (result, after), nights.output
    assert nights.status()[0] == result


@pytest.mark.parametrize(
    ("before", "references"),
    [("", ""), ("1 2", "2"), ("1 2.unchecked 3.suspect 4.keep monday", "1"), ("1 2 20", "20 2")],
)
def test_an_existing_folder_is_compared_with_its_last_good_backup(nights, before, references):
    nights.has(before)
    nights.run(9)
    assert shorten(" ".join(nights.references)) == references


def test_a_backup_from_the_future_neither_stays_nor_hides_the_age_of_the_others(nights):
    for day in (1, 30, 3):
        nights.run(day)
    assert (nights.names(), nights.status()) == ("3 30", ("good", 3))
    nights.run(4)
    assert nights.names() == "3 4"


def test_a_run_neither_deletes_nor_trusts_what_is_not_its_own(nights):
    nights.has("1 2 3.keep 32 monday")
    (nights.folder / expand("2") / layout.LOG_DIR_LOCK).touch()
    for name in (expand("4"), "being-deleted", "last-run.json", "last-run.json.tmp"):
        (nights.folder / name).symlink_to("monday")
    (nights.folder / expand("5")).touch()
    (nights.folder / expand("6")).mkdir()
    assert (nights.run(9, keep=1), nights.names()) == ("good", "2 3.keep 4 5 6 9 32 monday")
    assert nights.references == [expand("1")]
    assert set(os.listdir(nights.folder / "monday")) == FILES


def test_a_broker_on_the_only_suspect_backup_does_not_end_the_failure(nights):
    nights.has("1 2.suspect")
    (nights.folder / expand("2.suspect") / layout.LOG_DIR_LOCK).touch()
    assert (nights.run(9, keep=1), nights.names()) == ("suspect", "1 2.suspect 9.suspect")
    assert [nights.run(new_series=True), nights.run()] == ["good", "good"]


@pytest.mark.parametrize(
    ("log_dir", "folder", "reason"),
    [
        ("data", "absent", "create or mount it"),
        ("data", "data", "inside the log directory"),
        ("data", "backups/monday", "is a log directory or a backup"),
        (f"backups/{expand('1')}", "backups", "itself a backup of this series"),
        ("backups/being-deleted", "backups", "itself a backup of this series"),
    ],
)
def test_wrong_paths_change_nothing(nights, tmp_path, log_dir, folder, reason):
    nights.has("1 monday being-deleted")
    before = set(tmp_path.rglob("*"))
    nights.log_dir, nights.folder = tmp_path / log_dir, tmp_path / folder
    assert (nights.run(9, keep=1), set(tmp_path.rglob("*"))) == ("failed", before)
    assert reason in nights.output


def test_a_second_run_at_once_changes_nothing_and_raises_no_alert(nights, monkeypatch):
    monkeypatch.setattr(run, "_LOCK_PAUSE_SECONDS", 0)
    nights.run()
    seen = []

    def run_another():
        seen.extend([Nights.run(nights, keep=1), nights.names(), nights.status(), nights.output])

    assert (nights.run(copy=run_another), nights.names()) == ("good", "1 2")
    assert seen[:3] == ["failed", "1", ("good", 1)]
    assert "another run is using /backups" in seen[3]


def test_a_killed_run_is_reported_until_the_next_one_has_ended(nights):
    seen = [nights.status()]
    nights.run(verdict=Killed)
    nights.run(copy=lambda: seen.append(nights.status()))
    assert [*seen, nights.status()] == [(None, None), ("killed", None), ("good", 2)]


def test_a_run_waits_for_a_starting_broker_but_not_for_ever(nights, monkeypatch):
    pauses = []
    monkeypatch.setattr(run.time, "sleep", pauses.append)

    def copy():
        if len(pauses) < 125:
            raise BrokerNotReadyError("locked")

    assert (nights.run(copy=copy), sum(pauses)) == ("failed", 120)
    assert (nights.run(copy=copy), sum(pauses)) == ("good", 125)


@pytest.mark.parametrize("number", range(6))
def test_a_full_disk_is_recorded_as_a_failure(nights, number):
    nights.run()
    assert nights.run(disk=fill_from(number)) == nights.status()[0] == "failed"
    assert "No space left" in nights.output
    assert "A lower --keep frees nothing" in nights.output


def test_the_advice_for_a_full_disk_spares_the_last_intact_backup(nights):
    nights.has("1 2 3 4.suspect")
    (nights.folder / expand("3") / "log").write_bytes(b"y")
    nights.run(9, disk=fill_from(0))
    assert "Leave 2, which matches its checksums, and all later ones" in nights.output
    assert nights.output.endswith('you can delete "1".')


def test_a_run_goes_back_to_an_intact_backup_and_deletes_nothing(nights):
    nights.has("1 2 3 4 5.suspect 6.suspect")
    for name in "34":
        (nights.folder / expand(name) / "log").write_bytes(b"y")
    assert nights.run(9) == "suspect"
    assert nights.names() == "1 2 3.damaged 4.damaged 5.suspect 6.suspect 9.suspect"
    assert nights.status() == ("suspect", 2)
    for _ in range(2):  # each can have a record that is damaged in the other
        assert shorten(" ".join(nights.references)) == "2 4.damaged 3.damaged"
        nights.run()


def test_no_emptied_backup_keeps_its_good_name(nights):
    for _ in range(3):
        nights.run(keep=None)
    for path in nights.folder.glob("2*/*"):
        path.unlink()
    assert (nights.run(), nights.names()) == ("failed", "1.damaged 2.damaged 3.damaged 4")


@pytest.mark.parametrize(
    ("gap", "result"),
    [
        (GAP, "good"),
        (OffsetGap("carts", 1, 0, 12, 19), "good"),
        (OffsetGap("carts", 1, 0, 9, 19), "suspect"),
        (OffsetGap("carts", 1, 0, 10, 20), "suspect"),
        (OffsetGap("carts", 1, 1, 10, 19), "suspect"),
        (OffsetGap("carts", 2, 0, 10, 19), "suspect"),
        (OffsetGap("rides", 1, 0, 10, 19), "suspect"),
    ],
)
def test_only_the_accepted_offsets_may_be_missing(nights, gap, result):
    nights.run(verdict=WITH_GAP, new_series=True)
    assert nights.run(verdict=Check(Outcome.PASSED, gaps=(gap,))) == result


def test_a_gap_that_was_gone_is_not_accepted_again(nights):
    nights.run(verdict=WITH_GAP, new_series=True)
    assert [nights.run(), nights.run(verdict=WITH_GAP)] == ["good", "suspect"]


def test_the_stored_list_of_gaps_is_read(nights):
    (nights.folder / "series.json").write_text(
        '{"version": 1, "accepted_gaps": [{"topic": "carts", "epoch": 1, "partition": 0, '
        '"first_offset": 10, "last_offset": 19}]}'
    )
    assert nights.run(verdict=WITH_GAP) == "good"


@pytest.mark.parametrize(
    "text", ["", '{"version": 1, "accepted_gaps": [], "unfinished": {"first": "..", "old": []}}']
)
def test_a_damaged_list_of_gaps_needs_a_new_series(nights, text):
    (nights.folder / "series.json").write_text(text)
    assert nights.run(verdict=WITH_GAP) == "unchecked"
    assert "--new-series" in nights.output
    assert nights.run(verdict=WITH_GAP, new_series=True) == nights.run(verdict=WITH_GAP) == "good"


def test_a_link_in_place_of_the_list_of_gaps_does_not_prevent_backups(nights):
    (nights.folder / "series.json").symlink_to("elsewhere")
    assert [nights.run(), nights.run(new_series=True), nights.run()] == [
        "unchecked",
        "good",
        "good",
    ]


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can give a file away")
def test_root_gives_what_it_creates_to_the_account_of_the_broker(nights):
    nights.has("1")
    os.chown(nights.log_dir, 65534, 65534)
    nights.run(9, new_series=True)
    owners = {shorten(it.name): it.stat().st_uid for it in nights.folder.glob("[a-z]*")}
    names = ("last-run.json", "series-9", "series.json")
    assert owners == dict.fromkeys(names, 65534)


# -- power cuts, and everything together -------------------------------------------------


def cut_power(nights, **arguments):
    """Return the states that a power cut in a run can leave, and those after its end."""
    mirror = Mirror(nights.folder)
    assert nights.run(9, disk=Durable(mirror), **arguments) == "good"
    trace = mirror.system.trace
    states = crash_states(trace, seed=1, disk=mirror.disk(), tears=1, mixtures=2)
    return [it.tree for it in states], [it.tree for it in states if it.last == len(trace)]


def list_whole_backups(tree):
    """Return the backups of a disk state. Nothing with such a name may be incomplete."""
    paths = [it for it in tree if Path(it).name.startswith("2030")]
    assert all(tree[f"{path}/{name}"].data == b"x" for path in paths for name in FILES)
    return set(map(shorten, paths))


def test_a_power_cut_always_leaves_a_whole_good_backup(nights):
    nights.has("1 2")
    trees, final = cut_power(nights, keep=1)
    seen = {" ".join(sorted(list_whole_backups(tree))) for tree in trees}
    assert seen == {"1 2", "1 2 9.unchecked", "1 2 9", "2 9", "9"}
    assert all(b'"result": "good"' in tree["last-run.json"].data for tree in final)


@pytest.mark.parametrize("repeats", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_after_a_power_cut_in_a_new_series_no_run_deletes_an_old_backup(nights, repeats):
    nights.has("1 2 3.suspect")
    trees, _ = cut_power(nights, verdict=WITH_GAP, new_series=True)
    results = set()
    for tree in trees:
        list_whole_backups(tree)
        shutil.rmtree(nights.folder)
        nights.folder.mkdir()
        write_tree(tree, nights.folder)
        result = nights.run(10, verdict=WITH_GAP, new_series=repeats)
        results.add((result, *map(shorten, nights.references)))
        old = nights.folder.glob("series-*/*" if result == "good" else "*")
        assert {shorten(it.name) for it in old} >= {"1", "2", "3.suspect"}
    assert results == ({("good",)} if repeats else {("suspect", "2"), ("good", "9")})


@pytest.mark.slow
def test_the_last_good_backup_survives_random_nights(tmp_path, monkeypatch, size):
    for seed in range(size(4, 500)):
        spend_random_nights(StagedNights(tmp_path / str(seed), monkeypatch), random.Random(seed))
        shutil.rmtree(tmp_path / str(seed))


def identify(backup):
    """With a wrong clock, a backup can get the name of one that was set aside."""
    return backup.name, backup.stat().st_ino


def spend_random_nights(nights, chance):
    folder = nights.folder
    nights.has("monday")
    (folder / expand("5")).symlink_to("monday")
    nights.run()
    last_good = identify(folder / expand("1"))
    good, set_aside = {last_good}, set()
    for _ in range(25):
        verdict = chance.choices([PASSED, NO_RESULT, DAMAGE], [10, 2, 1])[0]
        faulty = [fail_from(chance.randrange(45), Killed), fill_from(chance.randrange(8))]
        if is_damaged := chance.random() < 0.15 and (folder / last_good[0]).exists():
            (folder / last_good[0] / "log").write_bytes(b"y")
            good.discard(last_good)
        result = nights.run(
            nights.day + chance.choice([1, 1, 1, 0, -3, 400, -400]),
            verdict,
            disk=chance.choice([None, None, *faulty]),
            keep=chance.randint(1, 3),
            new_series=chance.random() < 0.15,
        )
        set_aside |= set(folder.glob("series-*/*"))
        backups = {*folder.glob("[0-9]*"), *set_aside}
        assert all(set(os.listdir(it)) == FILES for it in backups)
        assert (folder / expand("5")).is_symlink()
        named_good = (it for it in backups if not it.suffix and not it.is_symlink())
        now_good = set(map(identify, filter(is_intact, named_good)))
        if is_damaged and nights.references:
            assert (result != "good", good <= now_good) == (True, True)
        added = now_good - good
        assert good <= now_good or (added and verdict is PASSED), "only a good one displaces one"
        if last_good in good - now_good:
            assert last_good[0] in nights.references, "it went without a comparison"
        # A run that finishes a new series adds two, and compares with the earlier one.
        in_order = sorted(added, key=lambda it: it[0] not in (nights.references or ()))
        last_good, good = [last_good, *in_order][-1], now_good

"""Which offsets a translation commits, which it leaves, and that groups get each record once."""

import json
import threading
import time
from collections import Counter
from contextlib import ExitStack, contextmanager, suppress

import pytest
from support.operator_site import make_names
from support.operator_site import site as site
from support.ride_accidents import zero_offsets
from support.rides import history as history
from support.rides import logs as logs
from support.running_applications import connect, damage, open_consumer

from cursus import layout
from cursus.client import CursusError, sync
from cursus.formats.recovery.salvage_report import SavedGroup
from inspect_db.bootstrap.cutover import RestorableOffsets
from inspect_db.cli.program import run


def translate(logs, *options):
    """Lose the manifest, recover with its settings, and return the report."""
    expected, new = (str(logs.with_name(name)) for name in ("expected.json", "new"))
    run(["bootstrap-plan", str(logs), "--expect", expected])
    (logs / layout.MANIFEST).unlink()
    assert run(["recover", str(logs), "-o", new, "--expect", expected, *options]) == 3
    return json.loads(logs.with_name("new-report.json").read_bytes())


def install(site, report):
    """Take the steps up to that of the consumers' owner, and return that one if there is any."""
    for step in report["steps"]:
        if step["owner"]:
            return step
        if step["command"]:
            site.run(step["command"])
    return None


def read_offsets(site, *keys):
    with ExitStack() as stack:
        client = connect(stack, site)
        return [client.committed(group, topic, 0) for group, topic in keys]


@pytest.mark.slow
def test_a_released_script_can_reset_groups_that_run_and_have_gone_on(site):
    site.create("locked", partitions=2, auth_policy="acl", read_acl=["ann"], write_acl=["ann"])
    site.send("first", make_names("a", 9))
    site.send("locked", make_names("b", 3), partition=1)
    site.commit("mail", "first", 5)
    site.commit("idle", "first", 0)
    site.commit("all", "first", 4, pattern="f*")
    site.commit("secret", "locked", 0, 2)
    damage(site, "first", b"a1")
    report = translate(site.logs, "--commit-offsets")
    assert (report["committed_groups"], report["logins"]) == (["all", "mail", "secret"], {})
    assert install(site, report) is None
    assert read_offsets(site, ("mail", "first"), ("all", "first")) == [4, 3]
    assert site.read("first", "mail --commit") == make_names("a", 9, 5)
    assert len(site.read("first", "idle --commit")) == 8

    file = site.work / "new-salvage/positions.json"
    reset = f"cursus offset reset --from {file} --topic first --execute --json 2>&1"
    with ExitStack() as stack:
        open_consumer(stack, site, "first", group="mail")
        rows = json.loads(site.run(reset))
        assert {(it["group"], it["old"], it["new"]) for it in rows} >= {
            *(("all", 3, 3), ("idle", 8, 8), ("mail", 8, 8))
        }
        saved = file.read_text()
        file.write_text(saved.replace('"offset": 3, "old_offset"', '"offset": 0, "old_offset"'))
        assert "the recovery has committed a higher offset" in site.run(reset, (1,))


@pytest.mark.slow
def test_offsets_beyond_the_end_of_a_log_stay_for_the_owner(site):
    site.create("second")
    site.send("first", make_names("a", 3))
    site.send("second", make_names("b", 3))
    site.back_up("old")
    site.backups.clear()
    site.send("first", make_names("a", 6, 3))
    for group, topic, offset in (("ahead", "first", 6), ("slow", "first", 2), ("ok", "second", 2)):
        site.commit(group, topic, offset)
    site.put_back("old", "first")
    report = translate(site.logs)
    assert (report["committed_groups"], report["uncommitted_groups"]) == (["ok"], ["ahead", "slow"])
    step = install(site, report)
    assert 'offsets of "ahead", "slow" before' in step["text"]
    keys = ("ahead", "first"), ("slow", "first"), ("ok", "second")
    assert read_offsets(site, *keys) == [0, 0, 2]
    assert site.read("second", "ok --commit") == ["b2"]
    site.run(step["command"])
    assert read_offsets(site, *keys) == [3, 2, 3]


@pytest.mark.parametrize(("records_left", "undecided"), [(3, ["ahead"]), (0, [])])
def test_an_offset_in_an_emptied_log_leaves_nothing_to_decide(records_left, undecided):
    groups = [SavedGroup("ahead", "first", {"first": {0: 6}})]
    offsets = RestorableOffsets(records_left, short_topics=["first"], exact_groups=groups)
    assert offsets.list_undecided_groups() == undecided


@pytest.mark.slow
def test_an_earlier_offset_stays_for_the_owner(logs, history):
    zero_offsets(logs, history)
    report = translate(logs)
    assert (report["committed_groups"], report["uncommitted_groups"]) == (["notify"], ["billing"])
    (step,) = (step for step in report["steps"] if step["owner"])
    assert 'offsets of "billing" before' in step["text"]


class Applications:
    """A plain group, an exactly-once worker and a group of three, each restarted in a loop."""

    def __init__(self, address):
        self.address, self.is_ending = address, False
        self.received = {"mail": [], "three": []}
        self.runs = Counter()

    def consume(self, client, group):
        with sync.Consumer(client, "orders", group=group, until="end", commit=None) as orders:
            while batch := orders.get_many(max_records=7):
                orders.commit()  # first, so that only committed records are in the ledger
                self.received[group] += [record.value.decode() for record in batch]

    def transform(self, client, group):
        with sync.Consumer(client, "orders", group=group, until="end", commit=None) as orders:
            while batch := orders.get_many(max_records=7):
                with client.transaction("worker", consumer=orders) as transaction:
                    for record in batch:
                        transaction.put("results", record.value)

    def supervise(self, work, group):
        while not self.is_ending:
            with suppress(CursusError), sync.Client(self.address, reconnect_timeout=0) as client:
                work(client, group)
                self.runs[threading.current_thread()] += 1
            time.sleep(0.05)

    @contextmanager
    def supervised(self):
        programs = [
            (self.consume, "mail"),
            (self.transform, "once"),
            *[(self.consume, "three")] * 3,
        ]
        self.threads = [threading.Thread(target=self.supervise, args=it) for it in programs]
        self.is_ending = False
        for thread in self.threads:
            thread.start()
        try:
            yield
        finally:
            self.is_ending = True
            for thread in self.threads:
                thread.join()

    def await_runs(self):
        """Wait until each program has begun and finished a run."""
        goals, deadline = {it: self.runs[it] + 2 for it in self.threads}, time.monotonic() + 120
        while any(self.runs[thread] < goal for thread, goal in goals.items()):
            assert time.monotonic() < deadline, "an application does not go on"
            time.sleep(0.02)


@pytest.mark.slow
def test_applications_that_restart_during_the_steps_get_each_record_once(site):
    site.create("orders", partitions=3)
    site.create("results")
    site.send("first", make_names("a", 3))
    site.run("systemctl start cursus")
    applications, orders = Applications(site.environment["CURSUS_BROKER"]), make_names("o", 60)

    def send(values):
        with sync.Client(applications.address) as client:
            for chunk in (values[:15], values[15:]):
                with client.transaction("shop") as sender:
                    for value in chunk:
                        sender.put("orders", value, key=value)

    send(orders[:30])
    with applications.supervised():
        applications.await_runs()
    site.run("systemctl stop cursus")
    damage(site, "first", b"a1")
    with applications.supervised():
        site.run("inspect-db recover logs -o new --allow-missing")
        assert install(site, json.loads((site.work / "new-report.json").read_bytes())) is None
        applications.await_runs()
        send(orders[30:])
        applications.await_runs()
    for received in (*applications.received.values(), site.read("results")):
        assert Counter(received) == Counter(orders)

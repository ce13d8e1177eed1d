"""Steps that use what the files and backups show, followed on a real broker up to the consumers."""

import json
import os
import re
import shutil
from collections import Counter
from contextlib import contextmanager
from pathlib import Path

import pytest
from campaigns.incidents.invariants import consume_all
from support.operator_site import make_names
from support.rides import copy, swap
from support.tellers import cut_unnoticed, list_frames, run_teller, zero_frames
from support.unchecked_stores import remove_checksums

from cursus import layout
from cursus.backup.staging import back_up
from cursus.client.sync import Client, Consumer

pytestmark = pytest.mark.slow


def text_of(items):
    return " ".join(item["text"] for item in items)


@contextmanager
def make_orphan(site):
    """Put back the manifest from before the topic "refunds" at the end of the block."""
    manifest = (site.logs / layout.MANIFEST).read_bytes()
    site.create("refunds")
    site.send("refunds", make_names("r", 20))
    yield
    (site.logs / layout.MANIFEST).write_bytes(manifest)


def restore_orphan(site):
    """Its settings are lost, so the topic is closed until its owner opens it."""
    said = site.run("cursus restore logs-refunds-saved --execute 2>&1", (0, 3))
    assert "cursus topic alter" in said
    site.run("cursus topic alter refunds --auth-policy open")


def test_an_orphan_comes_back_with_the_offsets_of_its_group(site):
    with make_orphan(site):
        site.commit("refunder", "refunds", 15)
    verdict = site.ask()
    site.take(verdict)
    restore_orphan(site)
    assert site.read("refunds", "refunder") == make_names("r", 20, 15)
    (delete,) = (it["command"] for it in verdict["way_out"] if "delete" in (it["command"] or ""))
    site.run(delete, (2,))  # pasted again, it must not delete the restored topic
    assert site.read("refunds") == make_names("r", 20)


def test_no_step_deletes_the_offsets_of_a_pattern_in_other_topics(site):
    site.create("returns")
    site.send("returns", make_names("t", 5))
    with make_orphan(site):
        site.commit("audit", "returns", 3, pattern="re*")
        site.commit("audit", "refunds", 15, pattern="re*")
    verdict = site.ask()
    assert 'also delete the offsets of "audit" in other topics' in text_of(verdict["way_out"])
    site.take(verdict)
    site.run("cursus topic delete refunds", (2,))
    site.run("cursus group register audit.returns returns")
    site.run("cursus offset reset audit.returns --from-group audit --topic returns --execute")
    assert site.read("returns", "audit.returns") == make_names("t", 5, 3)
    site.run("cursus topic delete refunds --yes")
    restore_orphan(site)
    assert site.read("refunds") == make_names("r", 20)


def test_an_empty_directory_gets_no_offer_for_what_the_newer_backup_has(site):
    site.create("orders")
    site.create("trial")
    site.send("orders", make_names("a", 10))
    site.send("trial", make_names("t", 3))
    site.back_up("monday")
    with site.storage() as storage:
        storage.delete_topic("trial")
    site.send("orders", make_names("b", 10))
    site.commit("billing", "orders", 20)
    site.back_up("tuesday")
    shutil.rmtree(site.logs)
    site.logs.mkdir()
    verdict = site.ask()
    assert [(it["kind"], it["topic"]) for it in verdict["offers"]] == [("absent", "trial")]
    site.take(verdict)
    assert site.read("orders") == make_names("a", 10) + make_names("b", 10)


def test_nobody_is_sent_to_look_for_records_whose_fate_is_unknown(site):
    site.create("orders")
    site.send("orders", make_names("a", 10), roll=True)
    site.send("orders", make_names("b", 10), roll=True)
    site.send("orders", make_names("c", 10), roll=True)
    site.send("orders", make_names("d", 10))
    site.back_up("monday")
    (site.logs / "orders/partition_0.start").unlink()
    for base in (0, 20):  # retention may have removed the first, but not the other one
        for path in site.logs.glob(f"orders/*_{base:020}.*"):
            path.unlink()
    verdict = site.ask()
    assert "Look for another backup" not in text_of(verdict["way_out"])
    site.take(verdict)
    assert site.read("orders") == make_names("b", 10) + make_names("c", 10) + make_names("d", 10)


def test_old_offsets_and_an_old_journal_get_the_offsets_of_a_later_backup(site, history):
    shutil.rmtree(site.logs)
    copy(history / "new", site.logs)
    site.back_up("tuesday")
    swap(site.logs, history, layout.INTERNAL_TOPIC)
    copy(history / "old" / layout.JOURNAL, site.logs / layout.JOURNAL)
    verdict = site.ask()
    assert "inspect-db recover" not in json.dumps(verdict["way_out"])
    site.take(verdict)
    assert site.read("rides", "billing") == make_names("ride-", 30, 15)
    assert site.read("rides", "notify") == make_names("ride-", 30, 13)


def test_offsets_from_before_a_truncation_do_not_stay_in_use(site):
    site.create("carts")
    site.send("carts", make_names("old", 20))
    site.commit("mailer", "carts", 20)
    site.back_up("monday")
    site.truncate("carts")
    site.send("carts", make_names("new", 30))
    site.commit("mailer", "carts", 5)
    site.back_up("tuesday")
    site.put_back("monday", layout.INTERNAL_TOPIC)
    site.take(site.ask())
    assert site.read("carts", "mailer") == make_names("new", 30, 5)


def test_no_offer_repeats_the_records_that_a_newer_backup_brings_back(site):
    site.create("orders")
    site.send("orders", make_names("a", 10))
    site.back_up("monday")
    site.send("orders", make_names("b", 10), roll=True)
    site.send("orders", make_names("c", 10))
    site.back_up("tuesday")
    for path in site.logs.glob(f"orders/*_{0:020}.*"):
        path.unlink()
    verdict = site.ask()
    assert verdict["offers"] == []
    site.take(verdict)
    assert site.read("orders") == make_names("a", 10) + make_names("b", 10) + make_names("c", 10)


def truncate_carts(site):
    """The group had read 10 of the old records, and then 30 of the new ones."""
    site.create("carts")
    site.send("carts", make_names("old", 50))
    site.commit("mailer", "carts", 10)
    site.back_up("monday")
    site.truncate("carts")
    site.send("carts", make_names("new", 40))
    site.commit("mailer", "carts", 30)
    site.back_up("tuesday")


@pytest.mark.parametrize("named", [False, True])
def test_a_directory_from_before_a_truncation_does_not_get_the_later_offsets(site, named):
    truncate_carts(site)
    site.put_back("monday", "carts")
    site.backups *= named
    verdict = site.ask()
    assert '"carts" may be from an earlier epoch' in text_of(verdict["incidents"])
    site.take(verdict)
    assert site.read("carts", "mailer") == make_names("old", 50)


def test_a_lost_marker_costs_no_offsets_with_a_backup(site):
    truncate_carts(site)
    (site.logs / "carts" / layout.LIFECYCLE_EPOCH).unlink()
    verdict = site.ask()
    assert "earlier epoch" not in text_of(verdict["incidents"])
    site.take(verdict)
    assert site.read("carts", "mailer") == make_names("new", 40, 30)


def lose_tuesday(site, *parts):
    """Partition 1 got its records after Tuesday's backup, so that does not show their loss."""
    site.create("orders", partitions=2)
    site.send("orders", make_names("a", 10))
    site.commit("billing", "orders", 10, 0)
    site.back_up("monday")
    site.send("orders", make_names("b", 30))
    site.commit("billing", "orders", 40, 0)
    site.back_up("tuesday")
    site.send("orders", make_names("c", 3), partition=1)
    site.commit("billing", "orders", 40, 3)
    for part in parts:
        site.put_back("monday", part)


@pytest.mark.parametrize("count", [8, 40])
def test_no_offset_passes_the_first_record_that_differs_from_a_backup(site, count):
    lose_tuesday(site, "orders")
    site.send("orders", make_names("new", count))
    site.send("orders", make_names("late", 5), partition=1)
    verdict = site.ask()
    assert "from offset 10 on" in text_of(verdict["incidents"])
    assert "Look for another backup" not in text_of(verdict["way_out"])
    site.take(verdict)
    assert sorted(site.read("orders", "billing")) == sorted(
        make_names("new", count) + make_names("late", 5)
    )


def test_a_backup_of_an_abandoned_history_lowers_no_offset(site):
    lose_tuesday(site, "orders", layout.INTERNAL_TOPIC)
    site.send("orders", make_names("new", 40))
    site.commit("billing", "orders", 45, 0)
    assert site.ask()["incidents"] == []
    command = f"inspect-db recover {site.evidence} -o new --allow-missing --json"
    site.take({"way_out": json.loads(site.run(command))["steps"]})
    assert site.read("orders", "billing") == make_names("new", 40, 35)


def damage_after_a_backup(site, value):
    """Back up with checksums, and then change one bit of ``value`` in the topic "first"."""
    back_up(str(site.logs), str(site.work / "monday"), lambda *_: None)
    site.backups.append(site.work / "monday")
    log = site.logs / "first" / layout.segment_log(0, 0)
    log.write_bytes(log.read_bytes().replace(value.encode(), value.replace("o", "n").encode(), 1))


@pytest.mark.parametrize("damage", ["changed record", "lost segment", "lost keys"])
def test_a_group_that_has_passed_restored_records_is_named(site, damage):
    topic, base = ("prices", 24) if damage == "lost keys" else ("first", 4)
    if damage == "lost keys":
        site.create(topic, cleanup_policy="compact")
        site.send(topic, ["o0"] * 20)  # compaction removes these, and then permits gaps
    for start, stop in ((0, 4), (4, 6), (6, 10)):
        site.send(topic, make_names("o", stop, start), roll=damage != "changed record")
    if damage == "lost keys":
        with site.storage() as storage:
            assert storage.compact(topic, 0).records_removed == 20
    site.commit("early", topic, base)
    site.commit("before_the_backup", topic, base + 6)
    if damage == "changed record":
        damage_after_a_backup(site, "o4")
        (
            site.logs / topic / layout.checksums_of_log(layout.segment_log(0, 0))
        ).unlink()  # no repair
    else:
        site.back_up("monday")
        for path in (site.logs / topic).glob(layout.segment_log(0, base)[:-3] + "*"):
            path.unlink()
    site.commit("late", topic, base + 2)
    offsets = "offset 4" if damage == "changed record" else f"offsets {base} to {base + 1}"
    verdict = site.ask()
    assert text_of(verdict["way_out"]).count(f'"late" ({offsets} of {topic}/0)') == 1
    site.take(verdict)
    assert site.read(topic, "early") == make_names("o", 10, 4)
    assert site.read(topic, "late") == make_names("o", 10, 6)


@pytest.mark.parametrize(("committed", "first_unread"), [(8, 8), (10, 9)])
def test_the_backups_version_of_the_last_shared_record_can_be_restored(
    site, committed, first_unread
):
    site.send("first", make_names("o", 10))
    site.commit("billing", "first", committed)
    damage_after_a_backup(site, "o9")
    site.send("first", ["o10"])
    for directory in (site.logs, *site.backups):
        remove_checksums(directory)
    text = site.run(f"inspect-db verdict {site.evidence} --strict", (4,))
    site.run(re.search(r"inspect-db salvage .*", text)[0], (3,))
    saved = site.work / "saved/first-0.jsonl"
    lines = saved.read_text().splitlines(keepends=True)
    assert "n9" in lines[9]
    lines[9] = (site.work / "saved/differing/first-0.jsonl").read_text()
    saved.write_text("".join(lines))
    site.configure(log_dir=str(site.work / "NEW"))
    site.run("systemctl start cursus")
    restore = re.search(r"`(cursus restore .*?)`", " ".join(text.split()))[1]
    for reset in re.findall("cursus offset reset --from .*", site.run(f"{restore} 2>&1", (0, 3))):
        site.run(reset)
    site.run("systemctl stop cursus")
    replace = re.search(r"`(cursus replace .*?)`", " ".join(text.split()))[1]
    site.run(replace.replace("LOG_DIR", "logs"))
    site.configure()
    site.run("systemctl start cursus")
    assert site.read("first") == make_names("o", 11)
    assert site.read("first", "billing") == make_names("o", 11, first_unread)


def test_lost_offsets_do_not_come_from_a_disk_that_has_continued_differently(site):
    site.create("orders")
    site.send("orders", make_names("a", 10))
    site.send("first", make_names("f", 5))
    site.commit("billing", "orders", 4)
    site.back_up("monday")
    site.send("first", make_names("old", 5))
    site.commit("billing", "orders", 9)
    site.back_up("old disk")
    shutil.rmtree(site.logs)
    copy(site.work / "monday", site.logs)
    site.send("first", make_names("newer", 5))
    shutil.rmtree(site.logs / layout.INTERNAL_TOPIC)
    site.take(site.ask())
    assert site.read("orders", "billing") == make_names("a", 10, 4)


@pytest.mark.parametrize(
    ("changed", "named", "first_unread"),
    [
        ("logs", ["monday", "tuesday"], 18),  # in the newer backup, equal records follow
        ("monday", ["monday"], 18),  # its checksum list shows the damage
        ("logs", ["monday"], 9),  # the same files as after a topic was put back and continued
    ],
)
def test_a_backups_differing_last_record_rewinds_groups_unless_it_is_proven_damage(
    site, changed, named, first_unread
):
    site.create("orders")
    for day, start in (("monday", 0), ("tuesday", 10)):
        site.send("orders", make_names("order", start + 10, start))
        site.commit("billing", "orders", start + 8)
        back_up(str(site.logs), str(site.work / day), lambda *_: None)
    site.backups = [site.work / day for day in named]
    log = site.work / changed / "orders" / layout.segment_log(0, 0)
    log.write_bytes(b"nrder9".join(log.read_bytes().rsplit(b"order9", 1)))  # the key
    for directory in (site.logs, *site.backups):
        remove_checksums(directory)
    report = site.run(f"inspect-db recover {site.evidence} -o new --allow-missing --json")
    site.take({"way_out": json.loads(report)["steps"]})
    assert site.read("orders", "billing") == make_names("order", 20, first_unread)


@pytest.mark.parametrize(("unsaved", "lost"), [(0, []), (5, ["destroyed"])])
def test_a_lost_log_comes_back_although_it_exceeded_a_limit(site, unsaved, lost):
    site.create("clicks", retention_bytes=1500)
    site.send("clicks", make_names("a", 10), roll=True)
    site.send("clicks", make_names("b", 12))
    site.back_up("monday")
    site.send("clicks", make_names("c", unsaved))
    for path in site.logs.glob("clicks/*_segment_*"):
        path.unlink()
    verdict = site.ask()
    measures = {it["measure"] for it in verdict["impact"] if it["topic"] == "clicks"}
    assert measures - {"recoverable"} == set(lost)
    site.take(verdict)
    assert site.read("clicks") == make_names("a", 10) + make_names("b", 12)


@pytest.mark.parametrize("has_only_a_cut", [False, True])
def test_an_application_repairs_its_ledger_from_the_file_alone(site, has_only_a_cut):
    with run_teller(site.logs) as teller:
        teller.transfer(range(6))
        teller.storage.compact_journal()  # so only the copies of the later transfers remain
        teller.transfer(range(6, 9))
    cut_unnoticed(site.logs, "debits", 2 * 3)
    with run_teller(site.logs) as teller:
        teller.transfer([9, 10])
    if not has_only_a_cut:
        zero_frames(site.logs, "credits", [2 * 1], spared=4)
    steps = json.loads(site.verdict())["way_out"]
    site.follow(steps)
    (file,) = set(re.findall(r"/\S+\.ndjson", site.recovered.screen))

    with run_teller(site.logs) as teller:
        for line in map(json.loads, Path(file).read_text().splitlines()):
            # The journal's copies complete a transfer. Without them, one half gives the other.
            repairs = {it["topic"]: it["value"] for it in line["lost_records"]}
            if not repairs and len(halves := line["surviving_records"]) == 1:
                number, _, amount = halves[0]["value"].partition("=")
                other = "debits" if halves[0]["topic"] == "credits" else "credits"
                repairs = {other: f"{number}={-int(amount)}"}
            if repairs:
                teller.commit("repair", **repairs)
        ledger = {
            topic: sorted(it.payload.decode() for it in consume_all(teller.storage, (topic, 0)))
            for topic in ("debits", "credits")
        }
    assert ledger == {
        "debits": sorted(f"{n}={-10 - n}" for n in range(11)),
        "credits": sorted(f"{n}={10 + n}" for n in range(11)),
    }


def test_the_repair_of_the_manual_can_be_repeated_after_an_interruption(site):
    address = site.environment["CURSUS_BROKER"]
    site.create("debits")
    site.create("credits")
    site.run("systemctl start cursus")
    with Client(address) as client:
        for number, payer in enumerate(["ann", "bob"] * 4):
            with client.transaction("teller") as transaction:
                for topic, key in (("debits", payer), ("credits", "shop")):
                    transaction.put(topic, f"{number},{payer},shop,{10 + number}", key=key)
    site.run("systemctl stop cursus")
    with site.storage() as storage:
        storage.compact_journal()
    segment, frames = list_frames(site.logs, "debits")
    os.truncate(segment, frames[2 * 3][0] + 10)
    manual = (Path(__file__).resolve().parents[3] / "docs/salvage-reference.md").read_text()
    (program,) = re.findall(r"```py\n(.*?)```", manual, re.DOTALL)
    program = program.replace("localhost:9000", address)

    def repair(salvage, ending=""):
        exec(program.replace("new-salvage", str(site.work / salvage)) + ending, {})
        balances = Counter()
        for topic, sign in (("debits", -1), ("credits", 1)):
            with Client(address) as client, Consumer(client, topic, until="end") as records:
                for record in records:
                    balances[record.key.decode()] += sign * int(record.value.split(b",")[-1])
        return balances

    site.take(site.ask())
    (saved,) = site.work.glob("cursus-repairs/*/rebuild-1/new-salvage")
    assert repair(saved, ending="            break") == {"ann": -22, "bob": -24, "shop": 108}
    assert repair(saved) == {"ann": -52, "bob": -56, "shop": 108}

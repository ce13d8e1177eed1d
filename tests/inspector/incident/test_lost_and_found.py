"""The runbook's procedure for ``lost+found``, after a real ``e2fsck`` of an ext4 image."""

import json
import re
import shlex
import shutil
from functools import partial
from pathlib import Path

import pytest
from support.bank import Bank
from support.operator_site import make_names

from cursus import layout

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not shutil.which("/sbin/debugfs"), reason="run make test-deps"),
]
PAGE = (Path(__file__).resolve().parents[3] / "docs/rare-repairs.md").read_text()
SECTION = PAGE.partition("## Put back files from lost+found")[2].partition("\n## ")[0]
BLOCKS = re.findall(r"(?:\n    .*)+", SECTION)
FETCH, COPY, LIST_DIRECTORIES, MOVE, COMPARE, SALVAGE = BLOCKS[:6]
LIST, PUT_BACK, EXPORT, SHOW_ENDS, FIND_ENDS, INSTALL = BLOCKS[6:]
BLOCK = 4096


def zero_directories_and_check(site, *topics):
    """The log directory is the top of the file system."""
    site.run(f"/sbin/mke2fs -q -t ext4 -b {BLOCK} -d logs image 16M")
    for topic in topics:
        block = int(site.run(f"/sbin/debugfs -R 'blocks /{topic}' image"))
        with (site.work / "image").open("r+b") as image:
            image.seek(block * BLOCK)
            image.write(bytes(BLOCK))
    site.run("/sbin/e2fsck -fy image", (1,))
    site.run("rm -r logs && mkdir logs && /sbin/debugfs -R 'rdump / logs' image")


def follow(site, commands, allowed=(0,), **variables):
    variables = {"dir": site.logs, "mount_point": site.logs, "work": site.work} | variables
    assignments = "".join(f"{name}='{value}'\n" for name, value in variables.items())
    return site.run(f"set -e\n{assignments}{commands}", allowed)


@pytest.mark.parametrize("topics", [["orders"], ["orders", "prices"]])
def test_the_runbook_brings_back_the_lost_records_and_no_others(site, topics):
    """Each topic has a decoy: an expired segment, and one of an earlier life."""
    for topic in ("orders", "prices"):
        site.create(topic)
    site.send("orders", make_names("expired", 10), roll=True)
    site.send("orders", make_names("o", 20, 10), roll=True)
    site.send("orders", make_names("o", 25, 20))
    site.commit("billing", "orders", 18)
    site.send("prices", make_names("earlier", 6))
    first_segment = layout.segment_log(0, 0)
    earlier = (site.logs / "prices" / first_segment).read_bytes()
    site.truncate("prices")
    site.send("prices", make_names("p", 4))
    (site.logs / "prices" / f"{first_segment}.deleted").write_bytes(earlier)
    for path in site.logs.glob(f"orders/*_{0:020}.*"):  # a crash has interrupted retention
        path.rename(f"{path}.deleted")
    zero_directories_and_check(site, *topics)
    assert '"Look in lost+found"' in site.ask()["way_out"][1]["text"]

    follow(site, FETCH)
    assert 'partition 0 of topic "orders" has no active log' in follow(site, COPY, (5,))
    pattern = r'topic="(\w+)" partition=0 first=(\d+) last=(\d+) (.*)'
    listing = re.findall(pattern, follow(site, LIST))
    files = {(topic, int(first), int(last)): file for topic, first, last, file in listing}
    # The log started at 10. The files of the prices overlap, and that topic was truncated.
    usable = [("orders", 10, 19), ("orders", 20, 24)]
    others = {("orders", 0, 9): make_names("expired", 10)}
    if "prices" in topics:
        others |= {("prices", 0, 3): make_names("p", 4), ("prices", 0, 5): make_names("earlier", 6)}
    assert files.keys() == {*usable, *others}
    manifest = follow(site, re.search("`(inspect-db dump [^`]*)`", SECTION)[1])
    assert re.findall(r"name=(?:orders|prices) .*lifecycle_epoch=(\d)", manifest) == ["1", "2"]
    for key in usable:
        follow(site, PUT_BACK, file=files[key], topic="orders", partition=0, first=key[1])
    follow(site, PUT_BACK, (1,), file=files["orders", 0, 9], topic="orders", partition=0, first=10)
    for key, values in others.items():
        assert follow(site, f"exec 2>&1{EXPORT}", file=files[key]) == ""
        lines = Path(f"{files[key]}.jsonl").read_text().splitlines()
        assert [json.loads(line)["payload"] for line in lines] == values
    ends = sorted(map(int, re.findall(r":(\d+)\n", follow(site, FIND_ENDS))))
    assert ends == ([2, 4, 25] if "prices" in topics else [25])  # 2 is a lifecycle epoch

    if "prices" in topics:
        follow(site, INSTALL, (1,))
        report = site.run("inspect-db recover copy -o new --config cursus.json --json", (3,))
        copy, logs = (shlex.quote(str(path)) for path in (site.work / "copy", site.logs))
        report = report.replace(f"--log-dir {copy}", f"--log-dir {logs}")
        site.take({"way_out": json.loads(report)["steps"]})
    else:
        follow(site, INSTALL)
        assert site.verdict("--strict").startswith("STARTS CLEAN")
        site.run("systemctl start cursus")
    assert site.read("orders") == make_names("o", 25, 10)
    assert site.read("orders", "billing") == make_names("o", 25, 18)
    assert site.read("prices") == ([] if "prices" in topics else make_names("p", 4))


def lose_directories(site, *faults):
    """Damage a disk with ``logs`` and ``decoys``, and follow the runbook up to its list.

    Return a function that runs further commands, and the listed names with their paths.
    """
    site.run("mkdir disk && mv logs decoys disk && /sbin/mke2fs -q -t ext4 -d disk image 64M")
    for fault in faults:
        site.run(f"/sbin/debugfs -w -R '{fault}' image")
    site.run("/sbin/e2fsck -fy image", (1,))
    site.run("mkdir after 'my work' && /sbin/debugfs -R 'rdump / after' image")
    site.run("mv after/logs . || mkdir logs")
    run = partial(follow, site, mount_point="after", work=site.work / "my work", backup="backup")
    run(FETCH)
    run(COPY, (0, 1, 5))
    return run, re.findall(r'name="(.*)" (.*)', run(LIST_DIRECTORIES))


def is_accepted(run):
    output = run(f"{COMPARE} --config cursus.json && echo 0 || echo $?")
    return output.split()[-1] in "03" and "inspect-db salvage" not in output


def tear_tail(directory):
    with max(directory.glob("*.log")).open("ab") as segment:
        segment.write(b"\0\0\0\x3fabc")


@pytest.mark.parametrize(
    ("faults", "count"),
    [
        (["unlink /logs/balances", "unlink /logs/transfers", "unlink /decoys/backup/balances"], 2),
        (["unlink /logs", "unlink /decoys/backup"], 1),
        (["clri /logs", "unlink /decoys/backup/transfers"], 5),
    ],
    ids=["topics", "entry of the log directory", "inode of the log directory"],
)
def test_whole_directories_come_back_but_not_those_of_the_last_backup(site, faults, count):
    bank = Bank(site)
    bank.pass_day()
    site.run("cursus backup --log-dir logs -o backup && mkdir decoys && cp -a backup decoys")
    ledger = bank.pass_day()
    tear_tail(site.logs / "transfers")  # fsck usually follows a crash
    run, listing = lose_directories(site, *faults)
    assert "Look in lost+found" in site.verdict("--fill-from backup --json")
    assert len(listing) == len(dict(listing)) == count
    for name, found in listing:
        run(MOVE, name=name, found=found)
    run('[ -e "$work/copy/first" ] || cp -a backup/first "$work/copy"')  # nobody has written to it
    assert is_accepted(run)
    assert re.search(rf"balances\W+0\W+{2 * len(ledger.transfers)}\b", run(SHOW_ENDS))
    run(INSTALL)
    site.run("systemctl start cursus")
    bank.check(ledger)


@pytest.mark.parametrize("is_earlier_life", [True, False])
def test_an_outdated_directory_is_only_exported(site, is_earlier_life):
    site.create("prices", cleanup_policy="compact")
    site.send("prices", outdated := make_names("old", 9))
    site.run("mkdir decoys && cp -a logs/prices decoys")
    tear_tail(site.work / "decoys/prices")  # the exit code for a crash must not hide the loss
    if is_earlier_life:
        with site.storage() as storage:
            storage.delete_topic("prices")
        site.create("prices", cleanup_policy="compact")
    site.send("prices", make_names("new", 4))
    site.run("cursus backup --log-dir logs -o backup")
    run, [(name, found)] = lose_directories(site, "clri /logs/prices", "unlink /decoys/prices")
    run(MOVE, name=name, found=found)
    assert not is_accepted(run)
    run(SALVAGE, (0, 3))
    lines = run('cat "$work"/export/prices-*.jsonl').splitlines()
    assert [json.loads(line)["value"] for line in lines] == outdated

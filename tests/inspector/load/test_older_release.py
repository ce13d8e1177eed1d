"""The verdict and the groups of storage that older releases wrote, against their ground truth."""

import re
import shutil
import subprocess

import pytest
from support import older_storage
from support.browse_help import Site
from support.warm_commands import warm_commands

import inspect_db
from cursus.broker.blocking import BlockingRuntime
from cursus.formats.record import Record
from inspect_db import fixtures
from inspect_db.check.judgement import judge
from inspect_db.incident import verdict

BUILT = {
    "v010": "0.1.0 of December 2025",
    "jan08": "January 2026",
    "mar": "January to April 2026",
    "apr": "April or May 2026",
    "jul04": "May to July 2026",
    "jul16": "July or August 2026",
    "aug04": "July or August 2026",
    "aug18": "of August 2026",
}
GUIDE = "docs/clean-bootstrap.md"
OLDER = "An older release of Cursus wrote this directory"


def page(source):
    return "\n".join(verdict.format_page(judge(str(source))))


@pytest.mark.slow
@pytest.mark.parametrize("name", older_storage.NAMES)
def test_the_verdict_and_the_lag_are_those_of_the_ground_truth(name, tmp_path):
    logs, truth = older_storage.unpack_log_dir(name, tmp_path), older_storage.read_truth(name)
    build = name.split("-up-to-")[1] if "-up-to-" in name else name.split("-")[0]
    inspect_db.build(logs, tmp_path / "a.db")
    text = page(logs)
    assert re.match(rf"{OLDER}: .*{BUILT[build]}.*\. This is not damage\.\n", text)
    assert text.count("What to do") == text.count("Nothing converts") == text.count(GUIDE) == 1
    assert not re.search("At risk|later release|whole directory again|Also found", text)
    assert ("the keys of records" in text) == name.startswith(("jan08", "mar", "apr"))
    assert ("the settings of topics" in text) == (not build.startswith("aug"))
    assert text.splitlines()[0] in page(tmp_path / "a.db")
    document = verdict.verdict_json(judge(str(logs)))
    assert (document["verdict"], document["release"]) == ("refuses", "older")

    with inspect_db.open(tmp_path / "a.db") as database:
        answer = database.query("unread")
    rows = [dict(zip(answer.columns, row, strict=True)) for row in answer.rows]
    rows = {(row["group_name"], f"{row['topic']}/{row['partition']}"): row for row in rows}
    for group, commits in truth["commits"].items():
        for partition, offset in commits.items():
            row = rows[group, partition]
            served = truth["served_before_stop"][partition][-1]["offset"] + 1
            if partition == "audit/0":  # before a kill, it got more records than were read back
                served = len(truth["written"]["audit"])
            assert (row["committed_offset"], row["place"]) == (offset, "in_log")
            assert (row["unread"], row["log_end"]) == (served - offset, served)
            assert row["historical"] == (build != "aug18")


def test_the_pages_name_the_release_and_the_historical_lag(tmp_path):
    inspect_db.build(older_storage.unpack_log_dir("jul04-clean", tmp_path), tmp_path / "old.db")
    site = Site({"old": tmp_path / "old.db"})
    assert re.search(f"{OLDER}.*{GUIDE}", site.page("/-/cursus/old"))
    # The words "clean bootstrap" do not make this advice outdated.
    advice = judge(str(tmp_path / "old.db")).first_cause.action
    assert re.fullmatch(f"Nothing converts.*clean bootstrap.*{GUIDE}.", advice)
    assert "Nothing converts" in site.page("/-/cursus/old/findings")
    assert re.search(r"Historical lag.*billing.*>118<", site.page("/-/cursus/old/groups"), re.S)
    assert "20, with 45 records unread" in site.page("/-/cursus/old/group/billing")


@pytest.mark.parametrize("name", ["v010-clean", "jul04-clean", "aug18-clean"])
def test_damage_in_older_storage_is_named_beside_its_age(name, tmp_path):
    logs = older_storage.unpack_log_dir(name, tmp_path)
    with next(logs.glob("orders/partition_1_*.log")).open("r+b") as log:
        log.seek(512)
        log.write(bytes(512))
    text = page(logs)
    assert re.match(rf"{OLDER}.*, but some of its files are also damaged", text)
    assert "orders/partition_1_" in text.partition("Also found")[2]
    assert GUIDE in text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "lost"),
    [("v010-clean", "orders"), ("mar-clean", "orders/partition_2_*"), ("aug04-clean", "metrics")],
)
def test_a_lost_log_is_damage_if_commits_or_the_manifest_name_it(name, lost, tmp_path):
    logs = older_storage.unpack_log_dir(name, tmp_path)
    subprocess.run(["rm", "-r", *logs.glob(lost)], check=True)
    assert "also damaged or lost" in page(logs).splitlines()[0]
    words = [warm_commands() / "inspect-db", "salvage", logs, "-o", tmp_path / "saved"]
    said = subprocess.run(words, capture_output=True, text=True, check=False)
    assert said.returncode == 3
    assert "no data loss detected" not in said.stderr


def test_a_lost_manifest_is_damage_if_the_release_wrote_one(tmp_path):
    logs = older_storage.unpack_log_dir("aug18-clean", tmp_path)
    (logs / "__topic_metadata.json").unlink()
    assert "also damaged" in page(logs).splitlines()[0]


@pytest.mark.slow
def test_a_redacted_case_of_the_first_release_is_still_intact(tmp_path):
    logs = older_storage.unpack_log_dir("v010-up-to-jul04", tmp_path)
    words = ["fixture", "new", logs, "old", "--into", tmp_path, "--redact"]
    subprocess.run([warm_commands() / "inspect-db", *words], check=True, capture_output=True)
    redacted = fixtures.materialise(fixtures.load(tmp_path / "old"), tmp_path / "again")
    assert page(redacted).splitlines()[0].endswith("This is not damage.")
    for folder, private in ((logs, True), (redacted, False)):
        assert any(b'"order"' in it.read_bytes() for it in folder.glob("orders/*.log")) == private


def flip(version):
    def change(logs, _):
        path = logs / "__topic_metadata.json"
        path.write_text(path.read_text().replace('"version": 3', f'"version": {version}'))

    return change


def lose_manifest(logs, _):
    (logs / "__topic_metadata.json").unlink()


def add_old_topic(logs, old):
    shutil.copytree(old / "orders", logs / "orders")


def add_old_topic_without_manifest(logs, old):
    add_old_topic(logs, old)
    lose_manifest(logs, old)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("records", "accident"),
    [
        *((n, it) for n in (0, 1) for it in (flip(1), flip(2), lose_manifest, add_old_topic)),
        (1, add_old_topic_without_manifest),
    ],
)
def test_damaged_current_storage_is_not_older(records, accident, tmp_path):
    logs = tmp_path / "current"
    with BlockingRuntime.start(str(logs)) as runtime:
        runtime.storage.create_topic("bills", {"partitions": 1})
        for _ in range(records):
            runtime.storage.publish("bills", 0, [Record(payload=b"one")])
    accident(logs, older_storage.unpack_log_dir("v010-up-to-jul04", tmp_path))
    document = verdict.verdict_json(judge(str(logs)))
    assert (document["verdict"], document["release"]) == ("refuses", "current")
    assert OLDER not in page(logs)

"""``cursus-storage``, byte for byte: golden vectors, captures, and what a user can do wrong."""

import errno
import fcntl
import json
import os
import re
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from support.archives import unpack_tar

from cursus import layout
from cursus.catalogue import FINDINGS
from cursus.catalogue.findings import FormatError
from cursus.cli import storage as cli
from cursus.evidence import directory as walk
from cursus.evidence import inventory as inv
from cursus.evidence.directory import LogDirectory, LogDirectoryError
from cursus.evidence.inventory_json import orphan_document
from cursus.formats.consumer_offsets import records as cm
from cursus.formats.consumer_offsets.keys import REGISTRATION, OffsetItem
from cursus.formats.record import Record, encode_frame
from cursus.storage.metadata import orphan_archive as oa

ROOT = Path(__file__).resolve().parents[2]
GOLDEN = ROOT / "fixtures" / "golden" / "manifest"
VECTORS: dict[str, Any] = json.loads((GOLDEN / "vectors.json").read_text("utf-8"))
MTIME = VECTORS["segment_mtime_ns"]
COMMANDS = ("manifest inspect", "consumer-metadata inspect", "orphan inspect")
CAPTURES = sorted(path.parent.name for path in ROOT.glob("fixtures/*/inventory.json"))

Run = Callable[..., tuple[int, str, str]]


@pytest.fixture
def run(capfdbinary: pytest.CaptureFixture[bytes]) -> Run:
    """Run ``cursus-storage`` here: exit status, stdout, stderr."""

    def call(*words: str) -> tuple[int, str, str]:
        capfdbinary.readouterr()
        status = cli.main(list(words))
        out, err = capfdbinary.readouterr()
        return status, out.decode(), err.decode()

    return call


def is_one_error_line(text: str) -> bool:
    return text.startswith("error: ") and text.endswith("\n") and text.count("\n") == 1


def build_tree(tree: list[dict[str, str]], root: Path) -> Path:
    root.mkdir(parents=True, exist_ok=True)
    for item in tree:
        path = root / item["path"]
        path.parent.mkdir(parents=True, exist_ok=True)
        if item["type"] == "dir":
            path.mkdir(exist_ok=True)
        elif item["type"] == "symlink":
            path.symlink_to(item["target"])
        else:
            data = (
                (GOLDEN / "blobs" / item["blob"]).read_bytes()
                if "blob" in item
                else item["text"].encode()
            )
            path.write_bytes(data)
            os.utime(path, ns=(MTIME, MTIME))
    return root


def unpack(folder: Path, target: Path) -> Path:
    """The log directory of a capture."""
    unpack_tar(folder / "log_dir.tar.xz", target)
    return target / "log_dir"


def for_each_vector(section: str) -> Any:
    return pytest.mark.parametrize("vector", VECTORS[section], ids=lambda v: str(v["name"]))


def catch_error_code(call: Callable[[], object]) -> str:
    with pytest.raises(
        (inv.InventoryError, LogDirectoryError, oa.ArchiveError, FormatError)
    ) as error:
        call()
    return str(error.value.code)


def make_report(command: str, log_dir: Path) -> object:
    with LogDirectory.at(str(log_dir)) as evidence:
        inventory = inv.take_inventory(evidence)
    return orphan_document(inventory) if command == "orphan inspect" else inventory


def strip_library_messages(text: str, vector: dict[str, Any]) -> str:
    """Without the tails that come from the reference's JSON library."""
    if "message_tail_not_portable" not in vector:
        return text
    return re.sub(r'(at record offset [12]:)(?:[^"\\]|\\.)*"', r'\1"', text)


@pytest.mark.parametrize("command", COMMANDS)
@for_each_vector("log_directories")
def test_inspection(vector: dict[str, Any], command: str, run: Run, tmp_path: Path) -> None:
    expected = vector["commands"][command]
    log_dir = build_tree(vector["tree"], tmp_path / "logs")
    status, out, err = run(*command.split(), "--log-dir", str(log_dir))
    assert status == expected["exit"]
    assert strip_library_messages(out, vector) == strip_library_messages(
        expected["stdout"] or "", vector
    )
    if status:
        assert is_one_error_line(err)
        assert catch_error_code(lambda: make_report(command, log_dir)) == expected["code"]
    else:
        assert err == ""


@for_each_vector("log_directory_path_cases")
def test_log_directory_that_is_none(vector: dict[str, Any], run: Run, tmp_path: Path) -> None:
    (tmp_path / "healthy").mkdir()
    (tmp_path / "file").write_bytes(b"")
    (tmp_path / "symlink_to_directory").symlink_to("healthy")
    name = vector["name"].replace("symlink_with_trailing_slash", "symlink_to_directory/")
    for command in COMMANDS:
        path = f"{tmp_path}/{name}"
        status, out, err = run(*command.split(), "--log-dir", path)
        assert (status, out) == (vector["exit"], "")
        assert is_one_error_line(err)
        assert catch_error_code(lambda path=path: LogDirectory.at(path)) == vector["code"]  # type: ignore[misc]


@pytest.mark.parametrize("words", [["--help"], [], ["backup"]])
def test_a_terminal_learns_of_the_commands_that_the_usage_lacks(
    words: list[str], run: Run, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("sys.stderr.isatty", lambda: True)
    _, out, err = run(*words)
    assert out == (VECTORS["cli_usage"] if words == ["--help"] else "")
    assert all(" ".join(name) in out + err for name in cli.COMMANDS)


@for_each_vector("cli")
def test_command_line(vector: dict[str, Any], run: Run) -> None:
    status, out, err = run(*vector["args"])
    assert status == vector["exit"]
    if "usage_on" in vector:
        usage = VECTORS["cli_usage"]
        assert (out, err) == ((usage, "") if vector["usage_on"] == "stdout" else ("", usage))
    else:
        assert (out == "") == vector["stdout_empty"]
        assert (err == "") == vector["stderr_empty"]
        if status:
            assert is_one_error_line(err)


@pytest.mark.slow
@pytest.mark.parametrize("name", CAPTURES)
def test_captures(name: str, run: Run, tmp_path: Path) -> None:
    """What the reference printed for real storage (modes and times are not preserved)."""
    folder = ROOT / "fixtures" / name
    log_dir = unpack(folder, tmp_path)
    for command, reference_file in (("manifest", "inventory.json"), ("orphan", "orphans.json")):
        status, out, err = run(command, "inspect", "--log-dir", str(log_dir))
        out = re.sub('"modified_unix_nano": [0-9]+', '"modified_unix_nano": 0', out)
        assert (status, err) == (0, "")
        assert out == (folder / reference_file).read_text("utf-8")


def test_there_are_captures() -> None:
    assert len(CAPTURES) >= 9


@pytest.mark.slow
def test_older_storage_gives_no_inventory(run: Run, tmp_path: Path) -> None:
    folder = ROOT / "fixtures" / "legacy-august"
    expected = json.loads((folder / "expected.json").read_text("utf-8"))["reference_inspector"]
    log_dir = unpack(folder, tmp_path)
    for command, reference in expected.items():
        status, out, err = run(*command.split(), "--log-dir", str(log_dir))
        assert (status, out, err) == (reference["exit"], "", reference["stderr"] + "\n")


# -- flags ----------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("words", "expected"),
    [
        (["-log-dir", "x"], {"log-dir": "x"}),
        (["--log-dir=x=y"], {"log-dir": "x=y"}),
        (["--log-dir", "-x"], {"log-dir": "-x"}),
        (["--log-dir", "a", "-log-dir=a"], {"log-dir": "a"}),
        (["--log-dir", "a", "--"], {"log-dir": "a"}),
    ],
)
def test_flags(words: list[str], expected: dict[str, str]) -> None:
    assert cli.parse_flags(words, {"log-dir": ""}, {}).values == expected


@pytest.mark.parametrize(
    "words",
    [[], ["---log-dir=x"], ["--=x"], ["-"], ["--log-dir", "x", "-"], ["--log-dir", "x", "--", "y"]],
)
def test_bad_flags(words: list[str]) -> None:
    with pytest.raises(cli.UsageError):
        cli.parse_flags(words, {"log-dir": ""}, {})


@pytest.mark.parametrize(
    ("word", "on"),
    [
        ("--dry-run", True),
        ("-dry-run=T", True),
        ("--dry-run=1", True),
        ("--dry-run=false", False),
        ("--dry-run=F", False),
    ],
)
def test_switches(word: str, on: bool) -> None:
    arguments = cli.parse_flags([word, "--log-dir", "x"], {"log-dir": ""}, {"dry-run": ""})
    assert ("dry-run" in arguments.switches) == on


# -- texts ----------------------------------------------------------------------------


def test_every_text_belongs_to_a_code_of_the_catalogue() -> None:
    assert set(inv.PROBLEM_TEXTS) <= set(FINDINGS)


# -- more than the vectors show -------------------------------------------------------


def build_healthy_log_dir(tmp_path: Path) -> Path:
    (vector,) = [item for item in VECTORS["log_directories"] if item["name"] == "healthy"]
    return build_tree(vector["tree"], tmp_path / "logs")


def list_problems(run: Run, log_dir: Path) -> list[tuple[str, str]]:
    status, out, _ = run("manifest", "inspect", "--log-dir", str(log_dir))
    assert status == 0
    return [(item["path"], item["message"]) for item in json.loads(out).get("problems", [])]


def test_a_complete_record_above_the_older_limit_is_a_record(run: Run, tmp_path: Path) -> None:
    """docs/spec/README.md, decision 2: 64 MiB; an unfinished one keeps the reference's text
    (vectors)."""
    log_dir = tmp_path / "logs"
    (log_dir / "t").mkdir(parents=True)
    frame = encode_frame(Record(topic=b"t", payload=bytes(17 << 20)))
    (log_dir / "t" / layout.segment_log(0, 0)).write_bytes(frame)
    assert list_problems(run, log_dir) == []


def test_every_wrong_record_is_a_problem_of_its_own(run: Run, tmp_path: Path) -> None:
    log_dir = tmp_path / "logs"
    (log_dir / "t").mkdir(parents=True)
    frames = b"".join(encode_frame(Record(topic=b"u", offset=n)) for n in range(5000))
    (log_dir / "t" / layout.segment_log(0, 0)).write_bytes(frames)
    reported = list_problems(run, log_dir)
    assert len(reported) == 5000
    assert {text for _, text in reported} == {"record topic or partition does not match its path"}


def test_glob_characters_and_hostile_names(run: Run, tmp_path: Path) -> None:
    log_dir = build_healthy_log_dir(tmp_path).rename(tmp_path / "logs [a]*?")
    raw = b"partition_\xff\x1b[31m\n.log"
    with open(os.fsencode(log_dir / "orders") + b"/" + raw, "wb"):
        pass
    ((path, text),) = list_problems(run, log_dir)
    assert path == "orders/partition_\N{REPLACEMENT CHARACTER}\x1b[31m\n.log"
    assert text == "non-canonical partition log name"
    _, out, _ = run("manifest", "inspect", "--log-dir", str(log_dir))
    assert "\x1b" not in out
    assert "\\u001b" in out


def test_an_error_is_one_line_whatever_the_name(run: Run) -> None:
    status, out, err = run("manifest", "inspect", "--log-dir", "/no/\x1b[31m\nwhere\udcff")
    assert (status, out) == (1, "")
    assert is_one_error_line(err)
    assert "\x1b" not in err
    assert "\\x1b[31m\\nwhere\\xff" in err


def test_marker_of_a_deleted_segment_and_of_another_spelling(run: Run, tmp_path: Path) -> None:
    log_dir = tmp_path / "logs"
    (log_dir / "t").mkdir(parents=True)
    frames = b"".join(encode_frame(Record(topic=b"t", offset=n)) for n in (2, 5))
    deleted = log_dir / "t" / layout.deleted_file_name(layout.segment_log(0, 0))
    deleted.write_bytes(frames)
    assert len(list_problems(run, log_dir)) == 2
    (log_dir / "t" / f"{deleted.name}.compacted-{len(frames)}").write_bytes(b"wrong")
    assert ("current compaction marker has invalid content") in {
        text for _, text in list_problems(run, log_dir)
    }
    (log_dir / "t" / f"{deleted.name}.compacted-{len(frames)}").write_bytes(
        b"cursus-compaction-v1\n"
    )
    assert list_problems(run, log_dir) == []
    misspelt = f"{deleted.name}.compacted-0{len(frames)}"
    (log_dir / "t" / misspelt).write_bytes(b"cursus-compaction-v1\n")
    expected_problem = ("t/" + misspelt, "current compaction marker has invalid content")
    assert expected_problem in list_problems(run, log_dir)


@pytest.mark.parametrize(
    ("text", "hwm", "messages"),
    [
        (b"\xc2\xa0 007 \r\n", 7, ["HWM is ahead of log end"]),
        (b"2", 2, []),
        (b"18446744073709551615", 2**64 - 1, ["HWM is ahead of log end"]),
        (b"18446744073709551616", None, ["invalid HWM checkpoint"]),
        (b"+1", None, ["invalid HWM checkpoint"]),
        (b"-0", None, ["invalid HWM checkpoint"]),
        (b"1_0", None, ["invalid HWM checkpoint"]),
        ("\N{ARABIC-INDIC DIGIT THREE}".encode(), None, ["invalid HWM checkpoint"]),
        (b"", None, ["invalid HWM checkpoint"]),
        (b"\xff", None, ["invalid HWM checkpoint"]),
        (b"0" * 5000, None, ["invalid HWM checkpoint"]),
    ],
)
def test_hwm(text: bytes, hwm: int | None, messages: list[str], run: Run, tmp_path: Path) -> None:
    log_dir = tmp_path / "logs"
    (log_dir / "t").mkdir(parents=True)
    frames = b"".join(encode_frame(Record(topic=b"t", offset=n)) for n in range(2))
    (log_dir / "t" / layout.segment_log(0, 0)).write_bytes(frames)
    (log_dir / "t" / layout.hwm_file_name(0)).write_bytes(text)
    _, out, _ = run("manifest", "inspect", "--log-dir", str(log_dir))
    report = json.loads(out)
    assert report["topics"][0]["partitions"][0]["hwm"] == hwm
    assert [item["message"] for item in report.get("problems", [])] == messages


@pytest.mark.parametrize("what", ["directory", "link", "pipe"])
def test_a_checkpoint_that_is_no_file_ends_the_command(what: str, run: Run, tmp_path: Path) -> None:
    log_dir = build_healthy_log_dir(tmp_path)
    path = log_dir / "orders" / layout.hwm_file_name(0)
    path.unlink()
    if what == "directory":
        path.mkdir()
    elif what == "link":
        path.symlink_to("partition_1.hwm")
    else:
        os.mkfifo(path)
    status, out, err = run("manifest", "inspect", "--log-dir", str(log_dir))
    assert (status, out) == (1, "")
    assert is_one_error_line(err)
    assert catch_error_code(lambda: make_report("manifest inspect", log_dir)) == "hwm_unreadable"


def test_no_permission_is_one_line(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    log_dir = build_healthy_log_dir(tmp_path)
    real = os.open

    def refusing(path: str, *args: int, **more: int) -> int:
        if str(path) == layout.segment_log(0, 2):
            raise PermissionError(errno.EACCES, "Permission denied")
        return real(path, *args, **more)

    monkeypatch.setattr(os, "open", refusing)
    status, out, err = run("manifest", "inspect", "--log-dir", str(log_dir))
    assert (status, out) == (1, "")
    assert is_one_error_line(err)
    assert "Permission denied" in err
    assert layout.segment_log(0, 2) in err


def test_a_topic_directory_that_cannot_be_listed_ends_the_command(
    run: Run, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    log_dir = build_healthy_log_dir(tmp_path)
    inode = os.stat(log_dir / "orders").st_ino
    real = os.listdir

    def failing(target: int) -> list[str]:
        if os.fstat(target).st_ino == inode:
            raise PermissionError(errno.EACCES, "Permission denied")
        return real(target)

    monkeypatch.setattr(os, "listdir", failing)
    status, out, err = run("manifest", "inspect", "--log-dir", str(log_dir))
    assert (status, out) == (1, "")
    assert is_one_error_line(err)


def test_initial_offsets_are_shown(run: Run, tmp_path: Path) -> None:
    log_dir = tmp_path / "logs"
    directory = log_dir / layout.INTERNAL_TOPIC
    directory.mkdir(parents=True)
    record = cm.ConsumerRecord(
        type=REGISTRATION,
        group="g<1>",
        epoch=2,
        topic="t*",
        partition_count=2,
        initial_offsets=(
            cm.TopicSnapshot("t2", 4, (OffsetItem(1, 9), OffsetItem(0, 0))),
            cm.TopicSnapshot("t1", 1),
        ),
    )
    frame = encode_frame(
        Record(topic=layout.INTERNAL_TOPIC.encode(), partition=1, payload=cm.encode(record))
    )
    (directory / layout.segment_log(1, 0)).write_bytes(frame)
    _, out, _ = run("consumer-metadata", "inspect", "--log-dir", str(log_dir))
    assert '"group": "g\\u003c1\\u003e"' in out
    (shown,) = json.loads(out)["records"]
    assert shown["initial_offsets"] == [
        {"topic": "t1", "revision": 1, "offsets": None},
        {
            "topic": "t2",
            "revision": 4,
            "offsets": [{"partition": 0, "offset": 0}, {"partition": 1, "offset": 9}],
        },
    ]


def test_inspection_touches_nothing(run: Run, tmp_path: Path) -> None:
    log_dir = build_healthy_log_dir(tmp_path)

    def stat_all_files() -> list[tuple[str, int, int, int, int]]:
        return [
            (str(path), (s := path.lstat()).st_mtime_ns, s.st_atime_ns, s.st_ctime_ns, s.st_size)
            for path in sorted([log_dir, *log_dir.rglob("*")])
        ]

    before = stat_all_files()
    for command in COMMANDS:
        run(*command.split(), "--log-dir", str(log_dir))
    run("backup", "validate", "--log-dir", str(log_dir))
    assert stat_all_files() == before


# -- backup validate --------------------------------------------------------------------


def test_a_complete_backup_is_ready(run: Run, tmp_path: Path) -> None:
    folder = ROOT / "fixtures" / "small-healthy"
    log_dir = unpack(folder, tmp_path)
    expected = json.loads((folder / "expected.json").read_text("utf-8"))
    status, out, err = run("backup", "validate", "--log-dir", str(log_dir))
    assert (status, err) == (0, "")
    report = json.loads(out)
    assert list(report) == ["ready", "inventory", "transaction_journal"]
    assert report["ready"] is True
    assert report["transaction_journal"]["present"] is True
    assert report["transaction_journal"]["latest_transactions"] == len(expected["transactions"])


def remove_manifest(log_dir: Path) -> None:
    (log_dir / layout.MANIFEST).unlink()


def tear_journal(log_dir: Path) -> None:
    with open(log_dir / layout.JOURNAL, "ab") as file:
        file.write(b"\0\0")


def remove_topic_directory(log_dir: Path) -> None:
    (log_dir / "orders").rename(log_dir.parent / "away")


def add_undeclared_topic(log_dir: Path) -> None:
    (log_dir / "extra").mkdir()
    (log_dir / "extra" / layout.segment_log(0, 0)).write_bytes(b"")


def swap_topic_for_undeclared(log_dir: Path) -> None:
    remove_topic_directory(log_dir)
    add_undeclared_topic(log_dir)


def remove_partition(log_dir: Path) -> None:
    for path in (log_dir / "orders").glob("partition_0_*"):
        path.unlink()


def renumber_partition(log_dir: Path) -> None:
    remove_partition(log_dir)
    (log_dir / "orders" / layout.segment_log(77, 0)).write_bytes(b"")


def leave_only_deleted_segment(log_dir: Path) -> None:
    remove_partition(log_dir)
    (log_dir / "orders" / layout.deleted_file_name(layout.segment_log(0, 0))).write_bytes(b"")


def tear_last_segment(log_dir: Path) -> None:
    path = max((log_dir / "orders").glob("partition_0_segment_*.log"))
    with open(path, "ab") as file:
        file.write(b"\0")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("spoil", "code"),
    [
        (remove_manifest, "manifest_absent"),
        (tear_last_segment, "storage_has_problems"),
        (remove_topic_directory, "topic_count_mismatch"),
        (add_undeclared_topic, "topic_count_mismatch"),
        (swap_topic_for_undeclared, "declared_topic_storage_missing"),
        (remove_partition, "partition_count_mismatch"),
        (renumber_partition, "partition_ids_not_contiguous"),
        (leave_only_deleted_segment, "declared_topic_partition_missing"),
        (tear_journal, "journal_frame_truncated"),
    ],
)
def test_an_incomplete_backup_is_not(
    spoil: Callable[[Path], None], code: str, run: Run, tmp_path: Path
) -> None:
    folder = ROOT / "fixtures" / "small-healthy"
    log_dir = unpack(folder, tmp_path)
    spoil(log_dir)
    status, out, err = run("backup", "validate", "--log-dir", str(log_dir))
    assert status == 1
    assert json.loads(out)["ready"] is False
    assert is_one_error_line(err)
    with LogDirectory.at(str(log_dir)) as evidence:
        problem = cli.validate_whole_backup(evidence).problem
    assert problem is not None
    assert problem[0] == code


# -- the archive ------------------------------------------------------------------------

SETUP: dict[str, Callable[[Path], object]] = {
    "archive_resolves_inside_log_dir": lambda base: (
        (base / "logs" / "inside").mkdir(),
        (base / "alias").symlink_to(base / "logs" / "inside"),
    ),
    "archive_dir_is_symlink": lambda base: (
        (base / "real").mkdir(),
        (base / "archive").symlink_to(base / "real"),
    ),
    "archive_parent_is_symlink_outside": lambda base: (
        (base / "real").mkdir(),
        (base / "archive").symlink_to(base / "real"),
    ),
    "archive_dir_is_file": lambda base: (base / "archive").write_bytes(b""),
    "destination_exists": lambda base: (base / "archive" / "orphan").mkdir(parents=True),
    "destination_exists_dry_run": lambda base: (base / "archive" / "orphan").mkdir(parents=True),
    "destination_is_dangling_symlink": lambda base: (
        (base / "archive").mkdir(),
        (base / "archive" / "orphan").symlink_to("nowhere"),
    ),
}


def test_every_setup_of_the_vectors_is_made() -> None:
    assert set(SETUP) == {item["name"] for item in VECTORS["archive"] if item.get("setup")}


def catch_archive_error(base: Path, vector: dict[str, Any]) -> str:
    return catch_error_code(
        lambda: oa.archive_orphan(
            str(base / "logs"),
            vector["archive_dir"].replace("{base}", str(base)),
            vector["topic"],
            dry_run=vector["dry_run"],
            take_inventory=cli._take_inventory_at,
            result=oa.ArchiveResult(),
        )
    )


@for_each_vector("archive")
def test_archive(vector: dict[str, Any], run: Run, tmp_path: Path) -> None:
    base = tmp_path / "base"
    base.mkdir(mode=0o755)
    base.chmod(0o755)
    build_tree(vector["tree"], base / "logs").chmod(0o755)
    SETUP.get(vector["name"], lambda _: None)(base)
    archive_dir = vector["archive_dir"].replace("{base}", str(base))
    topic, source = vector["topic"], base / "logs" / vector["topic"]
    if vector["exit"]:
        assert catch_archive_error(base, vector) == vector["code"]
    status, out, err = run(
        *("orphan", "archive", "--log-dir", str(base / "logs")),
        *("--archive-dir", archive_dir, "--topic", topic),
        *(["--dry-run"] if vector["dry_run"] else []),
    )
    assert (status, out) == (vector["exit"], vector["stdout"].replace("{base}", str(base)))
    assert is_one_error_line(err) if status else err == ""
    if vector["source_remains"] is not None:
        assert source.exists() == vector["source_remains"]
    archived = Path(archive_dir) / topic
    if vector["archived"]:
        assert any(archived.iterdir())
    elif "destination" not in vector["name"]:
        assert not archived.exists() or archived.samefile(source)
    assert Path(archive_dir).is_dir() == vector["archive_dir_exists_after"]
    if "archive_dir_mode" in vector:
        assert oct(Path(archive_dir).stat().st_mode & 0o777) == vector["archive_dir_mode"]


@pytest.fixture
def base(tmp_path: Path) -> Path:
    (vector,) = [item for item in VECTORS["archive"] if item["name"] == "success"]
    build_tree(vector["tree"], tmp_path / "logs")
    return tmp_path


def run_archive(run: Run, base: Path, *more: str) -> tuple[int, dict[str, Any], str]:
    status, out, err = run(
        *("orphan", "archive", "--log-dir", str(base / "logs")),
        *("--archive-dir", str(base / "archive"), "--topic", "orphan", *more),
    )
    return status, json.loads(out), err


@pytest.mark.parametrize("more", [[], ["--dry-run"]])
def test_a_broker_that_holds_the_lock_is_refused(
    run: Run, base: Path, more: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    lock = base / "logs" / ".cursus.lock"
    lock.write_bytes(b"")
    monkeypatch.setattr(walk, "is_in_use", lambda log_dir: True)
    with open(lock) as held:
        fcntl.flock(held, fcntl.LOCK_EX)
        status, report, err = run_archive(run, base, *more)
    assert (status, report["changed"], report["source"]) == (1, False, "")
    assert is_one_error_line(err)
    assert (base / "logs" / "orphan").is_dir()
    assert not (base / "archive").exists()


def test_a_lock_that_nobody_holds_is_no_obstacle(run: Run, base: Path) -> None:
    (base / "logs" / ".cursus.lock").write_bytes(b"")
    assert run_archive(run, base)[0] == 0


def test_the_lock_file_is_never_created(run: Run, base: Path) -> None:
    assert run_archive(run, base)[0] == 0
    assert not (base / "logs" / ".cursus.lock").exists()


def test_a_writer_between_the_two_looks_is_noticed(
    run: Run, base: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls = []
    real = cli._take_inventory_at

    def take_and_touch(log_dir: str, **options: bool) -> inv.Inventory:
        if calls:
            path = base / "logs" / "orders" / layout.segment_log(0, 0)
            os.utime(path, ns=(MTIME, MTIME + 1))
        calls.append(log_dir)
        return real(log_dir, **options)

    monkeypatch.setattr(cli, "_take_inventory_at", take_and_touch)
    status, report, err = run_archive(run, base)
    assert (status, report["changed"]) == (1, False)
    assert report["destination"] == str(base / "archive" / "orphan")
    assert "changed while it was being examined" in err
    assert (base / "logs" / "orphan").is_dir()


def failing_rename(number: int) -> Callable[..., None]:
    def rename(*_: object) -> None:
        raise OSError(number, os.strerror(number))

    return rename


@pytest.mark.parametrize(
    ("number", "code"),
    [
        (errno.EXDEV, "archive_rename_failed"),
        (errno.EEXIST, "archive_rename_failed"),
        (errno.EACCES, "archive_rename_failed"),
        (errno.EINVAL, "exclusive_rename_unsupported"),
        (errno.ENOSYS, "exclusive_rename_unsupported"),
    ],
)
def test_a_rename_that_fails_moves_nothing(
    base: Path, number: int, code: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(oa, "rename_exclusively", failing_rename(number))
    vector = {"archive_dir": "{base}/archive", "topic": "orphan", "dry_run": False}
    assert catch_archive_error(base, vector) == code
    assert (base / "logs" / "orphan").is_dir()
    assert list((base / "archive").iterdir()) == []


def test_another_device_is_never_copied_to(run: Run, base: Path) -> None:
    other = Path("/dev/shm")
    if not os.access(other, os.W_OK) or other.stat().st_dev == base.stat().st_dev:
        pytest.skip("there is no second file system here")
    target = other / f"cursus-archive-{os.getpid()}"
    try:
        status, out, _ = run(
            *("orphan", "archive", "--log-dir", str(base / "logs")),
            *("--archive-dir", str(target), "--topic", "orphan"),
        )
        assert (status, json.loads(out)["changed"]) == (1, False)
        assert list(target.iterdir()) == []
        assert (base / "logs" / "orphan").is_dir()
    finally:
        target.rmdir()


def test_the_rename_refuses_to_replace(tmp_path: Path) -> None:
    """A plain rename would silently replace an empty directory."""
    for name in ("from", "to", "from/x", "to/x"):
        (tmp_path / name).mkdir()
    source, target = (os.open(tmp_path / name, os.O_RDONLY) for name in ("from", "to"))
    try:
        with pytest.raises(FileExistsError):
            oa.rename_exclusively(source, "x", target, "x")
        assert (tmp_path / "from" / "x").is_dir()
        oa.rename_exclusively(source, "x", target, "y")
        assert (tmp_path / "to" / "y").is_dir()
    finally:
        os.close(source)
        os.close(target)


def test_a_failed_sync_says_that_the_directory_was_moved(
    run: Run, base: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(fd: int) -> None:
        if not (base / "logs" / "orphan").exists():
            raise OSError(errno.EIO, "Input/output error")

    monkeypatch.setattr(os, "fsync", fail)
    status, report, err = run_archive(run, base)
    assert status == 1
    assert (report["changed"], report["committed"]) == (True, True)
    assert is_one_error_line(err)
    assert (base / "archive" / "orphan").is_dir()


def test_the_log_directory_is_synced_before_the_archive(
    run: Run, base: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    synced = []
    monkeypatch.setattr(os, "fsync", lambda fd: synced.append(os.fstat(fd).st_ino))
    assert run_archive(run, base)[0] == 0
    names = "logs", "archive", "logs/restores+history.jsonl", "logs"
    assert synced[-4:] == [(base / name).stat().st_ino for name in names]


def test_an_archive_below_a_file_or_a_dangling_link_is_refused(run: Run, base: Path) -> None:
    (base / "file").write_bytes(b"")
    (base / "dangling").symlink_to("nowhere")
    for path in ("file/archive", "dangling/archive"):
        status, out, err = run(
            *("orphan", "archive", "--log-dir", str(base / "logs")),
            *("--archive-dir", str(base / path), "--topic", "orphan"),
        )
        assert (status, json.loads(out)["changed"]) == (1, False)
        assert is_one_error_line(err)
    assert (base / "logs" / "orphan").is_dir()


def test_a_blank_archive_directory(run: Run, base: Path) -> None:
    vector = {"archive_dir": "  ", "topic": "orphan", "dry_run": False}
    assert catch_archive_error(base, vector) == "archive_dir_blank"


# -- as a process -----------------------------------------------------------------------


def command_line(*words: str) -> list[str]:
    return [sys.executable, "-m", "cursus.cli.storage", *words]


@pytest.mark.slow
def test_a_closed_pipe_is_one_line(base: Path) -> None:
    reading, writing = os.pipe()
    os.close(reading)
    try:
        result = subprocess.run(
            command_line("manifest", "inspect", "--log-dir", str(base / "logs")),
            stdout=writing,
            stderr=subprocess.PIPE,
            text=True,
            cwd=ROOT,
            check=False,
        )
    finally:
        os.close(writing)
    assert result.returncode == 1
    assert is_one_error_line(result.stderr)


@pytest.mark.slow
def test_an_interrupt_is_one_line(base: Path) -> None:
    """Interrupted while it examines a directory; nothing was moved, and it says so."""
    script = (
        "import os, signal, sys\n"
        "from cursus.cli import storage\n"
        "real = storage.take_inventory\n"
        "def look(evidence):\n"
        "    os.kill(os.getpid(), signal.SIGINT)\n"
        "    return real(evidence)\n"
        "storage.take_inventory = look\n"
        "sys.exit(storage.main())\n"
    )
    result = subprocess.run(
        [
            *(sys.executable, "-c", script, "orphan", "archive"),
            *("--log-dir", str(base / "logs"), "--archive-dir", str(base / "archive")),
            *("--topic", "orphan"),
        ],
        capture_output=True,
        text=True,
        cwd=ROOT,
        check=False,
        preexec_fn=lambda: signal.signal(signal.SIGINT, signal.default_int_handler),
    )
    assert result.returncode == 130
    assert result.stderr == "error: interrupted\n"
    assert json.loads(result.stdout)["changed"] is False
    assert (base / "logs" / "orphan").is_dir()

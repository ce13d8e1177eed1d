"""``cursus backup`` with real processes, files and accounts."""

import errno
import json
import os
import re
import shutil
import signal
import struct
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from server.running import wait_for
from support.broker_process import BrokerProcess
from support.unchecked_stores import remove_checksums
from support.warm_commands import warm_commands

from cursus import layout
from cursus.backup import copy_files, staging
from cursus.backup.copy_files import BackupError
from cursus.backup.sources import open_source
from cursus.backup.staging import back_up
from cursus.cli import storage
from cursus.client.sync import Client, Consumer, Producer
from cursus.evidence.confirm import open_and_check
from cursus.host.room import DiskSpace
from cursus.host.system import O_TMPFILE
from cursus.replay.verdict_text import summarize_findings
from cursus.server import backup_endpoint
from cursus.storage.disk.cut import CutLostError
from cursus.storage.disk.locks import StorageLockedError, lock_log_directory
from inspect_db.cli.program import run

LOG = f"rides/{layout.segment_log(0, 0)}"
INDEX = f"rides/{layout.segment_index(0, 0)}"
NOBODY = 65534
as_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs a second account")


def send(broker: BrokerProcess, topic: str, values: range) -> None:
    with Client(broker.address) as client, Producer(client) as producer:
        for value in values:
            producer.put(topic, f"{value:0200}", key=str(value))


def read(broker: BrokerProcess, topic: str) -> list[int]:
    with Client(broker.address) as client, Consumer(client, topic, until="end") as consumer:
        return sorted(int(record.value) for record in consumer)


def create(broker: BrokerProcess, topic: str, partitions: int, values: range) -> None:
    with Client(broker.address) as client:
        client.create_topic(topic, partitions)
    send(broker, topic, values)


def command(log_dir: Path, target: Path) -> subprocess.CompletedProcess[str]:
    words = [warm_commands() / "cursus", "backup", "--log-dir", log_dir, "-o", target]
    return subprocess.run(words, capture_output=True, text=True, check=False)


def validate(log_dir: Path, capsys: pytest.CaptureFixture[str]) -> str:
    """Return the error of ``backup validate``, which is empty if the copy is ready."""
    capsys.readouterr()
    status = storage.main(["backup", "validate", "--log-dir", str(log_dir)])
    out, err = capsys.readouterr()
    assert (status, json.loads(out)["ready"]) == ((1, False) if err else (0, True))
    return err


def names(directory: Path) -> set[str]:
    return {str(path.relative_to(directory)) for path in directory.rglob("*")}


@pytest.fixture(scope="module")
def broker(tmp_path_factory: pytest.TempPathFactory) -> Iterator[BrokerProcess]:
    """A broker whose path is too long for the address of a socket."""
    log_dir = tmp_path_factory.mktemp("broker") / ("long" * 50)
    # Each checksum of a backup reads the holes of its indexes too.
    with BrokerProcess(log_dir, log_index_size_bytes=1 << 20) as running:
        create(running, "rides", 1, range(100))
        wait_for((running.log_dir / "rides" / layout.hwm_file_name(0)).exists)
        yield running


@pytest.fixture
def copy(broker: BrokerProcess, tmp_path: Path) -> Path:
    return Path(back_up(str(broker.log_dir), str(tmp_path / "copy")).path)


@pytest.mark.slow
def test_a_backup_is_checked_served_and_backed_up_again(broker, tmp_path, capsys) -> None:
    first, second = tmp_path / "first", tmp_path / "second"
    done = command(broker.log_dir, first)
    assert (done.returncode, done.stderr) == (0, "")
    assert done.stdout.endswith(f"cursus-storage backup validate --log-dir {first}\n")
    assert os.listdir(tmp_path) == ["first"]
    subprocess.run(
        ["sha256sum", "--quiet", "--strict", "-c", layout.CHECKSUM_LIST], cwd=first, check=True
    )
    assert validate(first, capsys) == ""
    for path in (LOG, INDEX):
        old, new = (broker.log_dir / path).stat(), (first / path).stat()
        assert (new.st_size, new.st_mtime_ns, new.st_mode) == (
            old.st_size,
            old.st_mtime_ns,
            old.st_mode,
        )
    assert (first / INDEX).stat().st_blocks * 512 < (first / INDEX).stat().st_size // 10
    with open_and_check(str(first)) as (_, plan):
        assert (plan.verdict, [item.code for item in plan.findings]) == ("starts_clean", [])
    with BrokerProcess(first) as restored:
        send(restored, "rides", range(100, 110))
        assert read(restored, "rides") == list(range(110))
        back_up(str(first), str(second))
        restored.kill(signal.SIGTERM)
    assert validate(second, capsys) == ""
    with open_and_check(str(first)) as (_, plan):
        notes = [(item.code, item.severity) for item in plan.findings]
        assert (plan.verdict, notes) == ("starts_clean", [("backup_checksum_mismatch", "info")])
    (first / layout.CHECKSUM_LIST).unlink()  # the advice of this note
    with open_and_check(str(first)) as (_, plan):
        assert (plan.verdict, plan.findings) == ("starts_clean", ())


def change_a_payload(copy: Path) -> None:
    (copy / LOG).write_bytes((copy / LOG).read_bytes().replace(b"0" * 199, b"0" * 198 + b"1", 1))


def cut_the_list(copy: Path) -> None:
    os.truncate(copy / layout.CHECKSUM_LIST, 90)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("spoil", "said"),
    [
        (change_a_payload, f"{LOG}: the content differs"),
        (lambda copy: (copy / "rides" / layout.hwm_file_name(0)).unlink(), "it is missing"),
        (lambda copy: (copy / "rides" / layout.segment_log(0, 100)).touch(), "not in the checksum"),
        (lambda copy: (copy / layout.CHECKSUM_LIST).write_bytes(b""), "not in the checksum list"),
        (lambda copy: os.truncate(copy / layout.CHECKSUM_LIST, 1 << 40), "is damaged"),
        (cut_the_list, "line 1 of the checksum list is damaged"),
    ],
)
def test_a_changed_backup_fails_the_validation_but_starts(copy, spoil, said, capsys) -> None:
    remove_checksums(copy)
    spoil(copy)
    assert said in validate(copy, capsys)
    with open_and_check(str(copy)) as (_, plan):
        assert plan.verdict == "starts_clean"
        assert "info    backup_checksum_mismatch" in "".join(summarize_findings(plan))


@pytest.mark.slow
def test_a_changed_payload_in_a_backup_is_never_called_complete(copy, tmp_path, capsys) -> None:
    def inspector(*words) -> tuple[int, str]:
        return run(list(map(str, words))), "".join(capsys.readouterr())

    remove_checksums(copy)
    damaged = shutil.copytree(copy, tmp_path / "damaged")
    (damaged / layout.CHECKSUM_LIST).unlink()
    with (damaged / LOG).open("r+b") as file:
        file.write(bytes(600))
    assert inspector("salvage", damaged, "--fill-from", copy, "-o", tmp_path / "a")[0] == 0
    intact = shutil.copytree(copy, tmp_path / "intact")
    change_a_payload(copy)
    for number, sources in enumerate(([copy], [damaged, "--fill-from", copy])):
        status, said = inspector("salvage", *sources, "-o", tmp_path / str(number))
        assert (status, "differs from the checksum list" in said) == (3, True)
    assert "differs from the checksum list" in inspector("verdict", damaged, "--fill-from", copy)[1]
    both = ("--fill-from", copy, "--fill-from", intact)
    assert inspector("salvage", damaged, *both, "-o", tmp_path / "b")[0] == 0
    lines = (tmp_path / "b" / "rides-0.jsonl").read_text().splitlines()
    assert [int(json.loads(line)["value"]) for line in lines] == list(range(100))
    status, said = inspector("fleet", "export", copy, "-o", tmp_path / "exports")
    assert (status, "backup_checksum_mismatch" in said) == (4, True)
    _, said = inspector("fleet", "query", tmp_path / "exports", "--sql", "select 1 from records")
    assert "incomplete" in said
    with BrokerProcess(copy) as started:  # from now on, the list is only outdated
        started.kill(signal.SIGTERM)
    assert inspector("fleet", "verdict", copy)[0] == 0


def test_a_copy_without_a_list_is_ready_only_if_it_starts_without_a_loss(broker, copy, capsys):
    with Client(broker.address) as client:
        client.create_topic("pay", 1)
        client.truncate_topic("pay", client.topic("pay").revision)
        old = Path(back_up(str(broker.log_dir), f"{copy}-old").path)
        with client.transaction("teller") as transaction:
            transaction.put("pay", "10")
        new = Path(back_up(str(broker.log_dir), f"{copy}-new").path)
    for made in (old, new):
        for checksums in (made / layout.CHECKSUM_LIST, *made.glob("*/*.crc")):  # as upstream's
            checksums.unlink()
        assert validate(made, capsys) == ""
    shutil.rmtree(new / "pay")
    shutil.copytree(old / "pay", new / "pay")
    assert "data that was here before is missing" in validate(new, capsys)
    (old / "pay" / layout.LIFECYCLE_EPOCH).unlink()
    assert "a broker does not start" in validate(old, capsys)


def test_a_stopped_directory_is_locked_and_copied_with_odd_names(copy, tmp_path, capsys) -> None:
    (copy / "a\\b\nc\udcff").write_text("notes")
    (copy / "lost+found").mkdir()
    (copy / "lost+found" / "#12").touch()
    (copy / "a link").symlink_to("/nowhere")
    (copy / layout.CHECKSUM_LIST).unlink()
    refusals = []

    def start_a_broker(_done: int, _size: int) -> None:
        with pytest.raises(StorageLockedError) as refused:
            lock_log_directory(str(copy))
        refusals.append(refused)

    again = tmp_path / "again"
    made = back_up(str(copy), str(again), start_a_broker)
    assert refusals
    assert (made.running, made.left_out) == (False, ("a link",))
    assert names(copy) - names(again) == {"a link", "lost+found", "lost+found/#12", ".cursus.lock"}
    subprocess.run(["sha256sum", "--quiet", "-c", layout.CHECKSUM_LIST], cwd=again, check=True)
    assert validate(again, capsys) == ""


def test_a_backup_equals_its_source(copy, tmp_path) -> None:
    (copy / layout.CHECKSUM_LIST).write_text("outdated")
    again = back_up(str(copy), str(tmp_path / "again")).path
    words = [warm_commands() / "inspect-db", "diff", str(copy), again]
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout


def test_a_folder_that_becomes_a_link_is_not_followed(copy, tmp_path) -> None:
    with open_source(str(copy)) as source:
        (copy / "rides").rename(tmp_path / "elsewhere")
        (copy / "rides").symlink_to(tmp_path / "elsewhere")
        with pytest.raises(OSError, match="rides/partition_0"):  # noqa: PT012
            while (taken := source.take([])) is not None:
                taken.file.close()


def test_a_holder_without_a_cut_is_refused(copy, tmp_path) -> None:
    with (
        lock_log_directory(str(copy)),
        pytest.raises(BackupError, match="does not accept backup requests"),
    ):
        back_up(str(copy), str(tmp_path / "again"))
    assert os.listdir(tmp_path) == ["copy"]


@pytest.mark.parametrize(
    ("source", "target", "said"),
    [
        ("copy", "empty", "never overwrites"),
        ("copy", "dangling/", "never overwrites"),
        ("copy", "copy/rides/new", "inside the log directory"),
        ("copy", "missing/new", "create it first"),
        ("copy/rides", "new", "the directory of one topic"),
        ("empty", "new", "nothing to back up"),
        ("missing", "new", "No such file"),
    ],
)
def test_a_mistake_changes_nothing(copy, tmp_path, source, target, said) -> None:
    (tmp_path / "empty").mkdir()
    (tmp_path / "dangling").symlink_to("nowhere")
    before = names(tmp_path)
    with pytest.raises(BackupError, match=said):
        back_up(f"{tmp_path}/{source}", f"{tmp_path}/{target}")
    assert names(tmp_path) == before


@pytest.mark.parametrize("exclusive", [True, False])
def test_a_name_that_appears_meanwhile_is_not_replaced(copy, tmp_path, monkeypatch, exclusive):
    def unsupported(*_arguments: object) -> None:
        raise OSError(errno.EINVAL, "as on NFS")

    if not exclusive:
        monkeypatch.setattr(staging, "rename_exclusively", unsupported)
    new = tmp_path / "new"
    with pytest.raises(BackupError, match="never overwrites"):
        back_up(str(copy), str(new), lambda *_: new.mkdir(exist_ok=True))
    new.rmdir()
    back_up(str(copy), str(new))
    assert sorted(os.listdir(tmp_path)) == ["copy", "new"]


def test_a_full_disk_leaves_nothing(broker, tmp_path, monkeypatch) -> None:
    def full(_descriptor: int) -> None:
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    monkeypatch.setattr(os, "fsync", full)
    with pytest.raises(BackupError, match="No space left"):
        back_up(str(broker.log_dir), str(tmp_path / "new"))
    assert os.listdir(tmp_path) == []


@pytest.mark.slow
def test_a_killed_command_leaves_no_backup(broker, tmp_path, capsys) -> None:
    program = (
        "import os, sys; from cursus.backup.staging import back_up;"
        "back_up(*sys.argv[1:], lambda *_: os.kill(os.getpid(), 9))"
    )
    words = [sys.executable, "-c", program, str(broker.log_dir), str(tmp_path / "new")]
    assert subprocess.run(words, check=False).returncode == -9
    [left] = tmp_path.iterdir()
    assert left.name.startswith(".")
    assert validate(left / "copy", capsys)
    back_up(str(broker.log_dir), str(tmp_path / "new"))
    assert os.listdir(tmp_path) == ["new"]


def test_the_broker_goes_on_beside_a_command_that_waits(broker) -> None:
    create(broker, "gone", 3, range(600))
    create(broker, "emptied", 1, range(600))
    logs = {
        str(path.relative_to(broker.log_dir)): path.read_bytes()
        for path in broker.log_dir.glob("*/*.log")
    }
    with open_source(str(broker.log_dir)) as source, Client(broker.address) as client:
        send(broker, "gone", range(10))
        client.delete_topic("gone")
        client.truncate_topic("emptied", client.topic("emptied").revision)
        create(broker, "gone", 5, range(5))
        found = {}
        while (taken := source.take([])) is not None:
            with taken.file as file:
                found[taken.path] = file.pread(taken.status.size, 0)
        client.delete_topic("gone")
        client.delete_topic("emptied")
    assert {path: data for path, data in found.items() if path.endswith(".log")} == logs


@pytest.mark.slow
def test_few_descriptors_cost_a_new_cut_and_a_killed_broker_leaves_nothing(
    tmp_path, monkeypatch, capsys, size
) -> None:
    broker = BrokerProcess(tmp_path / "logs")
    limited = "import resource as r, sys; r.setrlimit(r.RLIMIT_NOFILE, (200, 200));"
    broker.program = ["-c", f"{limited} from cursus.cli.main import run; sys.exit(run())"]
    accidents, run = [], copy_files.Copier.run

    def after_an_accident(self, progress):
        if accidents:
            accidents.pop()()
        return run(self, progress)

    monkeypatch.setattr(copy_files.Copier, "run", after_an_accident)
    with broker, Client(broker.address) as client:
        create(broker, "wide", size(70, 1000), range(50))
        create(broker, "gone", 20, range(20))
        accidents.append(lambda: client.delete_topic("gone"))
        back_up(str(broker.log_dir), str(tmp_path / "copy"))
        assert validate(tmp_path / "copy", capsys) == ""
        assert len(list(tmp_path.glob("copy/wide/*.log"))) == size(70, 1000)
        assert not (tmp_path / "copy" / "gone").exists()
        accidents.append(broker.kill)
        with pytest.raises(BackupError, match="the broker has stopped"):
            back_up(str(broker.log_dir), str(tmp_path / "second"))
    assert sorted(os.listdir(tmp_path)) == ["copy", "logs"]


@as_root
def test_a_backup_by_root_belongs_to_the_brokers_account(copy, tmp_path) -> None:
    (copy / layout.CHECKSUM_LIST).unlink()
    for path in copy.rglob("*"):
        os.chown(path, NOBODY, NOBODY)
    again = Path(back_up(str(copy), str(tmp_path / "again")).path)
    made = [again, *again.rglob("*"), copy / layout.LOG_DIR_LOCK]
    assert {(path.stat().st_uid, path.stat().st_gid) for path in made} == {(NOBODY, NOBODY)}


@pytest.mark.slow
@as_root
def test_another_account_gets_no_cut_even_if_it_can_read_the_lock(broker) -> None:
    (broker.log_dir / layout.LOG_DIR_LOCK).chmod(0o644)
    broker.log_dir.chmod(0o755)
    program = (
        "import os; from cursus.backup.sources import open_source;"
        f"os.setuid({NOBODY}); open_source('.').__enter__()"
    )
    words = [sys.executable, "-c", program]
    done = subprocess.run(words, cwd=broker.log_dir, capture_output=True, text=True, check=False)
    assert "only its own account or root may make a backup" in done.stderr


def broker_after(change: str, log_dir: Path, **settings: object) -> BrokerProcess:
    broker = BrokerProcess(log_dir, **settings)
    broker.program = ["-c", f"import os, sys\n{change}\nfrom cursus.cli.main import run\nrun()"]
    return broker


@pytest.mark.slow
def test_a_broker_without_memfd_hands_out_files_and_names_an_unexpected_error(tmp_path) -> None:
    change = f"""
vars(os).pop("memfd_create", None)
from cursus.server import backup_endpoint as cuts
usual = cuts.log_bytes
cuts.log_bytes = lambda *given: 1 / 0 if os.path.exists("{tmp_path}/bug") else usual(*given)
"""
    with broker_after(change, tmp_path / "logs") as broker:
        create(broker, "old", 1, range(1))
        manifest = (broker.log_dir / layout.MANIFEST).read_bytes()
        with open_source(str(broker.log_dir)) as source:
            create(broker, "new", 1, range(1))
            found = {}
            while (taken := source.take([])) is not None:
                with taken.file as file:
                    found[taken.path] = file.pread(taken.status.size, 0)
        assert found[layout.MANIFEST] == manifest
        (tmp_path / "bug").touch()
        with pytest.raises(BackupError, match=r"unexpected error.*ZeroDivisionError"):
            back_up(str(broker.log_dir), str(tmp_path / "copy"))


def test_a_kept_file_needs_no_temporary_folder(tmp_path, monkeypatch) -> None:
    def read_only(**_options: object) -> None:
        raise OSError(errno.EROFS, "as in a container")

    monkeypatch.delattr(os, "memfd_create", raising=False)
    monkeypatch.setattr(tempfile, "TemporaryFile", read_only)
    try:
        os.close(os.open(tmp_path, O_TMPFILE | os.O_RDWR))
    except OSError:
        pytest.skip("this file system has no files without a name")
    with backup_endpoint._as_file(b"kept", str(tmp_path)) as file:
        assert (file.pread(9, 0), os.listdir(tmp_path)) == (b"kept", [])


def test_a_backup_leaves_the_broker_its_reserve(tmp_path, monkeypatch) -> None:
    mib, free = 1 << 20, []
    monkeypatch.setattr(
        DiskSpace, "measure", lambda _: DiskSpace(free.pop(0) if free[1:] else free[0], 1000 * mib)
    )

    def attempt(name: str, *readings: int) -> tuple[str, ...]:
        free[:] = readings
        return back_up(str(broker.log_dir), str(tmp_path / name)).warnings

    settings = {"storage_min_free_bytes": 200 * mib, "storage_min_free_percent": 0}
    with BrokerProcess(tmp_path / "logs", **settings) as broker:
        create(broker, "rides", 1, range(100))
        with pytest.raises(BackupError, match=r"the backup needs .* 208.0 MiB must stay free"):
            attempt("refused", 208 * mib + 4096)
        with pytest.raises(BackupError, match=r"disk: 207.0 MiB is free"):
            attempt("given-up", 500 * mib, 500 * mib, 500 * mib, 207 * mib)
        assert attempt("fits", 210 * mib) == ()
    with pytest.raises(BackupError, match=r"72.0 MiB must stay free.*with the default settings"):
        attempt("stopped", 72 * mib)
    assert "a broker rejects writes there" in attempt("short-before", 30 * mib)[0]
    assert sorted(os.listdir(tmp_path)) == ["fits", "logs", "short-before"]


def test_a_backup_of_a_changed_backup_hides_nothing(copy, tmp_path, capsys) -> None:
    before, intact = names(copy), (copy / LOG).read_bytes()
    assert back_up(str(copy), str(tmp_path / "good")).warnings == ()
    assert validate(tmp_path / "good", capsys) == ""
    change_a_payload(copy)
    done = command(copy, tmp_path / "bad")
    assert (done.returncode, names(copy)) == (0, before)
    assert re.fullmatch(f"warning: .*{LOG}: the content differs.*\n", done.stderr)
    assert f"{LOG}: the content differs" in validate(tmp_path / "bad", capsys)
    assert run(["salvage", str(copy), "-o", str(tmp_path / "saved")]) == 3
    (tmp_path / "bad" / LOG).write_bytes(intact)
    assert validate(tmp_path / "bad", capsys) == ""


def test_a_broker_that_starts_on_a_backup_during_its_copy_is_noticed(copy) -> None:
    with open_source(str(copy)) as source:
        lock_log_directory(str(copy)).close()
        with pytest.raises(CutLostError, match="a broker has started"):
            source.take([])


@pytest.mark.slow
def test_no_reader_leaves_a_lock_file_in_a_backup(copy, tmp_path) -> None:
    before, live = names(copy), tmp_path / "live"
    live.mkdir()
    replace = ["replace", "--log-dir", live, "--with", copy, "--archive", tmp_path / "old"]
    subprocess.run([warm_commands() / "cursus", *replace, "--execute"], check=True)
    assert run(["recover", str(copy), "--fill-from", str(copy), "-o", str(tmp_path / "new")]) == 0
    assert names(copy) == before


@pytest.mark.parametrize(("mode", "expected"), [(0o700, 0o700), (0o710, 0o710), (0o777, 0o750)])
def test_the_copy_is_no_more_open_than_its_source(copy, tmp_path, mode, expected) -> None:
    copy.chmod(mode)
    umask = os.umask(0)
    try:
        back_up(str(copy), str(tmp_path / "again"))
    finally:
        os.umask(umask)
    assert (tmp_path / "again").stat().st_mode & 0o777 == expected


@as_root
def test_the_rights_of_a_group_do_not_pass_to_another(copy, tmp_path) -> None:
    for path, mode in {"": 0o750, "rides": 0o775, LOG: 0o640}.items():
        os.chown(copy / path, -1, NOBODY)
        (copy / path).chmod(mode)
    again = Path(back_up(str(copy), str(tmp_path / "again")).path)
    modes = [(again / path).stat().st_mode & 0o777 for path in ("", "rides", LOG)]
    assert modes == [0o700, 0o755, 0o600]


def test_access_lists_do_not_open_the_copy(copy, tmp_path) -> None:
    owner, nobody, group, mask, others = (
        (1, 7, 0),
        (2, 5, NOBODY),
        (4, 0, 0),
        (16, 5, 0),
        (32, 0, 0),
    )
    entries = (struct.pack("<HHI", *it) for it in (owner, nobody, group, mask, others))
    only_nobody = struct.pack("<I", 2) + b"".join(entries)
    try:
        os.setxattr(tmp_path, "system.posix_acl_default", only_nobody)
    except OSError:
        pytest.skip("this file system has no access lists")
    os.setxattr(copy / LOG, "system.posix_acl_access", only_nobody)
    again = Path(back_up(str(copy), str(tmp_path / "again")).path)
    assert not [it for path in (again, again / LOG) for it in os.listxattr(path) if "acl" in it]
    assert (again / LOG).stat().st_mode & 0o077 == 0


@pytest.mark.slow
@pytest.mark.parametrize("folder", ["", "rides"])
def test_a_second_mount_does_not_lead_into_the_source(copy, tmp_path, folder) -> None:
    (tmp_path / "mount").mkdir()
    script = 'mount --bind "$1" "$2"; shift 2; exec "$@"'
    inside = ["unshare", "-rm", "sh", "-ec", script, "-", copy / folder, tmp_path / "mount"]
    if not shutil.which("unshare") or subprocess.call([*inside, "true"]):
        pytest.skip("needs a mount namespace")
    words = ["-m", "cursus.cli.main", "backup", "--log-dir", copy, "-o", tmp_path / "mount" / "new"]
    done = subprocess.run([*inside, sys.executable, *words], capture_output=True, check=False)
    assert (done.returncode, b"is inside the log directory" in done.stderr) == (1, True)


def test_an_abandoned_copy_is_not_removed_by_its_own_backup(copy, tmp_path) -> None:
    (hidden := tmp_path / ".cursus-backup-left").mkdir()
    (hidden / "lock").touch()
    back_up(str(copy.rename(hidden / "copy")), str(tmp_path / "again"))
    assert (hidden / "copy" / LOG).read_bytes() == (tmp_path / "again" / LOG).read_bytes()


@pytest.mark.slow
@pytest.mark.sample(every=2)
@pytest.mark.parametrize(
    ("lists", "sound"),
    [
        ("xargs -0 sha256sum", True),
        ("xargs -0 sha256sum --tag", True),
        ("xargs -0 sha256sum -b | sed 's/$/\\r/' | head -c -1", True),
        ("xargs -0 sha256sum | sed 's/  / /; s/^/ \\t/; s,\\./,.//rides/../,'", True),
        ("xargs -0 sha256sum | sed p", True),
        ("xargs -0 realpath -z | xargs -0 sha256sum", True),
        ("xargs -0 sha256sum | sed 's,  \\./,  ../copy/,'", True),
        ("(printf '# 0123456789abcdef\\nMonday\\n\\n'; xargs -0 sha256sum; echo ' ')", True),
        ("(xargs -0 sha256sum; sha256sum < /dev/null | sed 's,-,__topic_metadata.json,')", False),
        ("(xargs -0 sha256sum; sha256sum < /dev/null | sed 's,-,gone,')", False),
    ],
)
def test_a_list_means_what_it_means_to_sha256sum(copy, lists, sound) -> None:
    def agree() -> bool:
        check = ["sha256sum", "--status", "-c", layout.CHECKSUM_LIST]
        accepted = subprocess.run(check, cwd=copy, capture_output=True, check=False).returncode == 0
        with open_and_check(str(copy)) as (_, plan):
            assert accepted != ("backup_checksum_mismatch" in {it.code for it in plan.findings})
        return accepted

    (copy / "rides" / "a (b) = c\\d").write_text("notes")
    files = f"find . -type f ! -name {layout.CHECKSUM_LIST} -print0"
    subprocess.run(
        ["sh", "-c", f"{files} | {lists} > {layout.CHECKSUM_LIST}"], cwd=copy, check=True
    )
    assert agree() == sound
    change_a_payload(copy)
    assert not agree()


def test_a_damaged_line_does_not_hide_a_missing_file(copy, capsys) -> None:
    with (copy / layout.CHECKSUM_LIST).open("a") as file:
        file.write(f"{'5' * 40}?{'5' * 23}  rides/gone.log\n")
    assert "of the checksum list is damaged" in validate(copy, capsys)

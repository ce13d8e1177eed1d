"""An archive gives the answers of the log directory in it, or a refusal."""

import gzip
import importlib
import json
import os
import shutil
import subprocess
import tarfile
import zipfile

import pytest
from support import database_help as help_
from support.sent_evidence import CAPTURES, INNER, private, run_inspector, write_tar, write_zip

import inspect_db
from cursus.formats import timestamps
from inspect_db import sources
from inspect_db.check import judgement
from inspect_db.failure import Failure
from inspect_db.sources import extract

__all__ = ["private"]
SMALL = "damaged-cut-at-4096"
MANIFEST = "__topic_metadata.json"


@pytest.fixture(autouse=True)
def logs(request):
    log_dir = help_.log_dir(SMALL)  # before the temporary folder changes
    if "name" in request.fixturenames:
        help_.log_dir(request.getfixturevalue("name"))
    request.getfixturevalue("private")
    return log_dir


def member(name, kind=tarfile.REGTYPE, **values):
    info = tarfile.TarInfo(name)
    info.type = kind
    for key, value in values.items():
        setattr(info, key, value)
    return info


def write_header_only_tar(path, *members):
    """A tar archive that has only headers."""
    path.write_bytes(b"".join(item.tobuf() for item in members) + bytes(1024))
    return path


def catch_refusal(path):
    with pytest.raises(Failure) as caught, sources.open_source(str(path)):
        pass
    assert str(caught.value).startswith(str(path))
    return str(caught.value)


@pytest.mark.slow
@pytest.mark.sample(every=3)
@pytest.mark.parametrize("name", CAPTURES)
def test_a_capture_has_the_same_verdict_in_a_tarball_and_a_zip(name, tmp_path, capsys):
    folder = help_.log_dir(name)
    options = ("--json", "--as-of", timestamps.format_rfc3339(help_.FIXTURES[name].as_of))
    code, out, _ = run_inspector(capsys, "verdict", folder, *options)
    tarball = write_tar(tmp_path / "logs.tar.gz", {INNER: folder}, "w:gz")
    for archive in (tarball, write_zip(tmp_path / "logs.zip", {INNER: folder})):
        archive_code, archive_out, _ = run_inspector(capsys, "verdict", archive, *options)
        assert archive_code == code
        verdict = json.loads(archive_out)
        assert not any(step["command"] for step in verdict["way_out"])
        archive_specific = {
            "log_dir": f"{archive}/{INNER}",
            "in_use": None,
            "way_out": verdict["way_out"],
            "remedy": verdict["remedy"],
            "offers": verdict["offers"],
        }
        offers = [(item["kind"], item["command"]) for item in verdict["offers"]]
        assert offers == [(item["kind"], None) for item in json.loads(out)["offers"]]
        assert verdict == json.loads(out) | archive_specific


@pytest.mark.parametrize("form", ["tar", "gz", "bz2", "xz", "zst"])
def test_the_content_decides_the_format_and_a_cut_is_noticed(logs, tmp_path, form):
    folder = tmp_path / "logs"
    shutil.copytree(logs / "visits", folder / "visits")
    shutil.copy(logs / MANIFEST, folder)
    data = write_tar(tmp_path / "plain", {".": folder}).read_bytes()
    if form != "tar":
        module = {"gz": "gzip", "bz2": "bz2", "xz": "lzma", "zst": "zstd"}[form]
        data = importlib.import_module(f"compression.{module}").compress(data)
    archive_path = tmp_path / "attachment"
    archive_path.write_bytes(data)
    assert judgement.judge(str(archive_path)).findings == judgement.judge(str(folder)).findings
    for size in (len(data) // 2, len(data) - 2) if form != "tar" else (len(data) // 2,):
        archive_path.write_bytes(data[:size])
        assert "Ask for the archive again" in catch_refusal(archive_path)


def test_a_tar_that_stops_between_two_members_is_refused(logs, tmp_path):
    archive_path = write_tar(tmp_path / "logs.tar", {"logs": logs})
    with tarfile.open(archive_path) as archive:
        position = archive.getmembers()[-5].offset
    data = archive_path.read_bytes()
    archive_path.write_bytes(data[:position])
    assert "ends too early" in catch_refusal(archive_path)
    for block in (b"x" * 512, bytes(512)):
        archive_path.write_bytes(data[:position] + block + data[position + 512 :])
        assert "is damaged" in catch_refusal(archive_path)


def test_a_wrong_checksum_is_refused(logs, tmp_path):
    archive_path = write_tar(tmp_path / "logs.tgz", {"logs": logs}, "w:gz")
    data = bytearray(archive_path.read_bytes())
    data[-6] ^= 1
    archive_path.write_bytes(data)
    assert "CRC" in catch_refusal(archive_path)
    with zipfile.ZipFile(archive_path, "w") as archive:
        archive.writestr(MANIFEST, "original")
    archive_path.write_bytes(archive_path.read_bytes().replace(b"original", b"ORIGINAL"))
    assert "CRC" in catch_refusal(archive_path)


@pytest.mark.parametrize(
    "options", ["--format=pax", "--format=pax --sparse", "--format=gnu --sparse"]
)
def test_times_modes_and_holes_are_kept(tmp_path, options):
    if b"GNU" not in subprocess.run(["tar", "--version"], capture_output=True, check=False).stdout:
        pytest.skip("needs GNU tar")
    folder = tmp_path / "logs"
    folder.mkdir()
    (folder / MANIFEST).touch()
    with open(folder / "index", "wb") as file:
        for position in range(0, 6 << 20, 1 << 20):
            file.seek(position + 4090)
            file.write(b"twelve bytes")
        file.truncate(10 << 20)
    (folder / "index").chmod(0o640)
    os.utime(folder / "index", ns=(0, 1_700_000_000_123_456_789))
    subprocess.run(["tar", *options.split(), "-cf", "logs.tar", "logs"], cwd=tmp_path, check=True)
    with sources.open_source(str(tmp_path / "logs.tar")) as source:
        copy = tmp_path / source.location.path / "index"
        assert copy.read_bytes() == (folder / "index").read_bytes()
        assert copy.stat().st_blocks * 512 < 1 << 20
        assert copy.stat().st_mode & 0o777 == 0o640
        fraction = 123_456_789 if "pax" in options else 0
        assert copy.stat().st_mtime_ns == 1_700_000_000 * 10**9 + fraction
        assert copy.parents[2].stat().st_mode & 0o777 == 0o700


def test_zips_of_windows_and_macos(logs, tmp_path):
    with zipfile.ZipFile(tmp_path / "logs.zip", "w") as archive:
        for item in filter(os.path.isfile, logs.rglob("*")):
            info = zipfile.ZipInfo(f"logs/{item.relative_to(logs)}".replace("/", "\\"))
            info.create_system = 0
            info.extra = b"\x55\x54\5\0\1" + (1_700_000_001).to_bytes(4, "little")
            archive.writestr(info, item.read_bytes())
        archive.writestr("__MACOSX/logs/__consumer_offsets/._x", b"")
        archive.writestr("logs/visits/._partition_0.hwm", b"\0\5\x16\7")
    with sources.open_source(str(tmp_path / "logs.zip")) as source:
        assert os.stat(f"{source.location.path}/{MANIFEST}").st_mtime == 1_700_000_001
        assert judgement.judge(source).findings == judgement.judge(str(logs)).findings


@pytest.mark.slow
def test_several_log_directories_are_listed_and_one_can_be_named(logs, tmp_path, capsys):
    archive_path = write_tar(tmp_path / "all.tar", {"a/data": logs, "b/data": logs})
    assert f"Name one of these: {archive_path}/a/data, {archive_path}/b/data" in catch_refusal(
        archive_path
    )
    assert (
        run_inspector(capsys, "verdict", archive_path / "b/data")[0]
        == run_inspector(capsys, "verdict", logs)[0]
    )
    assert (
        f"{archive_path} contains no c; it has a, b"
        in run_inspector(capsys, "verdict", archive_path / "c/data")[2]
    )


def test_a_tarball_in_a_zip_is_read_but_nothing_deeper(logs, tmp_path):
    inner = write_tar(tmp_path / "logs.tar", {"data": logs})
    with zipfile.ZipFile(tmp_path / "ticket.zip", "w") as archive:
        archive.write(inner, "files/logs.tar")
        archive.writestr("broker.log.gz", gzip.compress(b"text"))
    name = judgement.judge(str(tmp_path / "ticket.zip")).log_dir
    assert name == f"{tmp_path}/ticket.zip/files/logs.tar/data"
    deeper = write_tar(tmp_path / "deeper.tar", {"ticket.zip": tmp_path / "ticket.zip"})
    assert "inside 2 other archives" in catch_refusal(deeper)


@pytest.mark.slow
def test_every_command_names_the_archive(logs, tmp_path, capsys):
    archive_path, database = write_zip(tmp_path / "logs.zip", {INNER: logs}), tmp_path / "logs.db"
    assert run_inspector(capsys, "findings", archive_path) == run_inspector(
        capsys, "findings", logs
    )
    paths = [
        row["path"]
        for row in json.loads(run_inspector(capsys, "inventory", archive_path, "--json")[1])
    ]
    assert paths == sorted(str(item.relative_to(logs)) for item in logs.rglob("*"))
    assert run_inspector(capsys, "dump", archive_path / INNER / MANIFEST) == run_inspector(
        capsys, "dump", logs / MANIFEST
    )
    assert (
        f"{archive_path}/{INNER} is a directory"
        in run_inspector(capsys, "dump", archive_path / INNER)[2]
    )
    assert "Name one file in it" in run_inspector(capsys, "dump", archive_path)[2]
    for name, source in (("a", archive_path), ("b", logs)):
        run_inspector(capsys, "salvage", source, "-o", tmp_path / name)
    assert (tmp_path / "a/salvage.json").read_text() == (tmp_path / "b/salvage.json").read_text()

    inspect_db.build(archive_path, database, jobs=2)
    assert run_inspector(capsys, "build", archive_path, "-o", database, "--update")[0] == 0
    assert help_.rows(database, "select log_dir from build") == [(f"{archive_path}/{INNER}",)]
    assert b"inspect-db-private" not in database.read_bytes()
    inspect_db.build(logs, tmp_path / "plain.db")
    assert (
        run_inspector(capsys, "digest", database)[1]
        == run_inspector(capsys, "digest", tmp_path / "plain.db")[1]
    )
    sql = "select payload(file_id, position) from records order by path, position limit 5"
    read = run_inspector(capsys, "query", database, "--sql", sql, "--evidence", archive_path)
    assert read == run_inspector(
        capsys, "query", tmp_path / "plain.db", "--sql", sql, "--evidence", logs
    )
    assert read[0] == 0


def test_no_delete_command_is_printed_for_an_archive(logs, tmp_path, capsys):
    archive_path = write_tar(tmp_path / "logs.tar", {"data": logs})
    for source in (archive_path, archive_path / "data"):
        code, out, err = run_inspector(capsys, "bootstrap-plan", source)
        assert (code, out) == (1, "")
        assert f"{archive_path} is an archive" in err


def link(name, target, kind=tarfile.SYMTYPE):
    return member(name, kind, linkname=target)


@pytest.mark.parametrize(
    ("members", "reason"),
    [
        ([member("../outside")], "a path that leads out"),
        ([member("a/../../outside")], "a path that leads out"),
        ([member("{}/outside")], "a path that leads out"),
        ([link("a", "{}")], "a link that leads out"),
        ([link("a/b", "../..")], "a link that leads out"),
        ([link("a", "."), link("b", "a/a/../outside")], "a link that leads out"),
        ([link("a", "../outside", tarfile.LNKTYPE)], "a path that leads out"),
        ([link("c", "a", tarfile.LNKTYPE)], "lacks the file"),
        ([link("a", "b"), member("a/c")], "but a is a symlink"),
        ([link("a", "b"), member("a")], "as a symlink and as a file"),
        ([member("a", tarfile.CHRTYPE)], "a device"),
        ([member("a", size=17 << 30)], "a file of more than 16 GiB"),
        ([member("a/" * 65)], "more than 64 levels"),
        ([member("a" * 300)], "cannot be unpacked"),
        ([member("a", pax_headers={"comment": "1" * 100_000})], "a header is too large"),
        ([member("a", pax_headers={"mtime": "nan"})], "is damaged"),
        ([member("a", tarfile.DIRTYPE)], "it has no files"),
        ([member("notes.txt")], "no log directory was found"),
    ],
)
def test_guards(tmp_path, members, reason):
    for item in members:
        item.name, item.linkname = item.name.format(tmp_path), item.linkname.format(tmp_path)
    assert reason in catch_refusal(write_header_only_tar(tmp_path / "sent.tar", *members))
    assert sorted(os.listdir(tmp_path)) == ["private-tmp", "sent.tar"]


def test_a_zip_has_the_same_guards(tmp_path):
    symlink = zipfile.ZipInfo("a")
    symlink.external_attr = 0o120777 << 16
    for name, reason in (("../outside", "a path"), (symlink, "a link")):
        with zipfile.ZipFile(tmp_path / "sent.zip", "w") as archive:
            archive.writestr(name, "../outside")
        assert f"{reason} that leads out" in catch_refusal(tmp_path / "sent.zip")


@pytest.mark.parametrize(
    ("limit", "value", "reason"),
    [
        ("MAX_ENTRIES", 10, "more than 10 entries"),
        ("MAX_BYTES", 10_000, "which is the limit"),
        ("RESERVE_BYTES", 4, "Set TMPDIR"),
    ],
)
def test_limits(logs, tmp_path, monkeypatch, limit, value, reason):
    monkeypatch.setattr(extract, limit, value)
    usage = shutil.disk_usage(tmp_path)._replace(free=0)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    assert reason in catch_refusal(write_tar(tmp_path / "logs.tar", {"data": logs}))
    assert reason in catch_refusal(write_zip(tmp_path / "logs.zip", {"data": logs}))


def test_links_and_pipes_inside_are_evidence(tmp_path):
    archive_path = write_header_only_tar(
        tmp_path / "sent.tar",
        member("copy"),
        link(MANIFEST, "copy"),
        link("same", "copy", tarfile.LNKTYPE),
        member("__transaction_state.journal", tarfile.FIFOTYPE),
    )
    findings = {(item.code, item.path) for item in judgement.judge(str(archive_path)).findings}
    assert {("manifest_not_regular_file", MANIFEST), ("unknown_file", "same")} <= findings


def test_a_compressed_file_is_no_archive(tmp_path):
    (tmp_path / "broker.log.gz").write_bytes(gzip.compress(b"text\n" * 500))
    assert "is not a tar archive" in catch_refusal(tmp_path / "broker.log.gz")


def test_the_copy_of_a_killed_command_is_removed_but_not_one_in_use(private):
    abandoned = private / "inspect-db-private-killed"
    (abandoned / "unpacked").mkdir(parents=True)
    with extract.private_folder() as in_use:
        for path in (abandoned, in_use):
            os.utime(path, (0, 0))
        with extract.private_folder():
            assert os.path.isdir(in_use)
            assert not abandoned.exists()


def test_a_tar_that_was_cut_and_filled_with_zeros_is_refused(logs, tmp_path):
    archive_path = write_tar(tmp_path / "logs.tar", {"logs": logs})
    with tarfile.open(archive_path) as archive:
        last = archive.getmembers()[-1]
    for cut, records in ((last.offset, 300), (last.offset - 700, 3)):
        os.truncate(archive_path, cut)
        os.truncate(archive_path, (cut // 10240 + records | 1) * 10240)
        assert "ends with more zeros than tar writes" in catch_refusal(archive_path)


@pytest.mark.parametrize("blocks", [1, 20, 80, 126, 512, 8192])
def test_the_padding_of_a_large_blocking_factor_is_accepted(blocks, logs, tmp_path):
    archive_path = tmp_path / "logs.tar"
    subprocess.run(
        ["tar", "-b", str(blocks), "-cf", archive_path, "-C", logs, MANIFEST], check=True
    )
    with sources.open_source(str(archive_path)) as source:
        assert source.kind == "directory"


@pytest.mark.slow
@pytest.mark.parametrize("name", ["small-healthy"])
@pytest.mark.parametrize("mode", ["w", "w:gz"])
def test_only_a_plain_tar_comes_with_a_reservation(name, mode, tmp_path, capsys, caplog):
    archive_path, plain = (
        write_tar(tmp_path / "sent", {"logs": help_.log_dir(name)}, mode),
        mode == "w",
    )
    run_inspector(capsys, "verdict", archive_path)
    assert (f"{archive_path}: a plain tar archive has no checksum" in caplog.text) == plain
    code, _, err = run_inspector(capsys, "salvage", archive_path, "-o", tmp_path / "saved")
    assert code == 0
    assert ("complete only if the archive is whole" in err) == plain
    assert ("SAVED COMPLETELY" in err) != plain
    assert ("no checksum" in (tmp_path / "saved/salvage.json").read_text()) == plain

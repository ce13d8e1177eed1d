"""Archives as GNU tar, bsdtar, zstd and xz write them. `make test-deps` installs these tools."""

import json
import os
import re
import shutil
import subprocess
import sys
import time

import pytest
from support import database_help as help_
from support.sent_evidence import private, run_inspector

from inspect_db import sources
from inspect_db.check import judgement
from inspect_db.failure import Failure

pytestmark = pytest.mark.slow

__all__ = ["private"]
LONG_AGO = 1_700_000_000


def shell(command):
    for tool in {"tar", "bsdtar", "zstd", "xz"}.intersection(re.findall(r"\w+", command)):
        if shutil.which(tool) is None:
            pytest.skip(f"needs {tool}; run make test-deps")
    subprocess.run(["bash", "-ec", f"set -o pipefail; {command}"], check=True)


@pytest.fixture(autouse=True)
def data(request, tmp_path, monkeypatch):
    """A healthy log directory that has not changed for a long time."""
    original = help_.log_dir("small-healthy")  # before the temporary folder changes
    request.getfixturevalue("private")
    monkeypatch.chdir(tmp_path)
    shell(f"cp -a {original} data; chmod -R u+w data; find data -exec touch -d @{LONG_AGO} {{}} +")
    return tmp_path / "data"


def read_all_files(folder):
    files = (item for item in folder.rglob("*") if item.is_file() and item.suffix != ".index")
    return {str(item.relative_to(folder)): item.read_bytes() for item in files}


def catch_refusal(*names):
    with pytest.raises(Failure) as caught, sources.open_source(names):
        pass
    return str(caught.value)


@pytest.mark.parametrize(
    "command",
    [
        "tar -g state -Sczf sent data",
        "tar -g state --format=pax -Sczf sent data",
        "tar --label nightly -Scf sent data",
        "tar --label nightly --format=pax -Sczf sent data",
        "find data -name '*.index' -delete; tar --format=v7 -cf sent data",
        "tar -Sc data | zstd --long=31 > sent",
        "tar -Sc data | split -b 100000 --filter='xz -0; head -c 8 /dev/zero' > sent",
        "tar -Sc data | split -b 100000 --filter=zstd > sent",
        "bsdtar --zstd -cf - data | cat > sent",
        "bsdtar --xz --options compression-level=0 -cf - data | cat > sent",
        "bsdtar -cjf - data | cat > sent",
        "bsdtar -czf - data | cat > sent",
        "find data -name '*.index' -delete; bsdtar --format zip -cf - data | cat > sent",
        "mkdir etc; ln -s /usr/share/zoneinfo/UTC etc/localtime; ln etc/localtime etc/same; "
        "tar -Sczf sent etc data -C / dev/null",
    ],
)
def test_a_whole_archive_is_read(command, data):
    shell(command)
    with sources.open_source("sent") as source:
        assert read_all_files(data.parent / source.location.path) == read_all_files(data)
        verdict = judgement.judge(source)
    assert (verdict.verdict, verdict.in_use) == ("starts_clean", None)
    assert verdict.findings == judgement.judge("data").findings


def test_a_link_that_leads_out_is_never_created(data):
    shell("mkdir var; ln -s $PWD/data var/cursus; tar -czf link var; tar -Sczf both var data")
    with sources.open_source("both") as source:
        assert os.listdir(f"{source.location.path}/../var") == []
    for name in ("link", "both/var/cursus", "both/var/cursus/orders"):
        assert "a link that leads out of it: var/cursus" in catch_refusal(name)
    shell("ln -s /elsewhere data/moved; tar -Sczf inside data")
    assert "a link that leads out of it: data/moved" in catch_refusal("inside")


def make_incremental_archives(form):
    """Sunday's full archive, and Monday's with only the last segment of one partition."""
    last = max(name for name in os.listdir("data/orders") if re.match(r"partition_0.*log", name))
    time.sleep(0.02)  # tar compares with the change time, whose clock ticks coarsely
    shell(
        f"tar --format={form} -g state -Sczf sunday data; sleep 0.02; "
        f"touch data/orders/{last} data/__topic_metadata.json; "
        f"tar --format={form} -g state -Sczf monday data"
    )


@pytest.mark.parametrize("form", ["gnu", "pax"])
def test_an_incremental_archive_is_a_part_and_its_advice_gives_the_whole(form, data, capsys):
    make_incremental_archives(form)
    code, out, _ = run_inspector(capsys, "verdict", "monday", "--json")
    verdict = json.loads(out)
    assert (code, verdict["way_out"], verdict["actions"]) == (6, None, [])
    (only,) = verdict["findings"]
    assert only["code"] == "incremental_archive"
    command = re.search("`(tar .*)`", only["action"])[1].replace("DIRECTORY", "new")
    shell(f"mkdir new; for day in sunday monday; do {command.replace('ARCHIVE', '$day')}; done")
    assert read_all_files(data.parent / "new/data") == read_all_files(data)


def test_no_command_takes_an_incremental_archive_for_the_whole(data, capsys):
    make_incremental_archives("pax")
    for words in (("salvage", "-o", "all"), ("salvage", "--topic", "orders", "-o", "one")):
        code, _, err = run_inspector(capsys, words[0], "monday", *words[1:])
        report = json.loads((data.parent / words[-1] / "salvage.json").read_text())
        assert (code, report["complete"], report["offsets_replayed"]) == (3, False, False)
        assert "incremental archive" in err
        first = next(item for item in report["partitions"] if item["topic"] == "orders")
        assert first["records"] > 0
        assert first["gaps"] == [{"first": 0, "last": 500, "reason": "missing"}]
    assert run_inspector(capsys, "salvage", "monday/data/orders", "-o", "folder")[0] == 3
    assert run_inspector(capsys, "build", "monday", "-o", "monday.db")[0] == 0
    for words in (("verdict", "monday", "--all"), ("verdict", "monday.db"), ("findings", "monday")):
        out = run_inspector(capsys, *words)[1]
        assert "incremental archive" in out
        assert not re.search("delete|empty the|bootstrap|restore", out)
    assert (
        "incremental archive" in run_inspector(capsys, "query", "monday.db", "open_transactions")[2]
    )
    assert (
        "orders in B: the incremental archive" in run_inspector(capsys, "diff", "data", "monday")[1]
    )


@pytest.mark.parametrize("form", ["gnu", "pax"])
def test_the_listing_of_a_folder_can_be_large(form, data):
    for number in range(400):
        (data / "orders" / f"{number:0200}").touch()
    make_incremental_archives(form)
    assert judgement.judge("sunday").verdict == "starts_clean"
    assert judgement.judge("monday").verdict == "undetermined"


def test_the_times_show_a_broker_that_wrote_during_the_copy(data):
    def detect_concurrent_write():
        with sources.open_source("sent") as source:
            codes = [item.code for item in judgement.judge(source).findings]
            return source.location.archived.write_evidence, "archived_while_written" in codes

    shell("tar -Sczf sent data")
    assert detect_concurrent_write() == ("", False)
    shell(f"touch -d @{LONG_AGO + 1} sent")
    assert detect_concurrent_write()[0].endswith(
        "was written within 2 seconds of the end of the archiving"
    )
    assert not detect_concurrent_write()[1]
    shell(f"touch -d @{LONG_AGO + 1} data/orders/partition_0.hwm; tar -Sczf sent data")
    assert detect_concurrent_write() == ("", False)  # an editor does this too
    shell(f"touch -d @{LONG_AGO + 1} data/orders/*.log; tar -Sczf sent data")
    assert detect_concurrent_write() == (
        "orders/partition_0.hwm was replaced after the archive had recorded its directory",
        True,
    )


def test_too_little_memory_for_a_long_window_is_not_called_damage():
    shell("tar -Sc data | zstd --long=31 > sent")
    command = f"ulimit -v 1500000; {sys.executable} -m inspect_db verdict sent"
    done = subprocess.run(["bash", "-c", command], capture_output=True, text=True, check=False)
    assert "sent needs more memory" in done.stderr


@pytest.mark.parametrize("compress", ["cat", "gzip", "zstd"])
def test_the_parts_of_a_split_archive_are_refused_until_they_are_joined(compress, data):
    shell(f"tar -Sc data | {compress} > whole; mkdir parts; split -n 3 whole parts/x.tar.")
    shell("tar -cf sent parts")
    parts = ["parts/x.tar.aa", "parts/x.tar.ab", "parts/x.tar.ac"]
    for name in (*parts, "sent"):
        assert re.search("join (them|the parts) with cat", catch_refusal(name))
    assert "Only reports" in catch_refusal(*parts)
    assert "not a log directory" in catch_refusal("parts")
    shell("cat parts/x.tar.aa parts/x.tar.ac > gap; cat parts/* > joined")
    assert "Ask for the archive again" in catch_refusal("gap")
    with sources.open_source("joined") as source:
        assert read_all_files(data.parent / source.location.path) == read_all_files(data)


@pytest.mark.parametrize(
    ("command", "reason"),
    [
        ("mkfifo sent", "is a pipe. Save the data to a file"),
        ("tar -Sc data/orders > sent; tar -Sc data/visits >> sent", "tar --ignore-zeros"),
        ("seq 9000 > big; tar -cM -L 40 -f first -f sent big", "tar --multi-volume"),
        ("bsdtar --lz4 -cf sent data/visits", "is a lz4 archive. Unpack it first"),
    ],
)
def test_a_refusal_has_the_true_cause(command, reason):
    shell(command)
    assert reason in catch_refusal("sent")

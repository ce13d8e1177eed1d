"""Operate a broker under real systemd, with the commands of deploy/README.md.

The stages build on each other, in the order of :data:`STAGES`.

1. Install and start the broker, and reload a changed configuration. The guest has no ``/bin/kill``.
2. Two nights make good backups, and ``KEEP_BACKUPS=1`` deletes the older one.
3. One byte of a payload changes. The next night must fail, and keep the good backup.
4. The command in the service's log runs in a repair shell, and so do the steps that it prints. The
   broker must then serve all that it had acknowledged, with the original payload. The next night
   must be good without any other step.
5. Root begins a new series, and the next night must be good.
6. restic copies each night, omits a live copy and what killed runs have left, and forgets an old
   snapshot.
7. The log directory and its backups are lost, and are then restored.

After each backup, the broker must export its result from inside the unit's sandbox. The folder of
the backups is a symbolic link, as if it were on a larger disk.
"""

import json
import re
import shlex

from server.running import wait_for

from campaigns.server import guide
from campaigns.server.guest import BROKER, LOG_DIR, PYTHON, TIMEOUT_SECONDS, Guest
from campaigns.server.states import list_loss_codes
from cursus import layout

BACKUPS = "/var/backups/cursus"
_LOG_IN = "set -a; HOME=/root; . /etc/cursus-copy.env"
_REPAIR = "Repair the log directory"
_FAILURES = "Learn of a failed backup"


def start_the_broker(guest: Guest) -> None:
    # This is the file that `systemctl edit` writes.
    setting = re.sub(r"\d+", "1", guide.find_span("Nightly backups", "KEEP_BACKUPS="))
    override = "/etc/systemd/system/cursus-backup.service.d/override.conf"
    guest.append_text(override, f"[Service]\n{setting}")
    guest.run("mkdir -p /srv/large/backups", f"ln -s /srv/large/backups {BACKUPS}")
    guest.install_units()
    guest.run("systemctl is-active cursus-backup.timer")


def reload_the_configuration(guest: Guest) -> None:
    show_pid = "systemctl show --property MainPID cursus"
    before = guest.run("test ! -e /bin/kill", show_pid)
    guest.run("sed -i 's/^log_format: text/log_format: json/' /etc/cursus/cursus.yaml")
    reload, show_log = guide.find_span("systemd", "systemctl reload"), "journalctl -u cursus -n 9"
    guest.run(reload)
    wait_for(lambda: "was reloaded" in guest.run(show_log), TIMEOUT_SECONDS)
    guest.run(reload)  # the broker logs this one in the new format
    wait_for(lambda: re.search(r'\{".*was reloaded', guest.run(show_log)), TIMEOUT_SECONDS)
    assert guest.run(show_pid) == before, "the reload has restarted the broker"


def pass_two_nights(guest: Guest) -> None:
    for number in (1, 2):
        _run_load(guest, number)
        _pass_night(guest)


def fail_after_a_changed_byte(guest: Guest) -> None:
    (good,) = _list_backups(guest)
    _run_load(guest, 3)  # the repair must keep these records, which no good backup has
    segment = f"{LOG_DIR}/orders/{layout.segment_log(0, 0)}"
    # This byte is in the first payload, so only its checksum or a backup can notice it.
    guest.run(f"printf y | dd of={segment} bs=1 seek=500 conv=notrunc status=none")
    guest.run(*guide.find_block("Nightly backups", "systemctl start"), allowed=(1,))
    guest.run(guide.find_span(_FAILURES, "is-failed"))
    kept, new = _list_backups(guest)
    assert (kept, new.partition(".")[2]) == (good, "suspect"), f"the backups are {kept} and {new}"
    require_result(guest, "suspect")


def repair_the_log_directory(guest: Guest) -> None:
    journal = guest.run(*guide.find_block(_FAILURES, "journalctl"))
    (verdict,) = re.findall(r"inspect-db verdict /.*", journal)
    stop, shell = guide.find_block("systemd", "runuser")
    enter_volume = guide.find_block(_REPAIR, "inspect-db verdict")[0]

    def run_in_shell(command: str, code: int = 0) -> str:
        script = shlex.quote(f"{enter_volume} && {command}")
        return guest.run(f"echo {script} | CURSUS_BROKER={BROKER} {shell}", allowed=(code,))

    guest.run(stop)
    steps = run_in_shell(verdict, code=4).partition("Recovery steps")[2]
    for command in re.findall(r"(?m)^ {9}(\S.*)", steps):
        if command.startswith("systemctl"):
            guest.run(command)
        else:
            run_in_shell(command)
        if command == guide.find_span(_REPAIR, "systemctl start"):
            guest.wait_for_broker()
    guest.run(f"{PYTHON} -m campaigns.server.ledger {BROKER} < acknowledged.txt")
    assert not list_loss_codes(guest.read_metrics()), "the broker reports a loss"


def pass_the_night_after_the_repair(guest: Guest) -> None:
    guest.run(*guide.find_block("Nightly backups", "systemctl start"))
    require_result(guest, "good")


def begin_a_new_series(guest: Guest) -> None:
    old = _list_backups(guest)
    guest.run(*guide.find_block("Begin a new series", "--new-series"))
    assert _list_backups(guest, f"{BACKUPS}/series-*") == old, "the old backups are not set aside"
    require_result(guest, "good")


def pass_another_night(guest: Guest) -> None:
    """The unit must be able to read and delete the backup that root has made."""
    _pass_night(guest)


def copy_the_backups(guest: Guest) -> None:
    setup = guide.find_block("Copy the backups elsewhere", "restic init")
    guest.run("cd deploy", "repository=/srv/copies", *setup)
    _run_load(guest, 4)  # so the restore needs the copy that the next night starts by itself
    _pass_night(guest)
    wait_for(lambda: "cursus-copy" not in guest.run("systemctl list-jobs"), TIMEOUT_SECONDS)
    guest.run("systemctl is-failed cursus-copy.service", allowed=(1,))


def forget_an_old_snapshot(guest: Guest) -> None:
    """The unit makes the old snapshot itself, so that it has the path that restic sees there."""
    before = {it["id"] for it in _list_snapshots(guest)}
    leftovers = f"{BACKUPS}/.cursus-backup-killed {BACKUPS}/being-deleted {BACKUPS}/live"
    guest.run("systemctl stop cursus-backup.timer")  # the jump of the clock would start a night
    guest.run(f"mkdir {leftovers}", "date -s '30 days ago'")
    guest.run("systemctl start cursus-copy.service", "date -s '30 days'")
    guest.run("systemctl start cursus-copy.service", f"rmdir {leftovers}")
    snapshots = _list_snapshots(guest)
    assert len(snapshots) == len(before) + 1, f"the repository has {snapshots}"
    assert before < {it["id"] for it in snapshots}, "a recent snapshot was forgotten"
    listing = guest.run(_LOG_IN, "restic ls latest /")
    assert not re.search("killed|being-deleted|/live", listing), f"the snapshot has {listing}"


def restore_from_the_copy(guest: Guest) -> None:
    (name,) = _list_backups(guest)
    guest.run("systemctl stop cursus", f"find {LOG_DIR} {BACKUPS}/ -mindepth 1 -delete")
    variables = (
        f"export HOME=/root PATH=/opt/cursus/bin:$PATH snapshot=latest name={name} work=/srv/work"
    )
    words = ("restic snapshots", "restic ls", "restic restore", "systemctl start")
    blocks = (guide.find_block("The disk and its backups are lost", word) for word in words)
    guest.run(variables, *(command for block in blocks for command in block))
    guest.wait_for_broker()
    guest.run(f"{PYTHON} -m campaigns.server.ledger {BROKER} < acknowledged.txt")


STAGES = (
    start_the_broker,
    reload_the_configuration,
    pass_two_nights,
    fail_after_a_changed_byte,
    repair_the_log_directory,
    pass_the_night_after_the_repair,
    begin_a_new_series,
    pass_another_night,
    copy_the_backups,
    forget_an_old_snapshot,
    restore_from_the_copy,
)


def _run_load(guest: Guest, number: int) -> None:
    guest.run(f"{PYTHON} -m campaigns.server.load {BROKER} {number} 5 >> acknowledged.txt")


def _pass_night(guest: Guest) -> None:
    before = _list_backups(guest)
    guest.run(*guide.find_block("Nightly backups", "systemctl start"))
    after = _list_backups(guest)
    assert len(after) == 1, f"KEEP_BACKUPS=1 has left {after}"
    assert after != before, "the night has made no backup"
    assert after[0].endswith("Z"), f"the night has made {after}"
    require_result(guest, "good")


def _list_backups(guest: Guest, folder: str = BACKUPS) -> list[str]:
    return re.findall(r"(?m)^[\d-]+T\d+Z.*", guest.run(f"ls {folder}"))


def _list_snapshots(guest: Guest) -> list[dict]:
    return json.loads(guest.run(_LOG_IN, "restic snapshots --json"))


def require_result(guest: Guest, result: str) -> None:
    record = json.loads(guest.run(f"cat {BACKUPS}/last-run.json"))
    assert record["result"] == result, f"the last run is recorded as {record}"
    # The broker reads that record at intervals, from inside its sandbox.
    expected = [
        rf'cursus_backup_last_run\{{result="{result}"\}} 1',
        "cursus_backup_last_good_timestamp_seconds [1-9]",
        "cursus_backup_folder_readable 1",
    ]

    def is_exported() -> bool:
        metrics = guest.read_metrics()
        return all(re.search(pattern, metrics) for pattern in expected)

    wait_for(is_exported, TIMEOUT_SECONDS)

"""Run each command that reads a log directory, and raise ``Alarm`` if it fails or reports a loss.

The commands run in the folder of a :class:`Site`, which has the log directory ``data``.
"""

import copy
import json
import shlex
import shutil
import signal
import subprocess
import tempfile
import threading
import urllib.request
from contextlib import contextmanager
from itertools import cycle
from pathlib import Path

from server.running import accepts_clients, free_port, wait_for

from campaigns.busy.load import SETTINGS

#: A salvage beside a broker is never complete, and gives this as the reason.
IN_USE = "a broker is using the directory"
CONFIG = "--config broker.yaml"
NIGHT = f"cursus backup --log-dir data --series nightly --keep 2 {CONFIG}"


class Alarm(Exception):
    pass


def require(condition, evidence):
    if not condition:
        raise Alarm(str(evidence)[:1500])


class Site:
    """``programs`` is the folder of the installed commands."""

    def __init__(self, root, programs):
        self.root, self.programs, self.log_dir = root, programs, root / "data"
        #: Commands run side by side, but only one at a time writes the series, or the database.
        self.series_lock, self.database_lock = threading.Lock(), threading.Lock()
        #: After Ctrl-C, a command that has waited for a lock must not start.
        self.closed = threading.Event()
        self.verdict_options = cycle([CONFIG, ""])
        (root / "nightly").mkdir(parents=True)
        settings = SETTINGS | {
            "log_dir": str(self.log_dir),
            "backup_series_dir": str(root / "nightly"),
        }
        (root / "broker.yaml").write_text(json.dumps(settings))

    def start(self, command):
        assert not self.closed.is_set()
        program, *words = shlex.split(command)
        pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE}
        return subprocess.Popen(
            [self.programs / program, *words], cwd=self.root, text=True, **pipes
        )

    def run(self, command, codes=(0,)):
        """Return the standard output."""
        process = self.start(command)
        output, errors = process.communicate()
        if process.returncode not in codes or "Traceback" in errors:
            raise Alarm(f"`{command}` exits with {process.returncode}: {errors} {output[:1500]}")
        return output

    def read_json(self, command, codes=(0,)):
        return json.loads(self.run(command, codes))

    def list_backups(self):
        return sorted(it.name for it in (self.root / "nightly").glob("2*"))

    @property
    def reference(self):
        """The backup that was made when the load began."""
        return self.root / "reference"

    @contextmanager
    def reserving_output(self):
        """Yield the site with a relative path ``out`` that no other command uses."""
        with tempfile.TemporaryDirectory(dir=self.root) as folder:
            site = copy.copy(self)
            site.out = f"{Path(folder).name}/out"
            yield site


def select_faults(findings):
    effects = {"refuses", "unknown", "data_missing", "repairs"}
    return [(it["code"], it["path"], it["message"]) for it in findings if it["effect"] in effects]


def require_no_loss(site, source, options=""):
    verdict = site.read_json(f"inspect-db verdict {source} --json {options}", range(7))
    faults = select_faults(verdict["findings"])
    is_clean = verdict["verdict"] == "starts_clean" and not verdict["data_may_be_missing"]
    require(is_clean, (verdict["verdict"], faults, verdict["incidents"], verdict["impact"]))
    return verdict


def run_verdict(site):
    """With the configuration, it also compares the directory with the series."""
    verdict = require_no_loss(site, "data", next(site.verdict_options))
    require(not verdict["incidents"], verdict["incidents"])


def run_night(site):
    with site.series_lock:
        try:
            site.run(NIGHT)
        finally:  # one false alarm would fail all later nights
            for path in (site.root / "nightly").glob("*.suspect"):
                shutil.rmtree(path)


def compare_with_backup(site):
    require_no_loss(site, "data", f"{CONFIG} --fill-from {site.reference}")


def read_verdict_text(site):
    text = site.run("inspect-db verdict data --all")
    require(text.startswith("STARTS CLEAN") and "BLOCKED" not in text, text)
    require("interrupted" not in text, text)


def list_findings(site):
    faults = select_faults(site.read_json("inspect-db findings data --json"))
    require(not faults, faults)


def build(site):
    site.run(f"inspect-db build data -o {site.out}.db")
    require_no_loss(site, f"{site.out}.db")


def update(site):
    with site.database_lock:
        site.run("inspect-db build data -o kept.db --update")
        require_no_loss(site, "kept.db")


def query(site):
    rows = site.read_json("inspect-db query data --json --sql 'select * from impact'")
    require(not rows, rows)


def watch(site):
    process = site.start(f"inspect-db watch data -o {site.out}.db --interval 0.5")
    lines = [process.stdout.readline() for _ in range(3)]
    process.terminate()
    text = "".join([*lines, *process.communicate()])
    is_clean = text.count("verdict:") == text.count("verdict: starts_clean;") == 1
    require(is_clean and "trouble" not in text and not process.returncode, text)


def serve(site):
    port = free_port()
    process = site.start(f"inspect-db serve data --no-token --host 127.0.0.1 --port {port}")
    try:
        wait_for(lambda: process.poll() is not None or accepts_clients(port), 600)
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://127.0.0.1:{port}/", timeout=120) as response:
            page = response.read().decode()
    finally:
        process.send_signal(signal.SIGINT)
        process.communicate()
    require("STARTS CLEAN" in page.upper(), "the overview has another verdict")
    require("interrupted" not in page, "the overview reports an interruption")


def dump(site):
    newest_log = max(site.log_dir.glob("orders/partition_0_*.log"))
    for path in (newest_log, site.log_dir / "__transaction_state.journal"):
        site.run(f"inspect-db dump {path} --strict")


def diff(site):
    """Retention and compaction remove records, but never from these topics."""
    result = site.read_json(f"inspect-db diff {site.reference} data --json", [3])
    for change in result["changes"]:
        if change["subject"] == "records" and not change["key"]["topic"].startswith("job"):
            may_lose = change["key"]["topic"] not in {"orders", "bills", "carts"}
            require(change["a"] is None or (may_lose and change["b"] is None), change)


def capture_case(site):
    site.run(f"inspect-db fixture new data case --into {site.out}")
    (material,) = site.root.glob(f"{site.out}/case/log_dir*")
    require_no_loss(site, material)


def require_whole_salvage(report):
    for item in report["partitions"]:
        gaps = [it for it in item["gaps"] if it["reason"] not in {"expired", "compacted"}]
        problems = [it for it in item["problems"] if IN_USE not in it]
        counts = [item[key] for key in ("doubtful", "unresolved", "lost_log_end")]
        require(not (gaps or problems or any(counts)), item)
    # An entry without a topic only says that the salvage cannot know.
    incomplete = [it for it in report["incomplete_transactions"] if it["topic"]]
    require(not incomplete, incomplete)


def salvage(site):
    site.run(f"inspect-db salvage data -o {site.out}", [3])
    require_whole_salvage(json.loads((site.root / site.out / "salvage.json").read_text()))


def recover(site):
    site.run(f"inspect-db recover data -o {site.out}", [3])
    require_whole_salvage(json.loads((site.root / f"{site.out}-salvage/salvage.json").read_text()))
    require_no_loss(site, site.out)


def plan_bootstrap(site):
    """The plan must refuse, for this reason alone."""
    plan = site.read_json("inspect-db bootstrap-plan data --json --backup-dir .", [1])
    require(len(plan["dangers"]) == 1, plan["dangers"])


def judge_fleet(site):
    (line,) = site.read_json("inspect-db fleet verdict data --json", [6])
    require(line["reason"] == "a broker was using it", line)


def back_up(site):
    site.run(f"cursus backup --log-dir data -o {site.out}")
    site.run(f"cursus-storage backup validate --log-dir {site.out}")


def inspect_with(words):
    def inspect(site):
        problems = site.read_json(f"cursus-storage {words} --log-dir data").get("problems")
        require(not problems, problems)

    return inspect


#: The commands besides the verdict and the nightly run.
OTHERS = {
    "verdict --all": read_verdict_text,
    "verdict --fill-from": compare_with_backup,
    "findings": list_findings,
    "inventory": lambda site: site.run("inspect-db inventory data"),
    "build": build,
    "build --update": update,
    "query": query,
    "watch": watch,
    "serve": serve,
    "dump": dump,
    "diff": diff,
    "fixture new": capture_case,
    "salvage": salvage,
    "recover": recover,
    "bootstrap-plan": plan_bootstrap,
    "export": lambda site: site.run(f"inspect-db export data -o {site.out}"),
    "fleet verdict": judge_fleet,
    "backup": back_up,
    **{
        words: inspect_with(words)
        for words in ("manifest inspect", "consumer-metadata inspect", "orphan inspect")
    },
}

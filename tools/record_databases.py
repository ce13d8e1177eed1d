"""Let the installed Cursus build a database of each kind, and record what it says about them.

    python tools/record_databases.py VERSION

``record_stored_data.py`` runs this. The result is ``tests/stored/VERSION/databases.tar.xz``, with
the evidence, the databases and ``answers.json``. Only commands are used, so that any release can
run this file.
"""

import io
import json
import shutil
import sqlite3
import subprocess
import sys
import tempfile
from contextlib import chdir, closing, redirect_stderr, redirect_stdout
from pathlib import Path
from typing import Any

from inspect_db.__main__ import main as inspect_db

ROOT = Path(__file__).resolve().parents[1]
AS_OF = "2027-01-01T00:00:00Z"
TAR = "tar --owner 0 --group 0"
#: The arguments of `inspect-db build`. A release records those that it accepts.
BUILDS = {
    "directory": "logs",
    "records-internal": "logs --records internal",
    "records-none": "logs --records none",
    "payload-bytes": "logs --payload-bytes 4",
    "hash": "logs --hash",
    "config": "logs --config broker.yaml",
    "updated": "logs --update",
    "orphan": "orphaned",
    "older-release": "older",
    "later-release": "later",
    "empty": "empty",
    "archive": "logs.tar",
    "incremental-archive": "incremental.tar",
    "topic": "logs/parcels --payload-bytes 4",
    "topic-records-none": "logs/parcels --records none",
    "event-topic": "logs/carts",
    "consumer-offsets": "logs/__consumer_offsets",
    "older-consumer-offsets": "older/__consumer_offsets",
    "manifest-report": "manifest.json",
    "consumer-report": "consumer-metadata.json",
    "orphan-report": "orphan.json",
    "two-reports": "consumer-metadata.json orphan.json",
    "three-reports": "manifest.json consumer-metadata.json orphan.json",
}
#: The values of required parameters. Queries that need others are not recorded.
PARAMETERS = {"group": "readers", "key": "a", "text": "one", "moment": AS_OF}


def run(*words: str) -> tuple[int, str, str]:
    """The exit code, output and errors of ``inspect-db``. A process for each would take minutes."""
    streams = [io.TextIOWrapper(io.BytesIO(), "utf-8") for _ in range(2)]
    sys.argv, code = ["inspect-db", *words], 0
    with redirect_stdout(streams[0]), redirect_stderr(streams[1]):
        try:
            inspect_db()
        except SystemExit as end:
            code = int(end.code or 0)
    for stream in streams:
        stream.seek(0)
    return code, streams[0].read(), streams[1].read()


def make_evidence() -> None:
    """Write everything that ``BUILDS`` names into the working directory."""
    for name in ("logs", "orphaned", "later"):
        shutil.copytree(ROOT / "fixtures/written-by-8a1d6e4/log_dir", name)
    shutil.copytree("logs/parcels", "orphaned/forgotten")
    vectors = json.loads((ROOT / "fixtures/golden/later/vectors.json").read_bytes())
    record = bytes.fromhex(vectors["records"][0]["record_hex"])
    (segment,) = Path("later/parcels").glob("partition_1_*.log")
    segment.write_bytes(len(record).to_bytes(4) + record)
    subprocess.run(["tar", "-xf", ROOT / "fixtures/legacy-august/log_dir.tar.xz"], check=True)
    Path("log_dir").rename("older")
    Path("empty").mkdir()
    Path("broker.yaml").write_text("transactional_id_expiration_ms: 1000\n")
    subprocess.run(
        f"{TAR} -cf logs.tar logs && sleep 0.1 && {TAR} -g state -cf full.tar logs && sleep 0.1 && "
        f"touch logs/parcels/* logs/*.json && {TAR} -g state -cf incremental.tar logs && "
        "rm state full.tar",
        shell=True,
        check=True,
    )
    program = Path(sys.executable).with_name("cursus-storage")
    for report in ("manifest", "consumer-metadata", "orphan"):
        with open(f"{report}.json", "wb") as file:
            words = [program, report, "inspect", "--log-dir", "orphaned"]
            subprocess.run(words, stdout=file, check=True)


def hide(scratch: str, path: str) -> list[str]:
    """Replace the temporary folder in a database, and return the names of its tables and views."""
    with closing(sqlite3.connect(path)) as database:
        kinds = dict(database.execute("select name, type from sqlite_schema").fetchall())
        places = (
            ("build", "log_dir"),
            ("way_out", "text"),
            ("way_out", "command"),
        )
        for table, column in (place for place in places if kinds.get(place[0]) == "table"):
            replaced = f"update {table} set {column} = replace({column}, ?, '/srv/cursus')"
            database.execute(replaced, (scratch,))
        database.executescript("vacuum")
    return [name for name, kind in kinds.items() if kind in {"table", "view"}]


def answers(path: str, tables: list[str]) -> dict[str, Any]:
    """The digest, and the rows or the refusal for every table, view and named query."""
    asked = {
        f"table {name}": ["--sql", f"select * from {name}"]
        for name in tables
        if not name.startswith(("_", "sqlite_", "kept_"))
    }
    for query in json.loads(run("queries", "--json")[1]):
        required = [item["name"] for item in query["parameters"] if item["required"]]
        if set(required) <= set(PARAMETERS):
            given = (f"-p{name}={PARAMETERS[name]}" for name in required)
            asked[f"query {query['name']}"] = [query["name"], *given]
    said = {}
    for name, words in asked.items():
        code, out, err = run("query", path, *words, "--json")
        said[name] = {"words": words} | ({"refusal": err} if code else {"rows": json.loads(out)})
    return {"digest": run("digest", path)[1].split()[0], "answers": said}


def main(version: str) -> None:
    """Write the archive of one version."""
    target = ROOT / "tests" / "stored" / version / "databases.tar.xz"
    if target.exists():
        sys.exit(f"{target} exists. The record of a release is never written again.")
    recorded = {}
    with tempfile.TemporaryDirectory() as scratch, chdir(scratch):
        make_evidence()
        for name, arguments in BUILDS.items():
            path = f"{name}.db"
            words = ["build", *arguments.split(), "-o", path, "--as-of", AS_OF]
            for _ in range(2 if "--update" in words else 1):
                code, _, err = run(*words)
            if code:
                print(f"{name} is not recorded: {err.strip()}")
            else:
                recorded[name] = {"build": arguments} | answers(path, hide(scratch, path))
        Path("answers.json").write_text(json.dumps(recorded).replace(scratch, "/srv/cursus"))
        subprocess.run([*TAR.split(), "--sort=name", "-Jcf", target, "."], check=True)


if __name__ == "__main__":
    main(sys.argv[1])

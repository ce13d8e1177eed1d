"""Unpack the databases that earlier releases built, and the output recorded with them.

The compatibility tests use them to check that this release reads old databases in the same way.
"""

import json
import lzma
import subprocess
import tarfile
from functools import cache
from pathlib import Path

from support import database_help

STORED = Path(__file__).parents[1] / "stored" / "databases"
SCHEMAS = sorted(int(path.name.removeprefix("schema-")) for path in STORED.glob("schema-*"))
OLDER, DAMAGED = "damaged-older-offsets", "damaged-zero-sector"
FIXTURES = (OLDER, DAMAGED, "values-at-the-edge", "offset-goes-backwards")
WITHOUT_RECORDS = f"{DAMAGED}-none"


def content(schema, name, kind="db"):
    return lzma.decompress((STORED / f"schema-{schema}" / f"{name}.{kind}.xz").read_bytes())


@cache
def stored_database(schema, name):
    """Return the path of a read-only database with this schema version."""
    path = database_help.temporary_folder("cursus-released-") / "old.db"
    path.write_bytes(content(schema, name))
    path.chmod(0o400)
    return path


@cache
def recorded_json(schema, name):
    """Return the JSON that was recorded with that database."""
    return json.loads(content(schema, name, "json"))


#: The releases with a database of each kind (tools/record_databases.py).
RELEASES = sorted(path.parent.name for path in STORED.parent.glob("*/databases.tar.xz"))


@cache
def unpack_release(release):
    """Unpack the databases of a release and their evidence, and return the directory."""
    folder = database_help.temporary_folder("cursus-released-")
    archive = STORED.parent / release / "databases.tar.xz"
    subprocess.run(["tar", "--no-same-owner", "-xf", archive, "-C", folder], check=True)
    return folder


@cache
def recorded_output_of(release):
    """Return the output that a release gave for its own databases."""
    return json.loads((unpack_release(release) / "answers.json").read_bytes())


def _kinds(release):
    with tarfile.open(STORED.parent / release / "databases.tar.xz") as archive:
        return [Path(name).stem for name in archive.getnames() if name.endswith(".db")]


KINDS = [(release, kind) for release in RELEASES for kind in _kinds(release)]

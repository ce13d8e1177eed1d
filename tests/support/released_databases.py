"""Databases that earlier releases built, and what these releases said about them."""

import json
import lzma
from functools import cache
from pathlib import Path

from support import database_help

STORED = Path(__file__).parents[1] / "released" / "databases"
SCHEMAS = sorted(int(path.name.removeprefix("schema-")) for path in STORED.glob("schema-*"))
OLDER, DAMAGED = "damaged-older-offsets", "damaged-zero-sector"
FIXTURES = (OLDER, DAMAGED, "values-at-the-edge", "offset-goes-backwards")
WITHOUT_RECORDS = f"{DAMAGED}-none"


def content(schema, name, kind="db"):
    return lzma.decompress((STORED / f"schema-{schema}" / f"{name}.{kind}.xz").read_bytes())


@cache
def stored(schema, name):
    path = database_help.temporary_folder("cursus-released-") / "old.db"
    path.write_bytes(content(schema, name))
    path.chmod(0o400)
    return path


@cache
def recorded(schema, name):
    return json.loads(content(schema, name, "json"))

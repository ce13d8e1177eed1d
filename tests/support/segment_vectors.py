"""Load the golden test vectors of segment files, for storage and replay tests."""

import json
from pathlib import Path
from typing import Any

GOLDEN = Path(__file__).resolve().parents[2] / "fixtures" / "golden"
SEGMENTS = GOLDEN / "segments"
LOGS: list[dict[str, Any]] = json.loads((SEGMENTS / "vectors.json").read_text("utf-8"))["logs"]
OVERRIDES = {
    (item["name"], item["field"]): item["value"]
    for item in json.loads((GOLDEN / "overrides.json").read_text("utf-8"))["overrides"]
    if item["topic"] == "segments"
}
#: Members that say what a writer does, with the reason why they are not judged here.
WRITING = {
    "config": "writing: settings of the broker that wrote the files",
    "files_after": "writing: files after opening, an action and closing",
    "after_dir": "writing: the directory of files_after",
    "append": "writing",
    "compaction": "writing",
    "truncate": "writing",
    "retention": "writing",
}

"""Load the golden test vectors of the transaction journal, for format and storage tests."""

import json
from pathlib import Path
from typing import Any

GOLDEN = Path(__file__).resolve().parents[2] / "fixtures" / "golden"
VECTORS: dict[str, Any] = json.loads((GOLDEN / "journal" / "vectors.json").read_text("utf-8"))
JOURNALS = VECTORS["journal"]
OVERRIDES = {
    item["name"]: item["value"]
    for item in json.loads((GOLDEN / "overrides.json").read_text("utf-8"))["overrides"]
    if item["topic"] == "journal" and item["list"] == "journal"
}

"""Query a recorded database with the installed command, and compare with the recorded rows.

CI runs this script on Windows, where the test suite cannot be installed.
"""

import json
import lzma
import shutil
import subprocess
import sysconfig
import tempfile
from pathlib import Path

RECORDED = (
    Path(__file__).resolve().parents[2]
    / "stored"
    / "databases"
    / "schema-11"
    / "damaged-older-offsets"
)

answers = json.loads(lzma.decompress(RECORDED.with_suffix(".json.xz").read_bytes()))
expected = answers["queries"]["unread"]
with tempfile.TemporaryDirectory() as folder:
    database = Path(folder, "a.db")
    database.write_bytes(lzma.decompress(RECORDED.with_suffix(".db.xz").read_bytes()))
    program = shutil.which("inspect-db", path=sysconfig.get_path("scripts"))
    printed = subprocess.check_output([program, "query", database, "unread", "--json"])
rows = [[row[name] for name in expected["columns"]] for row in json.loads(printed)]
assert rows
assert rows == expected["rows"], rows
print(f"All {len(rows)} rows are as recorded.")

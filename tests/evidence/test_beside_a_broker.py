"""Every command looks at a directory while a real broker works in it.

The broker is never called broken: a command says that it starts clean, or that this
cannot be told. Beside one that only appends and commits it can always be told.
``make soak MINUTES=60`` looks for an hour; the figures are on stdout.
"""

import contextlib
import io
import itertools
import json
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from cursus.cli import storage
from inspect_db.cli import program

pytestmark = pytest.mark.slow

TESTS = Path(__file__).resolve().parents[1]
#: Loads of ``campaigns.crash.load``, and what share of the time is theirs.
LOADS = {"appending": 0.3, "steady": 0.3, "": 0.4}
UNDETERMINED = "undetermined"


@contextlib.contextmanager
def broker(log_dir: Path, pace: str) -> Iterator[subprocess.Popen[str]]:
    """A broker under load in a process of its own."""
    words = [
        sys.executable,
        "-m",
        "campaigns.crash.load",
        str(log_dir),
        "1",
        *([pace] if pace else []),
    ]
    said = log_dir.with_name("said")
    with said.open("w+") as out:
        process = subprocess.Popen(words, stdout=out, cwd=TESTS, text=True)
        try:
            while '["ready"]' not in said.read_text():
                assert process.poll() is None, said.read_text()
                time.sleep(0.05)
            yield process
            assert process.poll() is None, said.read_text()[-500:]
        finally:
            process.kill()
            process.wait()


def output(run: Callable[[list[str]], int], *words: str) -> tuple[int, str, str]:
    """Exit code, stdout and stderr of a command."""
    out, errors = (io.TextIOWrapper(io.BytesIO(), encoding="utf-8") for _ in range(2))
    with contextlib.redirect_stdout(out), contextlib.redirect_stderr(errors):
        code = run(list(words))
    out.seek(0)
    errors.seek(0)
    return code, out.read(), errors.read()


def verdict(target: str) -> str:
    code, out, errors = output(program.run, "verdict", "--json", target)
    assert code in {0, 3, 4, 5, 6}, errors
    found = json.loads(out)
    if found["verdict"] in {"starts_clean", UNDETERMINED}:
        return str(found["verdict"])
    return f"{found['verdict']}: {select_faults(found['findings'])}"


def select_faults(findings: list[dict[str, object]]) -> list[object]:
    return [item for item in findings if item["effect"] in {"refuses", "data_missing", "repairs"}]


def findings(log_dir: str) -> str:
    code, out, errors = output(program.run, "findings", "--json", log_dir)
    assert code == 0, errors
    found = json.loads(out)
    if any(item["effect"] == "unknown" for item in found):
        return UNDETERMINED
    return str(select_faults(found) or "")


def inventory(log_dir: str) -> str:
    code, _, errors = output(program.run, "inventory", "--json", log_dir)
    return "" if code == 0 else errors


def build(log_dir: str, *more: str) -> str:
    database = str(Path(log_dir).with_name("found.db"))
    code, _, errors = output(program.run, "build", log_dir, "-o", database, *more)
    return verdict(database) if code == 0 else errors


def fixture(log_dir: str) -> str:
    drafts = Path(log_dir).with_name("drafts")
    name = f"look-{time.monotonic_ns()}"
    code, _, errors = output(program.run, "fixture", "new", log_dir, name, "--into", str(drafts))
    if code:
        return errors
    effect = json.loads((drafts / name / "case.json").read_text())["broker"]["effect"]
    return str(effect).replace("starts", "starts_clean")


def storage_command(*words: str) -> Callable[[str], str]:
    """A command of ``cursus-storage``."""

    def look(log_dir: str) -> str:
        code, out, errors = output(storage.main, *words, "--log-dir", log_dir)
        if "kept changing" in errors:
            return UNDETERMINED
        if "has no such list" in errors:  # the validation says so only if all else is right
            return ""
        problems = json.loads(out).get("problems") if out else None
        return "" if code == 0 and not problems else f"{errors} {problems}"

    return look


LOOKS: dict[str, Callable[[str], str]] = {
    "verdict": verdict,
    "findings": findings,
    "inventory": inventory,
    "build": build,
    "build --update": lambda log_dir: build(log_dir, "--update"),
    "fixture new": fixture,
    "manifest inspect": storage_command("manifest", "inspect"),
    "consumer-metadata inspect": storage_command("consumer-metadata", "inspect"),
    "orphan inspect": storage_command("orphan", "inspect"),
    "backup validate": storage_command("backup", "validate"),
}


@pytest.mark.parametrize("pace", LOADS)
def test_a_broker_at_work_is_never_called_broken(
    pace: str, tmp_path: Path, pytestconfig: pytest.Config
) -> None:
    log_dir = tmp_path / "log_dir"
    seen: Counter[tuple[str, str]] = Counter()
    wrong: list[str] = []
    with broker(log_dir, pace):
        end = time.monotonic() + 60 * LOADS[pace] * pytestconfig.getoption("--minutes")
        for name in itertools.cycle(LOOKS):
            if time.monotonic() > end:
                break
            found = LOOKS[name](str(log_dir))
            seen[name, found or "starts_clean"] += 1
            if found not in {"", "starts_clean", UNDETERMINED}:
                wrong.append(f"{name}: {found}")
    uncertain = sum(count for (_, found), count in seen.items() if found == UNDETERMINED)
    print(f"\n{pace or 'everything'}: {seen.total()} looks, {uncertain} undetermined")
    assert not wrong, "\n".join(wrong)
    assert pace != "appending" or not uncertain

"""The built wheel in an environment of its own: the plugin is there and works.

Nothing is downloaded: the wheel is built with the setuptools that is installed,
and the new environment sees the dependencies of this one, but not the project.
"""

import json
import os
import re
import site
import subprocess
import sys
import venv
import zipfile
from pathlib import Path

import pytest
from client import typed_examples
from support import database_help as help_
from support.wheel import built_wheel

from inspect_db.sql.catalogue import named_queries

#: What a Datasette in the new environment says of the plugin and of an index.
PROGRAM = """
import asyncio, json, sys
import cursus, inspect_db
from datasette.app import Datasette

async def main(index, evidence):
    datasette = Datasette(
        files=[index],
        metadata={"plugins": {"cursus-storage": {"evidence": evidence}}},
        settings={"sql_time_limit_ms": 60_000},
    )
    await datasette.invoke_startup()
    get = datasette.client.get
    plugins = {item["name"]: item for item in (await get("/-/plugins.json")).json()}
    style = await get("/-/static-plugins/cursus-storage/cursus.css")
    sql = "select payload(file_id, position) from largest_records limit 1"
    rows = (await get("/broker.json", params={"sql": sql})).json()
    print(json.dumps({
        "from": inspect_db.__file__,
        "plugin": plugins["cursus-storage"],
        "style": [style.status_code, style.headers["content-type"]],
        "pages": [
            (await get(path)).status_code
            for path in ("/-/cursus", "/-/cursus/broker/", "/-/cursus/broker/verdict.json",
                         "/-/cursus/broker/group/billing", "/-/cursus/broker/topic/orders/0")
        ],
        "queries": len((await get("/broker.json")).json()["queries"]),
        "read": bool(rows["rows"][0][0]),
    }))

asyncio.run(main(*sys.argv[1:]))
"""


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return built_wheel(tmp_path_factory.mktemp("wheel"))


def test_the_plugin_of_the_wheel_appears_and_works(wheel: Path, tmp_path: Path) -> None:
    home = tmp_path / "environment"
    venv.create(home, with_pip=False, symlinks=True)
    packages = next(home.glob("lib/python*/site-packages"))
    with zipfile.ZipFile(wheel) as packed:  # all that an installer does with a pure wheel
        packed.extractall(packages)
    dependencies = tmp_path / "dependencies"
    dependencies.mkdir()
    for folder in site.getsitepackages():
        for item in Path(folder).iterdir():
            # All but the project itself, and what starts by itself.
            mine = item.name.lower().startswith(("cursus", "__editable__"))
            if not mine and item.suffix != ".pth":
                (dependencies / item.name).symlink_to(item)
    (packages / "dependencies.pth").write_text(f"{dependencies}\n")
    environment = {key: value for key, value in os.environ.items() if key != "PYTHONPATH"}
    arguments = [str(help_.database_of("small-healthy")), str(help_.log_dir("small-healthy"))]
    result = subprocess.run(
        [str(home / "bin" / "python"), "-c", PROGRAM, *arguments],
        cwd=tmp_path,
        env=environment,
        capture_output=True,
        text=True,
        check=False,
        timeout=120,
    )
    assert result.returncode == 0, result.stderr[-2000:]
    found = json.loads(result.stdout)
    assert Path(found["from"]).is_relative_to(home)
    assert found["plugin"]["static"]
    assert found["plugin"]["templates"]
    assert found["style"] == [200, "text/css"]
    assert found["pages"] == [200] * 5
    assert found["queries"] == sum(not query.databases for query in named_queries().values())
    assert found["read"] is True


def test_types_of_the_wheel_accept_good_calls_and_refuse_wrong_ones(
    wheel: Path, tmp_path: Path
) -> None:
    with zipfile.ZipFile(wheel) as packed:
        assert {"cursus/py.typed", "inspect_db/py.typed", "pytest_cursus.py"} <= set(
            packed.namelist()
        )
        packed.extractall(tmp_path / "wheel")
    assert len(typed_examples.ASYNC_EXAMPLES + typed_examples.SYNC_EXAMPLES) >= 40
    modules = ["good.py", "wrong.py"]
    for which, name in enumerate(modules):
        (tmp_path / name).write_text(typed_examples.module(which))
    words = [
        "--strict",
        "--no-incremental",
        "--follow-imports",
        "silent",
        "--config-file",
        os.devnull,
    ]
    found = subprocess.run(
        [sys.executable, "-m", "mypy", *words, *modules],
        cwd=tmp_path,
        env={**os.environ, "MYPYPATH": str(tmp_path / "wheel")},
        capture_output=True,
        text=True,
        check=False,
    )
    assert found.returncode == 1, found.stdout + found.stderr
    errors = re.findall(r"^(\w+\.py):(\d+): error", found.stdout, re.MULTILINE)
    wrong = typed_examples.module(1).splitlines()
    calls = {n for n, line in enumerate(wrong, 1) if line.startswith("    ")}
    assert {(name, int(line)) for name, line in errors} == {("wrong.py", line) for line in calls}

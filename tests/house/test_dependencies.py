"""A dependency is declared when it is imported, and only then."""

import ast
import re
import sys
import tomllib
from pathlib import Path

from house.syntax import nodes

ROOT = Path(__file__).resolve().parents[2]
#: Packages whose import has another name.
IMPORTED_AS = {"pyyaml": "yaml"}
#: Datasette brings these; only its plugin uses them.
OF_DATASETTE = {"jinja2", "markupsafe"}


def declared() -> set[str]:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    extras = project["optional-dependencies"]
    names = [
        re.split(r"[<>=~!\[ ]", item)[0].lower().replace("-", "_")
        for item in [*project["dependencies"], *extras["serve"], *extras["fleet"]]
    ]
    return {IMPORTED_AS.get(name, name) for name in names}


def imported() -> set[str]:
    found: set[str] = set()
    for path in [*ROOT.glob("cursus/**/*.py"), *ROOT.glob("inspect_db/**/*.py")]:
        for node in nodes(path.read_text("utf-8")):
            if isinstance(node, ast.Import):
                found.update(alias.name for alias in node.names)
            elif isinstance(node, ast.ImportFrom) and node.module:
                found.add(node.module)
    names = {name.partition(".")[0] for name in found}
    return names - set(sys.stdlib_module_names) - {"cursus", "inspect_db", "pytest_cursus"}


def test_what_is_imported_is_declared_and_the_other_way_round() -> None:
    assert imported() - OF_DATASETTE == declared()

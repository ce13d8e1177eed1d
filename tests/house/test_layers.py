"""Imports only go down, and no modules import each other in a cycle.

Imports inside functions, under ``TYPE_CHECKING`` and by name count, too.
"""

import ast
from collections.abc import Collection, Iterator, Mapping
from functools import cache
from graphlib import CycleError, TopologicalSorter
from itertools import accumulate

import pytest
from house.syntax import ROOT, SOURCES, is_name, nodes

#: The parts from the bottom up, as in docs/design.md, each with the parts that it may import.
#: Importing a part permits what that part may import, too.
BELOW = {
    "cursus.layout": "",
    "cursus.console": "",
    "cursus.catalogue": "",
    "cursus.formats": "layout console catalogue",
    "cursus.host": "formats",
    "cursus.wire": "formats",
    "cursus.settings": "host",
    "cursus.replay": "wire settings",
    "cursus.evidence": "replay",
    "cursus.storage": "replay",
    "cursus.broker": "evidence storage",
    "cursus.backup": "evidence storage",
    "cursus.server": "broker backup",
    "cursus.client": "wire host",
    "cursus.restore": "client",
    "cursus.official": "client",
    "cursus.config": "official",
    "cursus.errors": "official",
    "cursus.types": "official",
    "cursus": "config errors types",
    "cursus.testing": "server",
    "cursus.cli": "server restore",
    "inspect_db": "evidence",
}
ALLOWED: dict[str, set[str]] = {}
for _part, _names in BELOW.items():
    _direct = {f"cursus.{name}" for name in _names.split()}
    ALLOWED[_part] = _direct.union(*(ALLOWED[it] for it in _direct))
#: The startup check only computes, and the inspector reads files.
ALLOWED["cursus.replay"] -= {"cursus.host"}
ALLOWED["inspect_db"] -= {"cursus.wire"}
#: Only its commands and the recovery talk to a running broker.
TALKING = {"cursus.wire", "cursus.client", "cursus.cli"}


def part_of(module: str) -> str:
    """The layer of a module."""
    return "inspect_db" if module.startswith("inspect_db") else ".".join(module.split(".")[:2])


def names_in(source: str, modules: Collection[str]) -> Iterator[str]:
    """Yield the names that a module imports."""
    texts = {
        node.value
        for node in nodes(source)
        if isinstance(node, ast.Constant) and isinstance(node.value, str)
    }
    for node in nodes(source):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert not node.level, "imports are absolute, so that this test sees them"
            for alias in node.names:
                inner = f"{node.module}.{alias.name}"
                yield inner if inner in modules else node.module
        elif isinstance(node, ast.Call) and imports_by_name(node.func):
            # A computed part of the name can be any text of this module, such as a command name.
            name = node.args[0]
            parts = name.values if isinstance(name, ast.JoinedStr) else [name]
            for text in texts - {"__main__"}:
                word = text.replace("-", "_")
                yield "".join(p.value if isinstance(p, ast.Constant) else word for p in parts)


def imports_by_name(function: ast.expr) -> bool:
    names = ("import_module", "importlib.import_module", "__import__")
    return any(is_name(function, name) for name in names)


def imports(sources: Mapping[str, str]) -> dict[str, set[str]]:
    """The other modules of the project that each module imports. Do not change the result."""
    return _find_imports(tuple(sources.items()))


@cache
def _find_imports(items: tuple[tuple[str, str], ...]) -> dict[str, set[str]]:
    sources = dict(items)
    return {
        module: (set(names_in(source, sources)) & sources.keys()) - {module}
        for module, source in sources.items()
    }


def upward(sources: Mapping[str, str]) -> list[tuple[str, str]]:
    """All imports that the layers do not permit."""
    found = []
    for module, imported in imports(sources).items():
        allowed = {part_of(module), "cursus"} | ALLOWED[part_of(module)]
        if module.startswith(("inspect_db.cli.", "inspect_db.__main__")):
            allowed |= TALKING
        elif module.startswith("inspect_db.recovery."):
            allowed |= TALKING | {"cursus.restore"}
            imported = imported - {"cursus.server.child_launcher"}  # it imports no broker
        found += [(module, name) for name in sorted(imported) if part_of(name) not in allowed]
    return found


def cycle(sources: Mapping[str, str]) -> list[str]:
    """The modules of one import cycle, or an empty list."""
    try:
        TopologicalSorter(imports(sources)).prepare()
    except CycleError as error:
        return error.args[1][1:]
    return []


def test_imports_go_down_only() -> None:
    assert not upward(SOURCES)


#: The subpackages of each package from the bottom up, as in docs/design.md.
SUBPACKAGES = {
    "cursus.formats": "json segment consumer_offsets metadata recovery",
    "cursus.replay": "rows survey checks changes judging",
    "cursus.evidence": "fs scan repair",
    "cursus.storage": "disk log metadata",
    "cursus.broker": "partition coordinator",
    "cursus.server": "context commands network monitoring",
    "cursus.client": "network producer consumer",
    "inspect_db.salvage": "metadata reading backups commits consumers writing",
}


@pytest.mark.parametrize("package", SUBPACKAGES)
def test_a_subpackage_imports_only_those_before_it(package: str) -> None:
    order = SUBPACKAGES[package].split()
    folder = ROOT.joinpath(*package.split("."))
    assert {it.parent.name for it in folder.glob("*/__init__.py")} == set(order)
    level = {
        module: n
        for n, name in enumerate(order)
        for module in SOURCES
        if module.startswith(f"{package}.{name}.")
    }
    found = imports(SOURCES)
    assert not [(it, name) for it in level for name in found[it] if level.get(name, -1) > level[it]]


#: The parts of ``cursus.replay`` from the bottom up. All other modules are below these.
REPLAY_ORDER = (
    {"survey"},
    {"scan", "index_check"},
    {"checks"},
    {"changes", "older_generations", "release", "later_start"},
    {
        "startup",
        "judging",
        "plan",
        "partial",
        "clean_stop",
        "cross_checks",
        "suspects",
        "verdict_text",
        "offset_gaps",
        "record_counts",
        "unmatched_segments",
        "unsynced_tail",
        "written_files",
    },
)


def test_imports_inside_replay_go_down_only() -> None:
    level = {
        module: next((n for n, row in enumerate(REPLAY_ORDER) if module.split(".")[2] in row), -1)
        for module in SOURCES
        if module.startswith("cursus.replay.")
    }
    found = imports(SOURCES)
    assert set(level.values()) == set(range(-1, len(REPLAY_ORDER)))
    assert not [
        (module, name)
        for module in level
        for name in found[module]
        if level.get(name, -1) > level[module]
    ]


#: The layers of ``inspect_db`` from the bottom up, as in docs/design.md. A module
#: may import its own layer and those below.
INSPECTOR_ORDER = (
    "failure values user_times schema syntax offsets",
    "sources migrations result_cells extras",
    "db",
    "check sql",
    "salvage",
    "bootstrap",
    "incident recovery",
    "load",
    "opened models pages files diff fleet",
    "fixtures datasette",
    "report",
    "cli __main__",
)


def layer_of(module: str) -> int:
    layers = {name: n for n, row in enumerate(INSPECTOR_ORDER) for name in row.split()}
    package = module.split(".")[1]
    assert package in layers, f"add {package} to INSPECTOR_ORDER here, and to docs/design.md"
    return layers[package]


def test_imports_inside_the_inspector_go_down_only() -> None:
    found = imports(SOURCES)
    layer = {module: layer_of(module) for module in SOURCES if module.startswith("inspect_db.")}
    assert not [
        (module, name)
        for module in layer
        for name in sorted(found[module])
        if layer.get(name, -1) > layer[module]
    ]


def list_parents(module: str) -> list[str]:
    """``a.b.c`` gives ``a``, ``a.b`` and ``a.b.c``."""
    return list(accumulate(module.split("."), "{}.{}".format))


def test_no_two_packages_import_each_other() -> None:
    """This holds at every depth, also for the subpackages of ``pages``."""
    siblings: dict[str, set[str]] = {}
    packages = {module.rpartition(".")[0] for module in SOURCES}
    for module, imported in imports(SOURCES).items():
        for name in imported:
            for own, other in zip(list_parents(module), list_parents(name), strict=False):
                if own != other:
                    if {own, other} <= packages:
                        siblings.setdefault(own, set()).add(other)
                    break
    assert "inspect_db.pages.consumers" in siblings["inspect_db.pages.storage"]
    TopologicalSorter(siblings).prepare()  # raises an error that names the cycle


def test_no_packages_of_the_inspector_import_each_other() -> None:
    packages: dict[str, set[str]] = {}
    for module, imported in imports(SOURCES).items():
        if module.startswith("inspect_db."):
            own = module.split(".")[1]
            others = {it.split(".")[1] for it in imported if it.startswith("inspect_db.")}
            packages.setdefault(own, set()).update(others - {own})
    assert len(list(TopologicalSorter(packages).static_order())) == len(packages)


def test_the_design_shows_the_layers_of_the_inspector() -> None:
    text = (ROOT / "docs" / "design.md").read_text("utf-8")
    section = text.split("### Layers of the inspector")[1].split("\n#")[0]
    rows = [line.split("|")[1] for line in section.splitlines() if line.startswith("| `")]
    shown = [" ".join(row.split("`")[1::2]).replace("/", ".") for row in rows]
    assert shown == list(INSPECTOR_ORDER)


def test_there_is_no_import_cycle() -> None:
    assert not cycle(SOURCES)


def test_the_commands_count_as_imports_of_their_programs() -> None:
    found = imports(SOURCES)
    assert "cursus.cli.serve" in found["cursus.cli.main"]
    assert "inspect_db.cli.bootstrap_plan" in found["inspect_db.cli.program"]


@pytest.mark.parametrize(
    "source",
    [
        "import cursus.storage.disk.durable",
        "from cursus.storage.disk.durable import Durable",
        "def f():\n    from cursus.storage.disk import durable",
        "if TYPE_CHECKING:\n    from cursus.storage.disk.durable import Durable",
        "importlib.import_module('cursus.storage.disk.durable')",
        "NAME = 'cursus.storage.disk.durable'\n__import__(NAME)",
        "for name in ['durable']:\n    import_module(f'cursus.storage.disk.{name}')",
    ],
)
def test_the_test_sees_an_upward_import_and_a_cycle(source: str) -> None:
    made_up = {
        "cursus.storage.disk.durable": "from cursus.storage.disk import locks",
        "cursus.storage.disk.locks": "import cursus.replay.plan",
        "cursus.replay.plan": "",
    }
    assert (upward(made_up), cycle(made_up)) == ([], [])
    made_up["cursus.replay.plan"] = source
    assert upward(made_up) == [("cursus.replay.plan", "cursus.storage.disk.durable")]
    assert set(cycle(made_up)) == set(made_up)

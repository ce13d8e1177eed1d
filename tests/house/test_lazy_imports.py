"""A lazy import fails only when its name is used, so a test must use every one."""

import ast
from importlib import import_module

from house.syntax import SOURCES, nodes

#: The tests with Datasette's pre-release use its names.
ONLY_IN_NEXT_DATASETTE = "datasette.resources"
#: These run for weeks, in signal handlers or at the exit, where an import can fail.
EAGER = tuple(
    f"cursus.{name}"
    for name in ("backup", "broker", "client", "formats", "server", "storage", "wire")
)


def list_lazy_imports(source):
    return [node for node in nodes(source) if getattr(node, "is_lazy", False)]


def test_every_lazy_name_resolves():
    resolved = set()
    for name, source in SOURCES.items():
        for statement in list_lazy_imports(source):
            if getattr(statement, "module", None) == ONLY_IN_NEXT_DATASETTE:
                continue
            for alias in statement.names:
                if isinstance(statement, ast.Import):
                    import_module(alias.name)
                bound = alias.asname or alias.name.partition(".")[0]
                getattr(import_module(name), bound)
                resolved.add(f"{name}:{bound}")
    assert {"cursus:Producer", "cursus.cli.output:json"} < resolved


def test_the_broker_the_live_copy_and_the_client_import_eagerly():
    lazy = [name for name, source in SOURCES.items() if list_lazy_imports(source)]
    assert [name for name in lazy if name.startswith(EAGER)] == []

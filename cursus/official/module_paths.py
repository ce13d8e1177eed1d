"""Let programs import the modules of this package under their paths in ``cursus-client``.

A file for each path would hide the architecture among the entries of ``cursus``. Only ``config``,
``errors`` and ``types`` have one, because the manual shows them and type checkers need a file.
"""

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType

_MODULES = {
    f"cursus.{name}": f"cursus.official.{name}"
    for name in (
        "admin",
        "async_consumer",
        "async_eventstore",
        "async_producer",
        "consumer",
        "eventstore",
        "metrics",
        "offsets",
        "producer",
        "transaction",
    )
}


class _Aliases:
    """The finder and the loader of these paths. Python asks it only for a path without a file."""

    def find_spec(self, name: str, path: object, target: object = None) -> ModuleSpec | None:
        if name not in _MODULES:
            return None
        return ModuleSpec(name, self)  # type: ignore[arg-type]  # importlib.abc is slow to import

    def create_module(self, spec: ModuleSpec) -> None:
        """Let Python create an empty module."""

    def exec_module(self, module: ModuleType) -> None:
        sys.modules[module.__name__] = import_module(_MODULES[module.__name__])


def install() -> None:
    """Make the paths importable."""
    sys.meta_path.append(_Aliases())

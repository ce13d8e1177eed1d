"""Tell a user how to install the optional extra that a command needs."""

import importlib.util
import os
import sys
from typing import Final

from inspect_db.failure import Failure

_MODULES: Final = {"serve": ("datasette",), "fleet": ("pyarrow", "duckdb", "distributed")}
#: The user's ``pip`` does not reach the environments of these installers. Each leaves a file there.
_INSTALLERS: Final = {
    "uv-receipt.toml": "uv tool install --force",
    "pipx_metadata.json": "pipx install --force",
}


def require_module(module: str) -> None:
    """Raise :class:`Failure` if this module of an extra is missing."""
    if importlib.util.find_spec(module) is not None:
        return
    # The installed extras are named too, because uv would remove them otherwise.
    extras = [
        extra
        for extra, modules in _MODULES.items()
        if module in modules or all(map(importlib.util.find_spec, modules))
    ]
    receipts = (name for name in _INSTALLERS if os.path.exists(os.path.join(sys.prefix, name)))
    command = _INSTALLERS.get(next(receipts, ""), "pip install")
    raise Failure(
        f"the Python package {module} is not installed; install this program with its extra, "
        f"from the path of your clone or wheel: {command} '/path/to/clone[{','.join(extras)}]'"
    )

"""Imitate macOS or Windows in a subprocess, for the tests in tests/portability.

The project's modules get stand-ins for ``os``, ``sys`` and the others, which lack every name that
typeshed denies to the system. The standard library and the dependencies keep the real modules,
because they must still run on Linux. :func:`imitation` copies this file as ``sitecustomize``.
"""

import builtins
import errno
import json
import os
import sys
from types import ModuleType

OURS = {"cursus", "inspect_db", "pytest_cursus"}
#: The modules that get a stand-in, if the system has them at all.
MODULES = (
    "os sys signal socket select errno time mmap ctypes fcntl resource pwd grp termios tty pty"
)
#: The values on the real systems.
F_FULLFSYNC, O_BINARY = 51, 0x8000
#: What the C library of Linux has, and that of macOS has not.
LINUX_CALLS = {
    "prctl",
    "renameat2",
    "syncfs",
    "statx",
    "mallopt",
    "malloc_trim",
    "capget",
    "capset",
}
#: If this variable names a file, each ``fsync`` and ``F_FULLFSYNC`` on macOS adds a line to it.
SYNCS = "IMITATED_SYNCS"


def imitation(platform, folder):
    """The environment of a process that believes to run on ``darwin`` or ``win32``."""
    from pathlib import Path

    lacking = {}
    for module in MODULES.split():
        there = _names(module, platform)
        lacking[module] = sorted(_names(module, "linux") - there) if there else None
    call = f"\ninstall({platform!r}, json.loads({json.dumps(lacking)!r}))\n"
    (folder / "sitecustomize.py").write_text(Path(__file__).read_text() + call)
    return os.environ | {"PYTHONPATH": str(folder)}


def _names(module, platform):
    """The names that typeshed gives a module on a platform."""
    import ast
    from importlib.resources import files
    from types import SimpleNamespace

    stubs = files("mypy") / "typeshed" / "stdlib"
    stub = stubs / module / "__init__.pyi" if (stubs / module).is_dir() else stubs / f"{module}.pyi"
    facts = {"sys": SimpleNamespace(platform=platform, version_info=sys.version_info)}

    def defined(body):
        for node in body:
            if isinstance(node, ast.If):
                holds = eval(ast.unparse(node.test), facts)
                yield from defined(node.body if holds else node.orelse)
            elif isinstance(node, ast.FunctionDef | ast.ClassDef):
                yield node.name
            elif isinstance(node, ast.AnnAssign):
                yield node.target.id
            elif isinstance(node, ast.Assign):
                yield node.targets[0].id
            elif isinstance(node, ast.ImportFrom):
                yield from (alias.asname for alias in node.names if alias.asname)

    return {name for name in defined(ast.parse(stub.read_text()).body) if name[0] != "_"}


class StandIn(ModuleType):
    """A module without the names ``lacking``, and with those of ``changed``."""

    def __init__(self, real, lacking, changed):
        super().__init__(real.__name__)
        vars(self).update(changed, _real=real, _lacking=set(lacking))

    def __getattr__(self, name):
        if name in self._lacking:
            raise AttributeError(f"module {self.__name__!r} has no attribute {name!r}")
        return getattr(self._real, name)

    def __setattr__(self, name, value):
        setattr(self._real, name, value)


def install(platform, lacking):
    """Give the stand-ins to every module of the project that is imported from now on."""
    real_import, stand_ins = builtins.__import__, {}
    changes = {"darwin": _changes_of_macos, "win32": _changes_of_windows}[platform]()
    changes["sys"] = {"platform": platform}
    for name in ("stat", "lstat", "readlink"):  # these raise no audit event
        changes["os"][name] = _without_proc(changes["os"].get(name, getattr(os, name)))

    def imported(name, globals=None, locals=None, fromlist=(), level=0):
        # A C function that needs a module passes the globals of its caller, and a list.
        if name not in lacking or isinstance(fromlist, list) or not _is_ours(globals or {}):
            return real_import(name, globals, locals, fromlist, level)
        if lacking[name] is None:
            raise ModuleNotFoundError(f"No module named {name!r}", name=name)
        if name not in stand_ins:
            stand_ins[name] = StandIn(real_import(name), lacking[name], changes.get(name, {}))
        return stand_ins[name]

    def audit(event, arguments):
        if event in {"open", "os.listdir", "os.scandir"}:
            frame = sys._getframe().f_back  # none if Python itself opens a script
            while frame and frame.f_globals.get("__name__") in {"pathlib", "tempfile", __name__}:
                frame = frame.f_back
            if frame and _is_ours(frame.f_globals):
                _refuse_proc(arguments[0])

    builtins.__import__ = imported
    sys.addaudithook(audit)


def _is_ours(names):
    spec = names.get("__spec__")  # `python -m` changes `__name__`
    return spec is not None and spec.name.partition(".")[0] in OURS


def _error(number):
    return OSError(number, os.strerror(number))


def _refuse_proc(path):
    if not isinstance(path, int | None) and os.fsdecode(path).startswith(
        ("/proc/", "/sys/", "/dev/shm")
    ):
        raise _error(errno.ENOENT)


def _without_proc(call):
    def checked(path, **options):
        _refuse_proc(path)
        return call(path, **options)

    return checked


def _changes_of_macos():
    import ctypes
    import fcntl
    import resource
    import socket

    def sync(how, descriptor):
        if SYNCS in os.environ:
            with open(os.environ[SYNCS], "a") as file:
                print(how, file=file)
        os.fsync(descriptor)

    def control(descriptor, request, *more):
        if request == F_FULLFSYNC:
            return sync("F_FULLFSYNC", descriptor)
        return fcntl.fcntl(descriptor, request, *more)

    class Library(ctypes.CDLL):
        def __getitem__(self, name):
            if name in LINUX_CALLS:
                raise AttributeError(f"{name}: symbol not found")
            if name == "renameatx_np":  # RENAME_EXCL is RENAME_NOREPLACE
                rename = super().__getitem__("renameat2")
                return lambda *given: rename(*given[:4], {4: 1}[given[4].value])
            return super().__getitem__(name)

    class Socket(socket.socket):
        def __init__(self, family=-1, kind=-1, *more, **options):
            if kind == socket.SOCK_SEQPACKET:
                raise _error(errno.EPROTONOSUPPORT)
            super().__init__(family, kind, *more, **options)

    def set_limit(which, limits):
        if which == resource.RLIMIT_NOFILE and limits[0] > 10_240:  # kern.maxfilesperproc
            raise ValueError("current limit exceeds maximum limit")
        resource.setrlimit(which, limits)

    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    resource.setrlimit(resource.RLIMIT_NOFILE, (256, hard))
    return {
        "os": {"fsync": lambda descriptor: sync("fsync", descriptor)},
        "fcntl": {"F_FULLFSYNC": F_FULLFSYNC, "fcntl": control},
        "ctypes": {"CDLL": Library},
        "socket": {"socket": Socket},
        "resource": {"setrlimit": set_limit},
    }


def _changes_of_windows():
    import asyncio

    as_text = set()

    def by_path(call):
        def checked(path, *more, dir_fd=None, **options):
            if dir_fd is not None:
                raise NotImplementedError("dir_fd unavailable on this platform")
            return call(path, *more, **options)

        return checked

    def open_file(path, flags, *more):
        if os.path.isdir(path):
            raise _error(errno.EACCES)
        descriptor = os.open(path, flags & ~O_BINARY, *more)
        (as_text.discard if flags & O_BINARY else as_text.add)(descriptor)
        return descriptor

    def read(descriptor, length):
        data = os.read(descriptor, length)
        if descriptor in as_text:
            return data.partition(b"\x1a")[0].replace(b"\r\n", b"\n")
        return data

    def no_library(name, **_options):
        raise TypeError(f"argument of type {type(name).__name__!r} is not iterable")

    def no_signals(*_arguments):
        raise NotImplementedError

    asyncio.SelectorEventLoop.add_signal_handler = no_signals
    calls = {name: by_path(getattr(os, name)) for name in ("stat", "lstat", "unlink", "mkdir")}
    return {
        "os": calls
        | {"name": "nt", "O_BINARY": O_BINARY, "open": by_path(open_file), "read": read},
        "ctypes": {"CDLL": no_library},
    }

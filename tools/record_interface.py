"""Print the public interface of the installed Cursus, so that a test can hold later versions to it.

    python tools/record_interface.py > tests/released/VERSION/interface.txt

To record an earlier release, run this file with the Python of that release. Each line is
``KIND NAME: WORD...``, and a later version must still offer every word. A ``call`` line is a
signature: ``=`` marks a parameter that has a default. docs/compatibility.md says what is public.
"""

from __future__ import annotations

import asyncio
import inspect
import io
import json
import re
import socket
import subprocess
import sys
import tarfile
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout, suppress
from functools import cached_property, partial
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from pkgutil import resolve_name
from typing import Any

import click

ROOT = Path(__file__).resolve().parents[1]
SAMPLE = ROOT / "fixtures/damaged-length-bit-flip/log_dir.tar.xz"
PROGRAMS = {"cursus": "cursus.cli.main:main", "inspect-db": "inspect_db.cli.program:cli"}
STORAGE_COMMANDS = (
    "manifest inspect",
    "consumer-metadata inspect",
    "orphan inspect",
    "orphan archive",
    "backup validate",
)
#: Commands of ``cursus``, which run in this order against an empty broker.
CLIENT_COMMANDS = """
    topic create t --partitions 1 --json; topic alter t --partitions 2 --json; group register g t;
    produce t --partition 0 -f {lines}; consume t --from 0 --until end --jsonl;
    topic list --json; topic describe t --json;
    offset reset g --to 1 --partition 0 --execute --json; offset get g --json;
    group list --json; group describe g --json; ping --json; topic truncate t --yes --json;
    topic delete t --yes --json
"""
#: Public modules, and single public names as ``module:name``.
PYTHON = """
    cursus cursus.admin cursus.async_consumer cursus.async_eventstore cursus.async_producer
    cursus.config cursus.consumer cursus.errors cursus.eventstore cursus.metrics cursus.offsets
    cursus.producer cursus.transaction cursus.types cursus.client cursus.client.sync
    cursus.broker.runtime cursus.broker.blocking cursus.broker.settings cursus.broker.storage
    cursus.storage.errors cursus.storage.blocking_log cursus.storage.log_settings:LogSettings
    cursus.formats.record:Record cursus.replay.startup:plan
    cursus.replay.plan:Plan cursus.replay.startup_config:StartupConfig cursus.wire.batch
    cursus.wire.command cursus.wire.connection cursus.wire.frame:Command cursus.testing
    inspect_db inspect_db.opened inspect_db.failure inspect_db.models inspect_db.values:from_name
    inspect_db.load:BuildOptions cursus.storage.disk.locks:StorageLockedError
    cursus.broker.coordinator:Owner cursus.broker.coordinator:StageRequest
"""
_PROTOCOLS = {"__enter__", "__aenter__", "__iter__", "__aiter__", "__len__", "__await__"}
#: JSON objects whose keys are data, such as the codes of findings.
_KEYED_BY_DATA = {"details", "detail"}

Interface = dict[str, list[str]]


class Installed:
    """Look up each part of the interface by name, as a program would. Aliases are found too."""

    def __init__(self, scratch: Path) -> None:
        self._scratch = scratch
        self._log_dir = scratch / "log_dir"
        self._database = str(scratch / "sample.db")
        with tarfile.open(SAMPLE) as archive:
            archive.extraction_filter = getattr(tarfile, "data_filter", None)  # from Python 3.11.4
            archive.extractall(scratch / "unpacked")
        next((scratch / "unpacked").rglob("__consumer_offsets")).parent.rename(self._log_dir)
        _inspect_db("build", str(self._log_dir), "-o", self._database, "--jobs", "1")

    def subjects(self) -> Iterator[str]:
        """Everything that this version lists as public."""
        schema_objects = _private(
            "inspect_db.schema:schema_objects", "inspect_db.database:schema_objects"
        )
        named_queries = _private(
            "inspect_db.sql.catalogue:named_queries", "inspect_db.queries_catalogue:named_queries"
        )

        for program, place in PROGRAMS.items():
            if _exists(place):
                yield from self._commands(program)
        yield from (f"storage {name}" for name in STORAGE_COMMANDS)
        yield from (f"query {name}" for name in sorted(named_queries()))
        yield from (f"relation {name}" for name in sorted(schema_objects()))
        yield from (f"json {name}" for name in self._json)
        yield "routes browser"
        yield from self._row_addresses()
        if _exists("cursus.server"):
            yield from (f"broker {part}" for part in ("settings", "commands", "metrics"))
        seen: set[object] = set()
        for place in filter(_exists, PYTHON.split()):
            yield from self._python(place, seen)

    def words(self, subject: str) -> list[str]:
        """What ``subject`` offers. Raises an exception if it does not exist."""
        kind, name = subject.split(" ", 1)
        return list(getattr(self, f"_of_{kind}")(name))

    def _commands(self, path: str) -> Iterator[str]:
        yield f"command {path}"
        command = _command(path)
        if isinstance(command, click.Group):
            for name in command.list_commands(click.Context(command)):
                yield from self._commands(f"{path} {name}")

    def _of_command(self, path: str) -> Iterator[str]:
        arguments = 0
        for parameter in _command(path).params:
            names = [*parameter.opts, *parameter.secondary_opts]
            if isinstance(parameter, click.Option):
                yield from (name + ("" if parameter.is_flag else "=") for name in names)
            else:
                arguments += 1
                names = [f"<{arguments}>"]
                yield names[0]
            yield from (f"{names[-1]}={one}" for one in getattr(parameter.type, "choices", ()))

    def _of_storage(self, name: str) -> list[str]:
        from cursus.cli.storage import main

        text = "".join(_printed(main, [*name.split(), "--help"]))
        return sorted({f"--{flag}" for flag in re.findall(r"\s--?([a-z][a-z-]+)", text)})

    def _rows(self, sql: str, values: dict[str, Any]) -> tuple[list[str], Any]:
        """The column names and the first row of a statement."""
        execute = _private("inspect_db.sql.session:execute", "inspect_db.queries_catalogue:execute")
        questioned = _private(
            "inspect_db.sql.session:open_for_queries",
            "inspect_db.sql.session:questioned",
            "inspect_db.questions:questioned",
        )

        attached = [{"backup": self._database}] if "backup" in values else []
        with questioned(self._database, str(self._log_dir), *attached) as connection:
            columns, rows = execute(connection, sql, values)
            return list(columns), next(iter(rows), None)

    def _of_query(self, name: str) -> list[str]:
        get = _private("inspect_db.sql.catalogue:get", "inspect_db.queries_catalogue:get")

        # Where programs read the answer, a query also has the columns of earlier releases.
        has_old = "deprecated_columns" in inspect.signature(get).parameters
        query = get(name, deprecated_columns=True) if has_old else get(name)
        values = {one.name: 1 for one in query.parameters}
        optional = [f":{one.name}=" for one in query.parameters if not one.required]
        return [*(f":{name}" for name in values), *optional, *self._rows(query.sql, values)[0]]

    def _of_relation(self, name: str) -> list[str]:
        return self._rows(f'select * from "{name}" limit 0', {})[0]

    def _of_routes(self, _: str) -> list[str]:
        routes = _private("inspect_db.datasette.routes:ROUTES", "inspect_db.datasette.pages:ROUTES")
        return [re.sub(r"\?P<\w+>", "", pattern) for pattern, _ in routes]

    def _row_addresses(self) -> Iterator[str]:
        """The tables of the sample whose rows have pages. Datasette fails on some keys."""
        sql = (
            "select json_group_array(name || '/' || coalesce((select group_concat(name) from ("
            "select name from pragma_table_info(t.name) where pk order by pk)), 'rowid')) "
            "from sqlite_master as t where type = 'table' and name not glob '_*'"
        )
        for address in sorted(json.loads(self._rows(sql, {})[1][0])):
            with suppress(LookupError):
                if not address.startswith("sqlite_") and self._of_row(address):
                    yield f"row {address}"

    def _of_row(self, address: str) -> list[str]:
        """The JSON keys of Datasette's page for a row. ``address`` is ``TABLE/COLUMN,COLUMN``."""
        from datasette.utils import tilde_encode

        table, key = address.split("/")
        values = self._rows(f'select {key} from "{table}" limit 1', {})[1]
        if values is None:
            raise LookupError(f"{table} has no rows")
        path = f"/sample/{table}/{','.join(tilde_encode(str(value)) for value in values)}"
        return sorted(self._get(f"{path}.json"))

    def _of_broker(self, part: str) -> list[str]:
        if part == "commands":
            places = "cursus.server.commands.registry:COMMANDS", "cursus.server.registry:COMMANDS"
            return sorted(one.name for one in _private(*places))
        if part == "metrics":
            places = "cursus.server.monitoring.metrics:METRICS", "cursus.server.metrics:METRICS"
            return sorted(_private(*places))
        settings = resolve_name("cursus.server.settings:SETTINGS").items()
        names = [(key, one.json_key, one.flag, one.variable) for key, one in settings]
        return [name for four in names for name in four if name]

    def _of_json(self, name: str) -> list[str]:
        return sorted(self._json[name])

    @cached_property
    def _json(self) -> dict[str, set[str]]:
        """The keys of each kind of object in the JSON of commands and pages."""
        log_dir = str(self._log_dir)
        commands = {name: [log_dir] for name in ("verdict", "findings", "inventory")}
        commands["queries"] = []
        if _exists("inspect_db.cli.salvage"):
            commands["bootstrap-plan"] = [log_dir]
            commands["salvage"] = [log_dir, "-o", str(self._scratch / "saved")]
        found: dict[str, set[str]] = defaultdict(set)
        for name, arguments in commands.items():
            _collect_keys(json.loads(_inspect_db(name, *arguments, "--json")), name, found)
        for name, document in self.pages.items():
            _collect_keys(document, f"/{name}", found)
        if _exists(PROGRAMS["cursus"]):
            for name, text in self._client_output():
                _collect_keys(json.loads(text), f"cursus {name}", found)
        return dict(found)

    def _client_output(self) -> Iterator[tuple[str, str]]:
        lines = self._scratch / "lines"
        lines.write_text("one\n")
        main = partial(_command("cursus").main, standalone_mode=False)
        with _broker(self._scratch / "served") as address:
            for line in CLIENT_COMMANDS.split(";"):
                words = [word.format(lines=lines) for word in line.split()]
                out, _ = _printed(main, [*words, "--broker", address])
                if "--json" in line:
                    yield " ".join(word for word in words[:2] if word[1:].isalpha()), out

    @cached_property
    def pages(self) -> dict[str, Any]:
        """The JSON document of one page of each kind."""
        first = "select file_id from files where path like 'orders/%.log' order by path"
        pages = {
            "overview": "overview",
            "verdict": "verdict",
            "inventory": "inventory",
            "group": "group/billing",
            "topic": "topic/orders",
            "partition": "topic/orders/0",
            "record": f"record/{self._rows(first, {})[1][0]}/0",
        }
        return {name: self._get(f"/-/cursus/sample/{path}.json") for name, path in pages.items()}

    @cached_property
    def _datasette(self) -> Any:
        instance = _private("inspect_db.datasette.server:instance", "inspect_db.serving:instance")
        return instance(self._database, str(self._log_dir))

    def _get(self, path: str) -> Any:
        async def get() -> Any:
            await self._datasette.invoke_startup()
            answer = await self._datasette.client.get(path)
            if answer.status_code != 200:
                raise LookupError(f"{path} has status {answer.status_code}")
            return answer.json()

        return asyncio.run(get())

    def _python(self, place: str, seen: set[object]) -> Iterator[str]:
        module, _, only = place.partition(":")
        if not only:
            yield f"module {module}"
        for name in [only] if only else _exported(module):
            value = resolve_name(f"{module}:{name}")
            if not callable(value) or not _ours(value) or value in seen:
                continue
            seen.add(value)
            if inspect.isclass(value):
                yield f"class {module}:{name}"
                for member in self._of_class(f"{module}:{name}"):
                    method = getattr(value, member, None)
                    if inspect.isroutine(method) and member[0] != "_" and method not in seen:
                        seen.add(method)
                        yield f"call {module}:{name}.{member}"
                if not (_ours(value.__init__) or hasattr(value, "__match_args__")):
                    continue
            yield f"call {module}:{name}"

    def _of_module(self, name: str) -> list[str]:
        return _exported(name)

    def _of_class(self, name: str) -> list[str]:
        bases = [base for base in resolve_name(name).__mro__ if _ours(base)]
        names = {one for base in bases for one in (*vars(base), *inspect.get_annotations(base))}
        return sorted(one for one in names if one[0] != "_" or one in _PROTOCOLS)

    def _of_call(self, name: str) -> Iterator[str]:
        positional = True
        for one in inspect.signature(resolve_name(name)).parameters.values():
            if one.kind is one.VAR_KEYWORD:
                yield "**"
            elif one.kind is one.VAR_POSITIONAL:
                yield "..."
            elif one.name != "self":
                if one.kind is one.KEYWORD_ONLY and positional:
                    positional = False
                    yield "*"
                yield one.name + ("" if one.default is one.empty else "=")

    def broken(self, recorded: Interface) -> Iterator[str]:
        """Describe each part of ``recorded`` that this version does not offer."""
        for subject, old in recorded.items():
            kind, name = subject.split(" ", 1)
            try:
                new = self.words(subject)
            except Exception as error:  # each kind of subject fails in its own way
                yield f"{subject} is gone ({error!r})"
                continue
            if kind == "module":  # a name may now be imported from another module
                new = [word for word in old if hasattr(import_module(name), word)]
            if kind != "call":
                yield from (f"{subject} lacks {word}" for word in old if word not in new)
            elif not accepts_calls(new, old):
                yield f"{subject} took ({' '.join(old)}) and now takes ({' '.join(new)})"


def accepts_calls(new: list[str], old: list[str]) -> bool:
    """Whether the signature ``new`` accepts every call that ``old`` accepted."""

    def positional(words: list[str]) -> list[str]:
        return [word.rstrip("=") for word in words[: [*words, "*"].index("*")] if word != "**"]

    return (
        positional(new)[: len(positional(old))] == positional(old)
        and all(word in new or f"{word}=" in new for word in old if word != "*")
        and all(word in old for word in new if word.isidentifier())
    )


def _private(*places: str) -> Any:
    """Return a private object. ``places`` are where it has been, beginning with the latest."""
    for place in places[:-1]:
        with suppress(ImportError, AttributeError):
            return resolve_name(place)
    return resolve_name(places[-1])


def _exists(place: str) -> bool:
    try:
        return find_spec(place.partition(":")[0]) is not None
    except ModuleNotFoundError:
        return False


def _ours(value: object) -> bool:
    return str(getattr(value, "__module__", "")).startswith(("cursus", "inspect_db"))


def _exported(name: str) -> list[str]:
    """The names in ``__all__``, or else the classes and functions that the module defines."""
    module = import_module(name)
    return sorted(getattr(module, "__all__", ())) or [
        one
        for one in dir(module)
        if one[0] != "_" and str(getattr(getattr(module, one), "__module__", "")).startswith(name)
    ]


def _command(path: str) -> click.Command:
    program, *names = path.split()
    command = resolve_name(PROGRAMS[program])
    for name in names:
        command = command.get_command(click.Context(command), name)
    return command


def _printed(main: Callable[[list[str]], int], arguments: Iterable[str]) -> list[str]:
    """The text that a command prints on stdout and on stderr."""
    out, err = (io.TextIOWrapper(io.BytesIO(), "utf-8", write_through=True) for _ in range(2))
    with redirect_stdout(out), redirect_stderr(err):
        main(list(arguments))
    return [stream.buffer.getvalue().decode() for stream in (out, err)]


def _inspect_db(*arguments: str) -> str:
    out, err = _printed(resolve_name("inspect_db.cli.program:run"), arguments)
    if not out and "error:" in err:
        raise RuntimeError(err)
    return out


@contextmanager
def _broker(log_dir: Path) -> Iterator[str]:
    """Run the broker of this checkout, because that of 244212b listens on every interface."""
    with (
        socket.create_server(("127.0.0.1", 0)) as one,
        socket.create_server(("127.0.0.1", 0)) as two,
    ):
        port, health = one.getsockname()[1], two.getsockname()[1]
    settings = {"LOG_DIR": log_dir, "BROKER_PORT": port, "HEALTH_CHECK_PORT": health}
    environment = {key: str(value) for key, value in settings.items()} | {
        "ENABLE_EXPORTER": "false"
    }
    program = [sys.executable, "-c", "from cursus.cli.main import run; run()"]
    serve = [*program, "serve", "--host", "127.0.0.1", "--log-level", "error"]
    with subprocess.Popen(serve, cwd=ROOT, env=environment, stdout=subprocess.DEVNULL) as broker:
        try:
            for _ in range(1200):
                with socket.socket() as probe:
                    if broker.poll() is not None or not probe.connect_ex(("127.0.0.1", port)):
                        break
                time.sleep(0.05)
            yield f"127.0.0.1:{port}"
        finally:
            broker.kill()


def _collect_keys(value: Any, path: str, found: dict[str, set[str]]) -> None:
    if isinstance(value, list):
        for item in value:
            _collect_keys(item, f"{path}[]", found)
    elif isinstance(value, dict):
        for key, item in value.items():
            if key.isidentifier():
                found[path].add(key)
                if key not in _KEYED_BY_DATA:
                    _collect_keys(item, f"{path}.{key}", found)


def read(path: Path) -> Interface:
    """Parse a record."""
    lines = [f"{line} " for line in path.read_text("utf-8").splitlines() if line[:1] not in "#"]
    return {name: words.split() for name, words in (line.split(": ", 1) for line in lines)}


def main() -> None:
    """Print the record."""
    with tempfile.TemporaryDirectory() as scratch:
        installed = Installed(Path(scratch))
        lines = [" ".join([f"{one}:", *installed.words(one)]) for one in installed.subjects()]
    print("# Generated by tools/record_interface.py. Never edit the record of a release.")
    print(*lines, sep="\n")


if __name__ == "__main__":
    main()

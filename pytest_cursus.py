"""The pytest plugin: regression cases as tests (docs/regression-cases.md).

pytest loads this module in every project that has Cursus installed, and such a project can have
its own ``inspect_db.py``. So this module is outside of our packages, and imports them only when a
case is used.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import cached_property
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from inspect_db.fixtures import Fixture
    from inspect_db.opened import Database

_FOLDERS = pytest.StashKey[list[Path]]()
#: The cases that become tests.
_SELECTED = pytest.StashKey[list[Path]]()
_NOT_CHECKED = "cursus_not_checked"


def pytest_addoption(parser: pytest.Parser) -> None:
    """Add ``--cursus-cases`` and the setting ``cursus_cases``."""
    text = "run one test for each Cursus regression case in this directory"
    parser.getgroup("cursus").addoption(
        "--cursus-cases", action="append", default=[], metavar="DIR", help=f"{text} (repeatable)"
    )
    parser.addini("cursus_cases", text, type="paths")


@pytest.hookimpl(tryfirst=True)
def pytest_configure(config: pytest.Config) -> None:
    """Find the cases. A directory without cases is an error, because it would pass in silence."""
    given = [config.invocation_params.dir / path for path in config.getoption("cursus_cases")]
    config.stash[_FOLDERS] = []
    if roots := given or config.getini("cursus_cases"):
        _require_inspector()
        from inspect_db.failure import Failure
        from inspect_db.fixtures.case import folders

        try:
            found = [folder.resolve() for root in roots for folder in folders(root)]
        except Failure as error:
            raise pytest.UsageError(f"Cursus cases: {error}") from None
        config.stash[_FOLDERS] = list(dict.fromkeys(found))
    # pytest refuses `DIR::NAME` as an argument, but that is the ID of a case.
    named = {word: case for word in config.args if (case := _case_with_id(config, word))}
    if named:
        _require_inspector()
        config.args[:] = [word for word in config.args if word not in named]
    config.stash[_SELECTED] = list(dict.fromkeys(named.values())) or config.stash[_FOLDERS]


def _case_with_id(config: pytest.Config, word: str) -> Path | None:
    """pytest prints IDs relative to the working directory in some places, and else to its root."""
    above, _, name = word.partition("::")
    found = (base / above / name for base in (config.invocation_params.dir, config.rootpath))
    return next((it.resolve() for it in found if name and os.path.isfile(it / "case.json")), None)


def _require_inspector() -> None:
    for name in ("cursus", "inspect_db"):
        found = find_spec(name)
        if found is not None and found.submodule_search_locations is None:
            raise pytest.UsageError(
                f"Cursus cases need the package {name}, but {found.origin} hides it; "
                "rename this file"
            )


@pytest.hookimpl(tryfirst=True)  # before -k and --deselect choose among the tests
def pytest_collection_modifyitems(session: pytest.Session, items: list[pytest.Item]) -> None:
    """Add the cases, wherever they are and whichever other tests were collected."""
    root = session.config.rootpath
    for folder in session.config.stash[_SELECTED]:
        above = folder.parent
        place = above.relative_to(root) if above.is_relative_to(root) else above
        item = CaseItem.from_parent(
            session, name=folder.name, path=folder, nodeid=f"{place.as_posix()}::{folder.name}"
        )
        session.ihook.pytest_itemcollected(item=item)
        items.append(item)
    if session.config.stash[_SELECTED]:
        # The terminal counts the tests in the reports of collectors.
        cases: list[Any] = items[-len(session.config.stash[_SELECTED]) :]
        session.ihook.pytest_collectreport(report=pytest.CollectReport("", "passed", None, cases))


def pytest_terminal_summary(terminalreporter: Any) -> None:
    """Name the members of each case that passed without being compared."""
    for report in terminalreporter.stats.get("passed", ()):
        if members := dict(getattr(report, "user_properties", ())).get(_NOT_CHECKED):
            terminalreporter.write_line(f"{report.nodeid}: not checked: {members}")


class CaseItem(pytest.Item):
    """The test of one case."""

    def runtest(self) -> None:
        """Fail with the differences, and without a traceback."""
        from cursus.console.display import safe_text
        from inspect_db.fixtures.checking import check

        outcome = check(self.path)
        if not outcome.passed:
            pytest.fail("\n".join(outcome.lines()), pytrace=False)
        if outcome.members:  # not a warning, which fails a true case under `-W error`
            self.user_properties.append((_NOT_CHECKED, safe_text(", ".join(outcome.members))))
        if outcome.sentences:
            sentences = "; ".join(map(repr, outcome.sentences))
            self.warn(pytest.PytestWarning(f"must_not is not checked: {sentences}"))

    def reportinfo(self) -> tuple[Path, int, str]:
        """The file and the headline of a failure."""
        return self.path / "case.json", 0, f"case {self.name}"


@dataclass
class CaseCopy:
    """A copy of a case that belongs to one test. The test may change ``log_dir``."""

    fixture: Fixture
    log_dir: Path
    _closing: ExitStack = field(repr=False)

    @cached_property
    def database(self) -> Database:
        """The open database. It is built on first use, from ``log_dir`` as it is then."""
        from inspect_db.fixtures.checking import database_of

        return self._closing.enter_context(database_of(self.fixture, self.log_dir))


@pytest.fixture
def cursus_case(request: pytest.FixtureRequest) -> Iterator[Callable[[str | Path], CaseCopy]]:
    """A function that returns a fresh copy of a Cursus case, with ``log_dir`` and ``database``.

    It takes the name of a case in ``--cursus-cases``, or the path of a case. A relative path begins
    at the root directory of pytest.
    """
    from tempfile import TemporaryDirectory

    _require_inspector()
    from inspect_db import fixtures

    def copy(case: str | Path) -> CaseCopy:
        named = [folder for folder in request.config.stash[_FOLDERS] if folder.name == case]
        folder = named[0] if named else request.config.rootpath / case
        if len(named) > 1:
            pytest.fail(f"several cases are named {case}; give a path", pytrace=False)
        if not folder.is_dir():
            pytest.fail(f"no case {case} in --cursus-cases, and no folder {folder}", pytrace=False)
        fixture = fixtures.load(folder)
        scratch = closing.enter_context(TemporaryDirectory(prefix="cursus-case-"))
        return CaseCopy(fixture, fixtures.materialise(fixture, Path(scratch)), closing)

    with ExitStack() as closing:
        yield copy

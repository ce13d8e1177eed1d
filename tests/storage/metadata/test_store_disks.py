"""Topics, journal and groups on a file system that is full, or has become read-only."""

import ctypes
import os
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from support.store_help import NOW, Topics, append, files, plan_of, tree_of, write_empty_manifest

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.broker.settings import Settings
from cursus.formats.metadata import journal as tj
from cursus.formats.metadata.journal import Transaction
from cursus.replay.changes.storage_state import JournalState
from cursus.storage.errors import StoreError
from cursus.storage.log_settings import LogSettings
from cursus.storage.metadata.journal_store import JournalStore

_READ_ONLY, _REMOUNT = 1, 32


class Disk:
    """A file system of 256 KiB."""

    def __init__(self, place: Path) -> None:
        self.place = place
        self.libc = ctypes.CDLL(None, use_errno=True)

    def mount(self, flags: int = 0) -> bool:
        at = os.fsencode(self.place)
        return bool(self.libc.mount(b"tmpfs", at, b"tmpfs", flags, b"size=256k") == 0)

    def read_only(self) -> None:
        assert self.mount(_REMOUNT | _READ_ONLY)

    def writable(self) -> None:
        assert self.mount(_REMOUNT)

    def fill(self, left: int = 0) -> Path:
        """Take all space but ``left`` bytes."""
        filler = self.place / "filler"
        space = os.statvfs(self.place)
        filler.write_bytes(bytes(max(space.f_bavail * space.f_frsize - left, 0)))
        return filler


@pytest.fixture
def disk(tmp_path: Path) -> Iterator[Disk]:
    found = Disk(tmp_path / "small")
    found.place.mkdir()
    if not found.mount():
        pytest.skip("mounting is not permitted here; injected errors stand in")
    yield found
    found.libc.umount2(os.fsencode(found.place), 2)


def until_refused(ask: Callable[[int], object], most: int = 5000) -> tuple[int, StoreError]:
    """Call ``ask`` until it is refused. Return the number of successful calls, and the error."""
    for number in range(most):
        try:
            ask(number)
        except StoreError as error:
            return number, error
    raise AssertionError("never refused")


def journal_of(place: Path) -> JournalStore:
    write_empty_manifest(place)
    return JournalStore.open(
        files(), str(place), JournalState.of(plan_of(place).journal), clock=lambda: NOW
    )


def state(number: int, payload: str = "x" * 3000) -> Transaction:
    message = tj.StagedRecord("t", 0, tj.Message(payload=payload))
    return tj.Transaction(
        id=f"tx-{number}",
        producer="p",
        revision=1,
        state="aborted",
        messages=[message],
        created_at=NOW,
        updated_at=NOW,
    )


def test_a_journal_on_a_full_disk(disk: Disk) -> None:
    store = journal_of(disk.place)
    filler = disk.fill(left=60_000)
    acknowledged, error = until_refused(lambda number: append(store, state(number)))
    assert error.code == "journal_write_unavailable"
    assert acknowledged > 10
    assert set(store.transactions) == {f"tx-{number}" for number in range(acknowledged)}
    found = plan_of(disk.place)
    assert found.first_refusal is None
    states = {f"tx-{number}": state(number) for number in range(acknowledged + 1)}
    assert all(found.journal.transactions[name] == states[name] for name in store.transactions)
    with pytest.raises(StoreError):
        store.compact()
    assert not list(disk.place.glob(f"{layout.JOURNAL}.compact-*"))
    filler.unlink()
    append(store, state(acknowledged))
    store.compact()
    assert plan_of(disk.place).verdict == "starts_clean"
    assert plan_of(disk.place).journal.transactions == states
    store.close()


def test_topics_on_a_full_disk(disk: Disk) -> None:
    store = Topics(files(), str(disk.place))
    store.ensure_internal_topic()
    filler = disk.fill(left=40_000)
    created, error = until_refused(lambda number: store.create(f"t{number}", {"partitions": 1}))
    assert error.code in {"manifest_write_failed", "topic_storage_write_failed"}
    assert created > 3
    assert set(store.definitions) == {"__consumer_offsets", *(f"t{n}" for n in range(created))}
    assert not (disk.place / layout.MANIFEST_TEMP).exists()
    assert not (disk.place / f"t{created}").exists()
    assert plan_of(disk.place).verdict == "starts_clean"
    before = tree_of(disk.place)
    with pytest.raises(StoreError):
        store.truncate("t0", 1)
    assert tree_of(disk.place) == before, "refused, and nothing of it stays"
    filler.unlink()
    store.truncate("t0", 1)
    store.create(f"t{created}", {"partitions": 1})
    assert plan_of(disk.place).verdict == "starts_clean"


def test_commits_on_a_full_disk(disk: Disk) -> None:
    settings = Settings(
        log=LogSettings(log_index_size_bytes=4096, min_free_bytes=0, min_free_percent=0)
    )
    runtime = BlockingRuntime.start(str(disk.place), settings)
    storage = runtime.storage
    assert storage is not None
    storage.register_group("g", "t", 1)
    filler = disk.fill(left=20_000)
    offsets, error = until_refused(lambda number: storage.commit_offsets("g", "t", {0: number + 1}))
    assert error.code == "append_failed"
    assert offsets > 20
    assert storage.groups["g"].offsets == {"t": {0: offsets}}
    filler.unlink()
    with pytest.raises(StoreError):
        storage.commit_offsets("g", "t", {0: offsets + 5})
    runtime.close()
    # Half a frame would refuse every start (docs/spec/README.md, decision 13), so what is
    # left of it is cut off.
    found = plan_of(disk.place)
    assert found.first_refusal is None
    assert found.consumers.groups["g"].offsets["t"][0] == offsets
    with BlockingRuntime.start(str(disk.place), settings) as runtime:
        assert runtime.storage is not None
        assert runtime.storage.commit_offsets("g", "t", {0: offsets + 5})


def test_a_file_system_that_became_read_only(disk: Disk) -> None:
    manifest = Topics(files(), str(disk.place))
    manifest.ensure_internal_topic()
    manifest.create("t", {"partitions": 1})
    journal = journal_of(disk.place)
    append(journal, state(0))
    journal.close()
    before = tree_of(disk.place)
    disk.read_only()
    requests: list[Callable[[], Any]] = [
        lambda: manifest.create("more", {}),
        lambda: manifest.create("t", {"partitions": 2}),
        lambda: manifest.create("t", {"retention_hours": 1}),
        lambda: manifest.delete("t"),
        lambda: manifest.truncate("t", 1),
        lambda: append(journal, state(1)),
        journal.compact,
        lambda: journal.forget_topic("t"),
    ]
    for request in requests:
        with pytest.raises(StoreError):
            request()
    assert tree_of(disk.place) == before
    assert set(manifest.definitions) == {"__consumer_offsets", "t"}
    assert set(journal.transactions) == {"tx-0"}
    disk.writable()
    assert manifest.truncate("t", 1).lifecycle_epoch == 2
    append(journal, state(1))
    journal.close()
    assert plan_of(disk.place).verdict == "starts_clean"

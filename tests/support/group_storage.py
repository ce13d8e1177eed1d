"""Run a real storage engine with a frozen clock, for the tests of the coordinators."""

from collections.abc import Coroutine
from dataclasses import replace
from pathlib import Path
from typing import Any

from cursus import layout
from cursus.broker.blocking import BlockingRuntime
from cursus.broker.machine import this_machine
from cursus.broker.settings import Settings
from cursus.formats import timestamps
from cursus.replay.plan import Plan
from cursus.storage.log_settings import LogSettings
from support.store_help import NOW, OperationRecorder, files, plan_of

SETTINGS = Settings(log=LogSettings(log_index_size_bytes=4096))


class Storage:
    """A storage engine on disk, with blocking methods for consumer group operations."""

    def __init__(
        self, directory: Path, tape: OperationRecorder | None = None, *, judge: bool = True
    ) -> None:
        self.directory = directory
        moment = NOW - timestamps.from_unix_ns(0)
        self.machine = replace(this_machine(files(tape)), now_ns=lambda: moment)
        self.failing = False
        if judge:
            self.check_startup()
        self.open()

    def open(self) -> None:
        self.runtime = BlockingRuntime.start(str(self.directory), SETTINGS, self.machine)
        assert self.runtime.storage is not None, self.runtime.diagnostics
        self.storage = self.runtime.storage
        self.groups = self.storage.inner.groups

    def check_startup(self) -> Plan:
        plan = plan_of(self.directory)
        assert plan.verdict == "starts_clean", plan.first_cause
        return plan

    def register(self, topic: str, group: str, partition_count: int) -> bool:
        return self.storage.register_group(group, topic, partition_count)

    def delete(self, group: str, active_members: int = 0) -> bool:
        work = self.storage.inner.lifecycle.delete_group(group, active_members)
        return self.storage.run(work)

    def commit(self, group: str, topic: str, partition: int, offset: int) -> bool:
        return self.storage.commit_offsets(group, topic, {partition: offset})

    def commit_batch(self, group: str, topic: str, offsets: list[tuple[int, int]]) -> bool:
        async def committed() -> range:
            return await self.groups.commit(group, topic, offsets).durable()

        return bool(self.storage.run(committed()))

    def commit_prepared(
        self, group: str, topic: str, offsets: dict[int, int], registration_epoch: int
    ) -> bool:
        async def committed() -> range:
            accepted = self.groups.commit_prepared(group, topic, offsets, registration_epoch)
            return await accepted.durable()

        return bool(self.storage.run(committed()))

    def run(self, work: Coroutine[Any, Any, None]) -> None:
        self.storage.run(work)

    def restart(self) -> None:
        self.close()
        self.check_startup()
        self.open()

    def close(self) -> None:
        self.runtime.close()

    def records(self) -> list[tuple[int, int, str, str]]:
        return [
            (partition, item.offset, item.key.decode(), item.payload.decode())
            for (topic, partition), log in sorted(self.storage.partitions.items())
            if topic == layout.INTERNAL_TOPIC
            for item in log.records()
        ]

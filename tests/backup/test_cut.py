"""What a cut keeps when jobs change its files, in the cases that the simulation rarely reaches."""

import asyncio
from pathlib import Path

import pytest

from cursus import layout
from cursus.broker.runtime import Runtime
from cursus.formats.record import Record
from cursus.storage.disk.cut import Cut, CutLostError, Cuts
from cursus.storage.disk.durable import real_file_system
from cursus.storage.disk.executor import inline_executor


def test_a_cut_waits_for_a_running_write_and_for_a_running_step(tmp_path: Path) -> None:
    async def main() -> dict[str, int]:
        loop, held, holding = asyncio.get_running_loop(), [], False

        def door(job, done) -> None:
            if holding:
                held.append((job, done))
            else:
                loop.call_soon(inline_executor, job, done)

        async def turns() -> None:
            for _ in range(50):
                await asyncio.sleep(0)

        async with await Runtime.start(str(tmp_path), door=door, upkeep=False) as runtime:
            storage, cut = runtime.storage, Cut(real_file_system(), str(tmp_path), 0)
            await storage.lifecycle.create_topic("old", {"partitions": 1})
            holding = True
            storage.publish("old", 0, [Record(payload=b"running")])
            await turns()
            step = asyncio.ensure_future(storage.lifecycle.create_topic("new", {"partitions": 1}))
            cutting = asyncio.ensure_future(storage.cut(cut))
            await turns()
            holding = False
            write, *others = held
            for job in others:
                inline_executor(*job)
            await step
            await turns()
            waited = not cutting.done()
            inline_executor(*write)
            await cutting
            assert waited
            return {path: status.size for path, status in cut.list_entries().items()}

    sizes = asyncio.run(main())
    assert sizes[f"old/{layout.segment_log(0, 0)}"] > len(b"running")
    assert sizes[f"new/{layout.segment_log(0, 0)}"] == 0


@pytest.mark.parametrize("moment", ["waiting", "being read", "copied"])
def test_a_file_that_is_shortened_in_place_is_kept_or_loses_the_cut(tmp_path, moment) -> None:
    (tmp_path / "keys").write_bytes(b"old content")
    cuts, cut = Cuts(real_file_system(), inline_executor), Cut(real_file_system(), str(tmp_path), 0)
    cuts.begin(cut)
    cut.list_entries()
    if moment != "waiting":
        cut.take().content.close()
    if moment == "copied":
        cut.confirm_copied(["keys"])

    def rebuild() -> None:
        with cuts.files.open(str(tmp_path / "keys")) as file:
            file.truncate(0)
            file.append(b"new content")

    cuts.submit(rebuild, lambda *_: None)
    assert (tmp_path / "keys").read_bytes() == b"new content"
    if moment == "being read":
        with pytest.raises(CutLostError, match="shortened keys"):
            cut.confirm_copied(["keys"])
    elif moment == "waiting":
        assert cut.take().content == b"old content"
    else:
        assert cut.take() is None

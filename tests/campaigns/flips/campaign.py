"""Flip a bit in a log, or in every sixth seed, replace a sector by zeros or by stale data.

In a third of the seeds, this happens under a running broker. Then come a verdict and a new start.

*noticed*    the strict verdict fails
*unchanged*  a reader receives only records of the ledger, and groups keep their offsets
*complete*   a reader skips no record, and stops early only with an error
*logged*     a running broker logs the damage at which a read fails
*repaired*   with a fresh copy, the verdict's repair restores every byte, also after that start, and
             in every fourth seed also of a second log that is shortened or deleted

A record that only its checksum shows as changed must not hold back the records before it.
"""

import argparse
import asyncio
import json
import logging
import os
import random
import shlex
import tempfile
from collections import Counter
from collections.abc import Iterator
from contextlib import chdir, redirect_stdout
from functools import lru_cache
from io import BytesIO, TextIOWrapper
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

from click.testing import CliRunner
from server.running import RunningBroker

from campaigns.flips.store import READERS, TOPICS, Reader, Store, connect, fill_store, start_broker
from campaigns.incidents.exemptions import InFlips
from campaigns.incidents.history import copy_of, put
from campaigns.incidents.repair_invariants import list_differing_files
from campaigns.incidents.seeds import Campaign, Result
from campaigns.incidents.traces import frames
from campaigns.incidents.witnesses import records_in
from cursus.cli.main import main as cursus
from cursus.formats.record import decode
from cursus.layout import INTERNAL_TOPIC
from inspect_db.cli.program import run

PER_STORE = 100
SECTOR = 512


class Damage(NamedTuple):
    """``offsets`` has the records that differ when the log ``path`` gets the content ``data``."""

    kind: str
    topic: str
    path: str
    position: int
    data: bytes
    offsets: list[int]

    def apply(self, log_dir: Path) -> None:
        with (log_dir / self.path).open("r+b") as file:
            file.write(self.data)


def draw_damage(store: Store, seed: int, rng: random.Random) -> Damage:
    """Draw the record first, or nearly every flip would hit a large value."""
    kind = {5: "zeroed sector", 11: "stale sector"}.get(seed % 12, "flipped bit")
    topic = rng.choice([*TOPICS, INTERNAL_TOPIC])
    logs = {it: data for it, (data, _) in store.files.items() if it.endswith(".log") and data}
    while True:
        path = rng.choice([it for it in logs if it.startswith(f"{topic}/")])
        old, spans = logs[path], list(frames(logs[path]))
        at = rng.randrange(*rng.choice(spans))
        if kind == "flipped bit":
            part = bytes([old[at] ^ 1 << rng.randrange(8)])
        else:
            at, part = at - at % SECTOR, bytes(SECTOR)
        if kind == "stale sector":
            other = rng.choice([it for name, it in store.old_logs if name.startswith(topic) and it])
            start = at if at < len(other) else rng.randrange(0, len(other), SECTOR)
            part = other[start : start + SECTOR].ljust(SECTOR, b"\0")
        new = (old[:at] + part + old[at + len(part) :])[: len(old)]
        if offsets := [decode(old, a + 4, z).offset for a, z in spans if old[a:z] != new[a:z]]:
            return Damage(kind, topic, path, at, new, offsets)


@lru_cache(maxsize=1)
def _make_store(number: int) -> Store:
    with tempfile.TemporaryDirectory() as name:
        store = asyncio.run(fill_store(Path(name, "first"), random.Random(f"store {number}")))
        put(store.files, Path(name, "copy"))
        assert _run_strict_verdict(Path(name, "copy"))[0] == 0, "a healthy store fails the verdict"
        return store


def _run_strict_verdict(log_dir: Path, *options: str) -> tuple[int, dict]:
    with redirect_stdout(TextIOWrapper(BytesIO(), write_through=True)) as output:
        status = run(["verdict", str(log_dir), "--strict", "--json", *options])
    text = output.buffer.getvalue().decode()
    assert "Because of a bug" not in text, "the assessment has raised an exception"
    return status, json.loads(text)


def check_seed(result: Result) -> Iterator[str]:
    """Yield the violations of a seed."""
    rng, counts = random.Random(f"flip {result.seed}"), result.counts
    # The power never fails here.
    with patch("os.fsync", lambda _: None), tempfile.TemporaryDirectory() as name:
        store, log_dir = _make_store(result.seed // PER_STORE), Path(name, "logs")
        damage = draw_damage(store, result.seed, rng)
        result.story.append(f"{damage.kind} in {damage.path} at {damage.position}")
        result.story.append(f"offsets {damage.offsets}")
        counts.update([f"damage: {damage.kind}", f"topic: {damage.topic}"])
        put(store.files, log_dir)
        if rng.randrange(3) == 0:
            counts["under a running broker"] += 1
            failed_before = counts["reads that fail"]
            with start_broker(log_dir) as broker, patch("cursus.storage.log.damage._logger") as log:
                damage.apply(log_dir)
                found = asyncio.run(_check_reads(broker, store, damage, counts, set()))
            lines = [it.args[0] % it.args[1:] for it in log.error.call_args_list]
            place = f"of topic {damage.topic}, partition 0,"
            if counts["reads that fail"] > failed_before and not any(place in it for it in lines):
                found.append("reads fail, but the broker logs no damaged record")
            yield from (f"under a running broker, {text}" for text in found)
        else:
            damage.apply(log_dir)
        status, verdict = _run_strict_verdict(log_dir)
        counts[f"verdict: {verdict['verdict']}"] += 1
        if status not in {4, 5}:
            yield f"the strict verdict exits with {status}"
        if verdict["verdict"] != "refuses":
            codes = {item["code"] for item in verdict["findings"]}
            with start_broker(log_dir) as broker:
                found = asyncio.run(_check_reads(broker, store, damage, counts, codes))
            yield from (f"{text}, with {sorted(codes)}" for text in found)
        yield from _check_repairs(store, damage, log_dir, result, rng)


def _check_repairs(
    store: Store, damage: Damage, used_dir: Path, result: Result, rng: random.Random
) -> Iterator[str]:
    """Repair the damage in ``used_dir``, on which a broker may have run, and in a new directory."""
    copy, new_dir = used_dir.with_name("copy"), used_dir.with_name("again")
    logs = {name: file for name, file in store.files.items() if name.endswith(".log")}
    put(store.files, copy)
    if (used_dir / damage.path).read_bytes() == damage.data:  # no start has cut off a torn tail
        result.counts["repairs after a broker has run"] += 1
        yield from _follow_repair(used_dir, copy)
        found = {name: file for name, file in copy_of(used_dir).items() if name in logs}
        # A broker may have appended to the consumer offsets.
        if wrong := [name for name in logs if not found[name][0].startswith(logs[name][0])]:
            yield f"after a start and a repair, these logs differ: {wrong}"
    put(store.files, new_dir)
    damage.apply(new_dir)
    if result.seed % 4 == 3:
        path = rng.choice([name for name, (data, _) in logs.items() if data])
        size = rng.choice([None, 0, rng.randrange(logs[path][1])])
        result.story.append(f"before the repair, {path} has the size {size}")
        result.counts["repairs of a deleted log" if size is None else "repairs of a short log"] += 1
        (new_dir / path).unlink() if size is None else os.truncate(new_dir / path, size)
    yield from _follow_repair(new_dir, copy)
    if wrong := list_differing_files(copy_of(new_dir), store.files):
        yield f"after a repair, these files differ: {wrong}"


def _follow_repair(log_dir: Path, copy: Path) -> Iterator[str]:
    with chdir(log_dir.parent):
        _, verdict = _run_strict_verdict(log_dir, "--fill-from", str(copy))
    commands = [shlex.split(it["command"]) for it in verdict["way_out"] if it["command"]]
    if [it[1] for it in commands] != ["stop", "repair", "start"]:
        yield f"with a fresh copy, the steps are {[it[:2] for it in commands]}"
    elif (done := CliRunner().invoke(cursus, commands[1][1:])).exit_code:
        yield f"the repair exits with {done.exit_code}: {done.output} {done.exception!r}"
    elif status := _run_strict_verdict(log_dir)[0]:
        yield f"after the repair, the strict verdict exits with {status}"


async def _check_reads(
    broker: RunningBroker, store: Store, damage: Damage, counts: Counter, codes: set[str]
) -> list[str]:
    """Read from the start, and from around the damage. ``codes`` has the findings of the start."""
    violations, first = [], damage.offsets[0]
    async with connect(broker, random.Random(0)) as client:
        for group, offset in store.offsets.items():
            if (found := await client.committed(group, "plain", 0)) != offset:
                violations.append(f"the group {group} is at {found}, and not at {offset}")
        for reader in (it for it in READERS if it.topic == damage.topic):
            for start in {0} if reader.aggregate else {0, first, damage.offsets[-1] + 1}:
                due = [it for it in store.served[reader] if it.offset >= start]
                records, error = await reader.read(client, start)
                counts["reads that fail" if error else "reads that succeed"] += 1
                missed = [it.offset for it in due if it not in records]
                who = f"{reader} from {start}"
                if wrong := [it for it in records if it not in due]:
                    violations.append(f"{who} receives a changed record at {wrong[0].offset}")
                elif records != due[: len(records)] or (missed and not error):
                    is_cut = (
                        "hwm_checkpoint_ahead_of_log" in codes and min(missed, default=-1) >= first
                    )
                    if not InFlips.REPORTED_GAP.applies(is_cut):
                        violations.append(f"{who} silently misses {missed}")
                elif codes == {"record_changed"} and not reader.aggregate:
                    denied = [it for it in missed if it < first or start > damage.offsets[-1]]
                    if denied and not _is_undecided(store, reader, first, denied[0]):
                        violations.append(f"{who} is denied the intact record {denied[0]}")
    return violations


def _list_markers(store: Store, topic: str) -> list[int]:
    """The transactions do not overlap, so each begins after the previous marker."""
    records = records_in(store.files).items()
    return [it.offset for at, it in records if at[0] == topic and it.is_control]


def _is_undecided(store: Store, reader: Reader, changed: int, denied: int) -> bool:
    markers = _list_markers(store, reader.topic)
    is_held = changed in markers and not any(denied < it < changed for it in markers)
    return InFlips.UNDECIDED.applies(reader.committed_only and is_held)


CAMPAIGN = Campaign(
    "campaigns.flips.campaign", check_seed, [*InFlips], default_count=1200, per_history=PER_STORE
)

if __name__ in {"__main__", "__mp_main__"}:
    logging.disable()  # the broker's reports of the damage would bury the results
if __name__ == "__main__":
    raise SystemExit(CAMPAIGN.main(argparse.ArgumentParser(description=__doc__)))

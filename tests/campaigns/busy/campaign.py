"""Run every command that reads a log directory beside a busy broker. Run it in ``tests``::

    python -m campaigns.busy.campaign
    python -m campaigns.busy.campaign --only diff --others 50 --programs ../../older/.venv/bin

*no false alarm*  beside the healthy broker, no command fails or reports a loss
*noticed*         beside the same load, each kind of damage fails the night, and the verdict
                  with and without ``--config``

The seed draws the choices of the applications and the place of the damage, but not the timing.
"""

import argparse
import logging
import os
import random
import shutil
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

from support.broker_process import BrokerProcess

from campaigns.busy import damage, load, readers
from campaigns.busy.readers import CONFIG, NIGHT, Alarm, Site, require
from campaigns.commands import format_failure
from cursus.client.sync import Client, Producer

CONFLICT = "journal contradicts a marker"
ACCIDENTS = (*damage.UNDER_LOAD, CONFLICT)
#: Some topics have no retention, so every command would get slower and slower.
RUNS_PER_BROKER = 40


@contextmanager
def start_broker(site):
    """Yield a broker whose topics already have some segments."""
    broker = BrokerProcess(site.log_dir, **load.SETTINGS)
    with (site.root / "broker.log").open("wb") as broker.log, broker:
        with Client(broker.address, timeout=120) as client, Producer(client) as producer:
            load.create_topics(client)
            for number in range(20):
                for topic, settings in load.TOPICS.items():
                    for partition in range(0 if topic == "carts" else settings["partitions"]):
                        value = f"order {number}".ljust(2000, ".")
                        producer.put(topic, value, key=f"item-{number % 3}", partition=partition)
                producer.flush()
        for number in range(load.TOPICS[load.AGING]["partitions"]):
            logs = sorted(site.log_dir.glob(f"{load.AGING}/partition_{number}_*.log"))
            for place, log in enumerate(logs[:-1]):
                seconds_left = 3 + number + 12 * place
                os.utime(log, (time.time() - 3600 + seconds_left,) * 2)
        yield broker


def run_beside_healthy_broker(site, seed, order, at_once):
    """Yield the name of each command, and the ``Alarm`` that it has raised, if any."""
    commands = {"verdict": readers.run_verdict, "night": readers.run_night, **readers.OTHERS}

    def run_command(name):
        count_work()
        with site.reserving_output() as own_site:
            return name, catch_alarm(commands[name], own_site)

    with start_broker(site) as broker, load.running_load(broker.address, seed) as count_work:
        began = time.monotonic()
        time.sleep(3)
        site.run(f"cursus backup --log-dir data -o {site.reference}")
        with ThreadPoolExecutor(at_once) as pool:
            try:
                yield from pool.map(run_command, order)
            finally:
                site.closed.set()
        files = sum(1 for _ in site.log_dir.rglob("*"))
        seconds = time.monotonic() - began
        rates = (f"{count / seconds:.1f} {name}" for name, count in count_work().items())
        print(f"The directory has {files:,} files. Per second: {', '.join(rates)}.", flush=True)


def check_accident(site, seed, name):
    with start_broker(site) as broker:
        site.run(NIGHT)
        (good,) = site.list_backups()
        accident, codes = damage.UNDER_LOAD.get(name, (None, {"txn_marker_decision_conflict"}))
        if name == CONFLICT:
            damage.put_back_older_journal(broker)
        with load.running_load(broker.address, seed, may_fail=True):
            time.sleep(3)
            if accident:
                accident(broker, random.Random(seed))
            for options in ("", CONFIG):
                verdict = site.read_json(f"inspect-db verdict data --json {options}", [4, 5])
                found = {it["code"] for it in verdict["findings"]}
                require(not codes or codes & found, found)
            site.run(NIGHT.replace("--keep 2", "--keep 1"), [1])
            backups = site.list_backups()
            require(backups[0] == good and backups[1].endswith(".suspect"), backups)


def catch_alarm(check, *arguments):
    try:
        check(*arguments)
    except Alarm as alarm:
        return alarm
    return None


def run_campaign(folder, options):
    runs = Counter(dict.fromkeys(readers.OTHERS, options.others))
    runs.update(verdict=options.verdicts, night=options.nights)
    order = [name for name in runs.elements() if name in (options.only or runs)]
    random.Random(options.seed).shuffle(order)
    for first in range(0, len(order), RUNS_PER_BROKER):
        site = Site(folder / "healthy", options.programs)
        names = order[first : first + RUNS_PER_BROKER]
        yield from run_beside_healthy_broker(site, options.seed + first, names, options.at_once)
        shutil.rmtree(site.root)
    for number in range(options.accidents):
        for name in (it for it in ACCIDENTS if it in (options.only or ACCIDENTS)):
            site = Site(folder / "damaged", options.programs)
            yield name, catch_alarm(check_accident, site, options.seed + number, name)
            shutil.rmtree(site.root)


def main(argv=None):
    parser = argparse.ArgumentParser(description=__doc__.partition(".")[0])
    parser.add_argument("--verdicts", type=int, default=100, help="default: 100")
    parser.add_argument("--nights", type=int, default=30, help="default: 30")
    parser.add_argument("--others", type=int, default=20, help="of each other command; default: 20")
    parser.add_argument("--accidents", type=int, default=3, help="of each kind; default: 3")
    names = ("verdict", "night", *readers.OTHERS, *ACCIDENTS)
    parser.add_argument("--only", action="append", choices=names, metavar="NAME")
    # The load costs a core for as long as it runs, and its directory grows.
    parser.add_argument("--at-once", type=int, default=8, help="commands; default: 8")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument(
        "--programs",
        type=lambda path: Path(path).absolute(),
        default=Path(sys.executable).parent,
        help="the folder of the commands under test",
    )
    options = parser.parse_args(argv)
    logging.disable()  # clients warn of damage, and of aborted transactions
    runs, alarms = Counter(), Counter()
    with tempfile.TemporaryDirectory(prefix="cursus-busy-") as folder:
        for name, alarm in run_campaign(Path(folder), options):
            runs[name] += 1
            if alarm:
                alarms[name] += 1
                print(f"{name}: {alarm}", flush=True)
    for name in sorted(runs):
        print(f"{name:<30}{runs[name] - alarms[name]:>4} of {runs[name]} passed")
    for name in alarms:
        arguments = f"campaigns.busy.campaign --seed {options.seed} --only '{name}'"
        print(format_failure(options.seed, arguments))
    return int(bool(alarms))


if __name__ == "__main__":
    sys.exit(main())

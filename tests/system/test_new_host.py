"""The commands of "Move to a new host" in docs/backup.md, up to the application."""

import os
import re
import subprocess
from pathlib import Path

from support.broker_process import BrokerProcess
from support.warm_commands import warm_commands

from cursus.broker.blocking import BlockingRuntime
from cursus.broker.settings import Settings
from cursus.client.sync import Client, Consumer, Producer
from cursus.formats.record import Record
from cursus.storage.log_settings import LogSettings

PAGE = Path(__file__).resolve().parents[2] / "docs" / "backup.md"
SETTINGS = Settings(log=LogSettings(log_segment_bytes=1024, log_index_size_bytes=4096))


def run_block(block, host):
    variables = {"dir": str(host / "log"), "work": str(host)}
    variables["PATH"] = f"{warm_commands()}:{os.environ['PATH']}"
    subprocess.run(["sh", "-ec", block], env=os.environ | variables, check=True, timeout=100)


def test_a_move_to_a_new_host_keeps_records_and_offsets(tmp_path):
    section = PAGE.read_text("utf-8").partition("# Move to a new host\n")[2].partition("\n#")[0]
    pack, unpack = re.findall(r"(?m)(?:^    .*\n)+", section)
    old, new = tmp_path / "old host", tmp_path / "new host"
    for host in (old, new):
        (host / "log").mkdir(parents=True)
    with BlockingRuntime.start(str(old / "log"), SETTINGS) as runtime:
        runtime.storage.create_topic("orders", {"partitions": 1})
        for number in range(30):
            runtime.storage.publish("orders", 0, [Record(payload=b"%d" % number)])
        runtime.storage.register_group("billing", "orders", 1)
        runtime.storage.commit_offsets("billing", "orders", {0: 5})

    run_block(pack, old)
    (old / "move.tar").rename(new / "move.tar")
    run_block(unpack, new)

    broker = BrokerProcess(new / "log")
    with broker, Client(broker.address) as client:
        with Producer(client) as producer:
            producer.put("orders", "30")
        with Consumer(client, "orders", until="end", group="billing") as consumer:
            assert [int(record.value) for record in consumer] == list(range(5, 31))

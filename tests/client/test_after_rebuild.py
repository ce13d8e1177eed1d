"""Running clients go on after a rebuild has given up their last records, and moved the log end."""

import json
from contextlib import suppress
from urllib.request import urlopen

from click.testing import CliRunner
from support.broker_process import BrokerProcess
from support.given_up_offsets import FAR, give_up, jump_from

from cursus.cli.main import main
from cursus.client import sync
from cursus.formats.segment.loss_record import Loss

KINDS = {"plain": {}, "push": {"push": True}, "uncommitted": {"committed_only": False}}


def test_clients_go_on_and_no_lag_shows(tmp_path, caplog):
    with BrokerProcess(tmp_path) as broker, sync.Client(broker.address) as client:
        client.create_topic("t", partitions=1)
        producer = sync.Producer(client)
        for number in range(10):
            producer.send("t", b"%d" % number)
        consumers = [sync.Consumer(client, "t", group=name, **it) for name, it in KINDS.items()]
        with sync.Consumer(client, "t", group="idle", until="end") as idle:
            assert len(list(idle)) == 10
        for consumer in consumers:
            consumer.start()
            assert [consumer.get(timeout=60).offset for _ in range(10)] == [*range(10)]
        client.create_topic("u", partitions=1)
        for value in (b"kept", b"lost"):
            producer.send("u", value)
        broker.freeze()
        producer.put("u", b"unanswered")
        with suppress(TimeoutError):
            producer.flush(timeout=0.05)
        broker.kill()
        give_up(tmp_path, "t", [Loss(8, 9, "damaged")], jump_from(10))
        give_up(tmp_path, "u", [Loss(1, 1, "damaged")])
        broker.start()

        producer.flush()
        with sync.Consumer(client, "u", until="end") as reader:
            assert [(it.offset, it.value) for it in reader] == [(0, b"kept"), (2, b"unanswered")]

        with urlopen(f"http://127.0.0.1:{broker.metrics_port}/metrics") as response:
            lines = response.read().decode().splitlines()
        assert [it.split()[-1] for it in lines if '_lag{group="idle"' in it] == ["0.0", "0.0"]
        words = ["offset", "get", "idle", "--json", "--broker", broker.address]
        [row] = json.loads(CliRunner().invoke(main, words).stdout)
        assert (row["offset"], row["end"], row["lag"], row["record_lag"]) == (10, FAR, 0, 0)
        for hides in (True, False):
            with sync.Consumer(client, "t", until="end", committed_only=hides) as reader:
                assert [it.offset for it in reader] == [*range(8)]
        assert client.offsets_since("t", "2001-01-01T00:00:00Z") == {0: 0}
        assert "may be older: 8 in t partition 0" in caplog.text

        assert producer.send("t", b"new").offset == FAR
        assert "lacks the last 2 records, and perhaps earlier ones" in caplog.text
        for consumer in consumers:
            assert consumer.get(timeout=60).value == b"new"
            consumer.close()
        producer.close()
        assert "does not exist any more" not in caplog.text

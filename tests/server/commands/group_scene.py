"""A broker with one topic, for the tests of its group ``billing``."""

import json
import re
from contextlib import ExitStack
from pathlib import Path
from typing import Any

from server.running import Controls, RunningBroker

BILLING = {"topic": "orders", "group": "billing"}


class Scene:
    """A broker with the topic ``orders``, and a connection to this broker."""

    def __init__(self, log_dir: Path, partitions: int) -> None:
        self.log_dir = log_dir
        self.open = ExitStack()
        self.restart()
        self.ask("CREATE", topic="orders", partitions=partitions)

    def restart(self) -> None:
        self.open.close()
        self.controls = Controls()
        self.broker = self.open.enter_context(
            RunningBroker(self.log_dir, self.controls.machine, consumer_heartbeat_check_ms=10)
        )
        self.client = self.open.enter_context(self.broker.client())
        self.ask, self.refusal = self.client.ask, self.client.refusal

    def join(self, count: int) -> list[dict[str, Any]]:
        """Add members in descending order. Return the fields of all members in ascending order."""
        for number in reversed(range(count)):
            with self.broker.client() as client:
                client.ask("JOIN_GROUP", **BILLING, member=f"m{number:02}")
        status = self.status()
        known = BILLING | {"generation": status["generation"]}
        return [known | {"member": item["member_id"]} for item in status["members"]]

    def status(self, group: str = "billing") -> dict[str, Any]:
        return json.loads(self.ask("GROUP_STATUS", group=group))

    def offset(self, partition: int, **other: str) -> int:
        fields = BILLING | other
        return int(self.client.values("FETCH_OFFSET", **fields, partition=partition)["offset"])

    def read_stored_records(self, kind: str) -> list[dict[str, Any]]:
        """Find the records of the group in the files, without the decoders of the project."""
        found = []
        for path in (self.log_dir / "__consumer_offsets").glob("*.log"):
            texts = re.findall(rb'\{"version":1,.*?"timestamp":"[^"]*"\}', path.read_bytes())
            found += map(json.loads, texts)
        return [item for item in found if (item["group"], item["type"]) == ("billing", kind)]

"""Write stores whose charts have restores, outages and gaps. All times are in hours."""

from datetime import UTC, datetime

from cursus import layout
from cursus.formats.record import Record
from cursus.formats.recovery import restore_history
from support.timed_stores import START, TimedStore

HOUR = 3600


class HourlyStore(TimedStore):
    """Writes a record to each partition of ``orders`` in each hour, which groups then commit."""

    def work(self, hours, *groups, partitions=2):
        if "orders" not in self.storage.topics:
            self.second = hours[0] * HOUR
            self.storage.create_topic("orders", {"partitions": partitions})
        for hour in hours:
            self.second, ends = hour * HOUR, {}
            for partition in range(partitions):
                ends[partition] = self.storage.publish("orders", partition, [Record()]).stop
            for group in groups:
                self.storage.register_group(group, "orders", partitions)
                self.storage.commit_offsets(group, "orders", ends)

    def record_restores(self, *spans):
        """Write the file of ``cursus replace``. A span without a start is a recovery."""
        data = b""
        for span in spans:
            since, until = (it and datetime.fromtimestamp(START + it * HOUR, UTC) for it in span)
            restore = restore_history.Restore(until, since, "/backup", f"/archive-{span[1]}")
            data = restore_history.append(data, restore)
        (self.log_dir / layout.RESTORE_HISTORY).write_bytes(data)

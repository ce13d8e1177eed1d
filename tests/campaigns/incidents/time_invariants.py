"""A recovery gives each record the time of its first append, or none."""

from collections import defaultdict
from functools import lru_cache

from campaigns.times import query_times, read_times


@lru_cache(maxsize=1000)
def _read_segment(name, log, checksums):
    """The seeds of a history share most segments."""
    found = read_times({name: log, f"{name.removesuffix('.log')}.crc": checksums})
    return [
        (record.payload, second)
        for _, record, second in found
        if second and not (record.is_control or record.topic.startswith(b"__"))
    ]


def a_recovery_keeps_the_times(scenario, operator, counts):
    """No two records have the same value. Only the journal's copies are checked and untimed."""
    ledger, in_source = defaultdict(set), set()
    stops = [*scenario.days.earlier, *scenario.days.stops]
    for files in (*(it.files for it in stops), scenario.files):
        for name in (it for it in files if it.endswith(".log")):
            checksums = files.get(f"{name.removesuffix('.log')}.crc", [b""])[0]
            for value, second in _read_segment(name, bytes(files[name][0]), bytes(checksums)):
                ledger[value].add(second)
                in_source |= {value} if files is scenario.files else set()
    if not ledger:
        return
    found = query_times(operator.logs, "topic, cast(payload as blob), checksum_state")
    for (topic, value, state), second in found.items():
        is_due = value in in_source or (state == "intact" and topic != "payments")
        if value in ledger:
            counts["recovered records " + ("with a time" if second else "without a time")] += 1
            if (second or is_due) and {second} != ledger[value]:
                yield f"{value[:20]} has the time {second}, and not {ledger[value]}"
                return

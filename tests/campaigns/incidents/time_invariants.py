"""A recovery gives each record the time of its first append, or none."""

from collections import defaultdict

from campaigns.times import query_times, read_times


def a_recovery_keeps_the_times(scenario, operator, counts):
    """No two records have the same value. Only the journal's copies are checked and untimed."""
    ledger, in_source = defaultdict(set), set()
    stops = [*scenario.days.earlier, *scenario.days.stops]
    for files in (*(it.files for it in stops), scenario.files):
        for _, record, second in read_times({name: it[0] for name, it in files.items()}):
            if second and not (record.is_control or record.topic.startswith(b"__")):
                ledger[record.payload].add(second)
                in_source |= {record.payload} if files is scenario.files else set()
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

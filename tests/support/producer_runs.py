"""Count the sequences, gaps and duplicates of each producer and epoch, for replay tests."""

from collections import namedtuple

from inspect_db.load.tables.sequences import count_sequences


def count_runs(batches):
    names, table = count_sequences((batch.to_rows().producers for batch in batches), None)
    if not table:
        return []
    row = namedtuple("Run", table)
    table["producer"] = [names[code] for code in table["producer"]]
    return [row(*values) for values in zip(*table.values(), strict=True)]

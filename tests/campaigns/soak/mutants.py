"""Run ``cursus`` with a deliberate bug, which the soak test must detect::

python mutants.py FAULT serve
"""

import itertools
import os
import sys
from typing import Any

from cursus.broker.partition.partition import Accepted, Partition
from cursus.cli.main import run

_accept = Partition.accept
_kept: list[object] = []
_calls = itertools.count(1)


def _leak(self: Partition, records: Any, **options: Any) -> Accepted:
    """Keep 2 KiB for each batch, and an open file for every hundredth."""
    _kept.append(os.urandom(2048))
    if next(_calls) % 100 == 0:
        os.open(os.devnull, os.O_RDONLY)
    return _accept(self, records, **options)


def _lose_a_record(self: Partition, records: Any, **options: Any) -> Accepted:
    """Acknowledge one batch without storing its last record."""
    if self.key[0] != "events" or len(records) < 2 or next(_calls) != 5:
        return _accept(self, records, **options)
    accepted = _accept(self, records[:-1], **options)
    # Otherwise, the broker itself would report the gap in the producer's next batch.
    self.producers.track_records(records[-1:], accepted.last, idempotent=True)
    return Accepted(self.log, accepted.offsets, accepted.end, last=accepted.last + 1)


FAULTS = {"leak": _leak, "record": _lose_a_record}

if __name__ == "__main__":
    Partition.accept = FAULTS[sys.argv.pop(1)]
    sys.exit(run())

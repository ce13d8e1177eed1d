"""Reading whole frames, for every start and every end."""

from itertools import pairwise, product

from support.compactable_logs import TOPIC, open_log

from cursus.formats.record import Record, decode
from cursus.storage.disk.durable import real_file_system
from cursus.storage.log.read import Extent
from cursus.storage.log.read_raw import read_raw
from cursus.storage.log.segment_files import PartitionPaths

COUNT = 20


def test_it_returns_the_records_between_start_and_end_even_if_the_end_comes_first(tmp_path):
    """The end of a read-committed consumer is the last stable offset, which can lie behind it."""
    with open_log(tmp_path) as log:
        for number in range(COUNT):
            log.append(Record(payload=b"%d" % number))
            if number == 9:
                log.roll()
    paths = PartitionPaths(str(tmp_path), TOPIC, 0)
    files = sorted((tmp_path / TOPIC).glob("*.log"))
    bases = tuple(int(path.stem.rpartition("_")[2]) for path in files)
    extent = Extent(bases, frozenset(), files[-1].stat().st_size)
    for start, end in product(range(COUNT + 1), repeat=2):
        runs = read_raw(
            real_file_system(), paths, extent, start, end, max_records=99, max_bytes=1 << 20
        )
        found = [
            decode(run.data.tobytes(), at + 4, stop).payload
            for run in runs
            for at, stop in pairwise(run.start.tolist())
        ]
        assert found == [b"%d" % number for number in range(start, end)], (start, end)

"""``read_at`` returns exactly the wanted records, whatever the index says."""

from itertools import accumulate
from pathlib import Path

import pytest

from cursus.formats.record import Record, encode_frame
from cursus.formats.segment import offset_index
from cursus.formats.segment.frames import find_complete_frames
from cursus.storage.disk.durable import Durable
from cursus.storage.errors import ReadError
from cursus.storage.log.read import Extent
from cursus.storage.log.read_raw import read_at
from cursus.storage.log.segment_files import PartitionPaths

#: Two segments of 300 records, so an index with every record has three pages. Some records are
#: larger than the buffer of the walk.
FRAMES = [
    encode_frame(Record(b"t", offset=n, payload=b"x" * (20_000 if n % 97 == 5 else n % 50)))
    for n in range(600)
]
WANTED = [0, 1, 5, 6, 127, 128, 129, 256, 299, 300, 301, 490, 599]
#: Long runs, of which one crosses the segment boundary, with a single record between them.
ADJACENT = [*range(180), 190, *range(200, 400), *range(401, 600)]
INDEXES = {
    "every record": lambda entries: entries,
    "sparse": lambda entries: entries[20::20],
    "unused rest": lambda entries: entries[20::20] + [(0, 0)] * 500,
    "empty": lambda entries: [],
    "wrong offsets": lambda entries: [(offset + 1, position) for offset, position in entries],
    "wrong positions": lambda entries: [(offset, position + 3) for offset, position in entries],
    "beyond the file": lambda entries: [(offset, 2**64 - 1) for offset, _ in entries],
    "descending": lambda entries: entries[::-1],
}


def read_wanted(root, index=None, frames=FRAMES, max_bytes=1 << 20, wanted=WANTED, **options):
    paths = PartitionPaths(str(root), "t", 0)
    Path(paths.directory).mkdir()
    for base in (0, 300):
        segment = frames[base : base + 300]
        size = Path(paths.log(base)).write_bytes(b"".join(segment))
        if index:
            entries = list(enumerate(accumulate(map(len, segment[:-1]), initial=0), base))
            Path(paths.index(base)).write_bytes(offset_index.encode(INDEXES[index](entries)))
    extent = Extent((0, 300), frozenset(), size)
    (run,) = read_at(Durable(), paths, extent, wanted, 600, max_bytes=max_bytes, **options)
    assert run.start[-1] == len(run.data)
    return bytes(run.data)


@pytest.mark.parametrize("wanted", [WANTED, ADJACENT], ids=["scattered", "adjacent"])
@pytest.mark.parametrize("index", [None, *INDEXES])
def test_no_index_leads_to_a_wrong_record(index, wanted, tmp_path):
    assert read_wanted(tmp_path, index, wanted=wanted) == b"".join(FRAMES[n] for n in wanted)


@pytest.mark.parametrize("earlier", [0, 1, 250, 300])
@pytest.mark.parametrize(("spare_bytes", "count"), [(-1, 329), (0, 330), (1, 330)])
def test_max_bytes_ends_a_run_and_counts_what_was_already_read(
    spare_bytes, count, earlier, tmp_path
):
    found = read_wanted(
        tmp_path,
        max_bytes=len(b"".join(FRAMES[:330])) + spare_bytes,
        wanted=range(600),
        already_read=[find_complete_frames(b"".join(FRAMES[:earlier]))] if earlier else [],
    )
    assert found == b"".join(FRAMES[:count])


@pytest.mark.parametrize(("max_bytes", "count"), [(1, 1), (len(FRAMES[0] + FRAMES[1]), 2)])
def test_max_bytes_ends_the_read_after_at_least_one_record(max_bytes, count, tmp_path):
    assert read_wanted(tmp_path, max_bytes=max_bytes) == b"".join(FRAMES[:count])


@pytest.mark.parametrize("wanted", [WANTED, ADJACENT], ids=["scattered", "adjacent"])
@pytest.mark.parametrize(
    ("offset", "damaged"),
    [
        pytest.param(128, bytes(len(FRAMES[128])), id="zeros"),
        pytest.param(128, FRAMES[128].replace(b"CDM2", b"CDN2"), id="magic"),
        pytest.param(128, FRAMES[178], id="another offset"),
        pytest.param(599, FRAMES[599][:-1], id="truncated"),
    ],
)
def test_damage_in_a_wanted_record_is_reported(offset, damaged, wanted, tmp_path):
    frames = [*FRAMES[:offset], damaged, *FRAMES[offset + 1 :]]
    with pytest.raises(ReadError):
        read_wanted(tmp_path, "sparse", frames, wanted=wanted)

"""Put loss records into partition 0 of a topic, as the specification says, without a rebuild."""

from itertools import pairwise

from cursus import layout
from cursus.formats.metadata.checkpoints import encode_hwm
from cursus.formats.record import decode, encode_frame
from cursus.formats.segment import compaction_marker
from cursus.formats.segment.loss_record import Loss, create_records

#: Where a log continues after :func:`jump_from`.
FAR = 20_000_000


def jump_from(end):
    """Return the three ranges that follow a log whose end is unknown."""
    borders = pairwise((end, end + 1, FAR - 1, FAR))
    return [Loss(first, stop - 1, "unknown_end") for first, stop in borders]


def give_up(log_dir, topic, short=(), jump=()):
    """Put loss records in place of the ``short`` ranges, and append a segment for each ``jump``."""
    folder, segments = log_dir / topic, {}
    lost = {it.offset: it for loss in short for it in create_records(loss, topic, 0)}
    for path in sorted(folder.glob("partition_0_segment_*.log")):
        data, position, records = path.read_bytes(), 0, []
        while position < len(data):
            end = position + 4 + int.from_bytes(data[position : position + 4])
            record = decode(data, position + 4, end)
            records.append(lost.get(record.offset, record))
            position = end
        segments[int(path.stem.rpartition("_")[2])] = records
    for path in (*folder.glob("partition_0_segment_*"), *folder.glob("partition_0.producers")):
        path.unlink()
    for loss in jump:
        segments |= {loss.first: [*create_records(loss, topic, 0)], loss.last + 1: []}
        (folder / layout.hwm_file_name(0)).write_bytes(encode_hwm(loss.last + 1))
    for base, records in segments.items():
        name, data = layout.segment_log(0, base), b"".join(map(encode_frame, records))
        (folder / name).write_bytes(data)
        (folder / layout.index_of_log(name)).touch()
        if records and records[-1].offset - base >= len(records):
            marker = folder / layout.compaction_marker(name, len(data))
            marker.write_bytes(compaction_marker.CONTENT)

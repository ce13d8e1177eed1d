"""Say in SQL which topics, partitions and segments have a problem.

Every list marks the same rows, and prefers them if it cannot show all. In these expressions, ``t``
is the table ``topics``, ``p`` is ``partitions``, and ``s`` is ``segments``.

A ``…_PROBLEM`` is 2 for damage or an error, 1 for the torn tail that a crash leaves, and else 0.
"""

from typing import Final

from inspect_db.schema import read_sql_script

TORN_TAIL: Final = read_sql_script("load", "torn_tail.sql")
_IS_DAMAGED: Final = (
    "(p.damaged_offsets or p.missing_offsets or p.unreachable_records or not p.readable)"
)
DAMAGED_PARTITIONS: Final = f"from partitions as p where p.topic = t.topic and {_IS_DAMAGED}"

#: Not every error costs an offset: segments can overlap, and a checkpoint can be invalid.
_ERRORS: Final = "from findings where (severity = 'error' or effect = 'data_missing')"
#: These read the path of a finding, because a user may be denied the table ``files``.
_TOPIC_OF_PATH: Final = "substr(path, 1, instr(path, '/') - 1)"
_PARTITION_OF_PATH: Final = (
    "cast(substr(path, instr(path, '/partition_') + length('/partition_')) as integer)"
)
SEGMENT_HAS_ERRORS: Final = f"s.file_id in (select file_id {_ERRORS} and file_id is not null)"
PARTITION_HAS_ERRORS: Final = (
    f"(p.topic, p.partition) in (select {_TOPIC_OF_PATH}, {_PARTITION_OF_PATH} "
    f"{_ERRORS} and instr(path, '/partition_'))"
)
TOPIC_HAS_ERRORS: Final = f"t.topic in (select {_TOPIC_OF_PATH} {_ERRORS} and instr(path, '/'))"

SEGMENT_PROBLEM: Final = f"""case
    when s.state <> 'live' then 0
    when {SEGMENT_HAS_ERRORS} or s.ends in ('damaged', 'unreadable')
        or s.records > s.reachable_records or s.seam in ('gap', 'overlap', 'misnamed') then 2
    else s.ends is 'torn'
end"""
PARTITION_PROBLEM: Final = f"""case
    when {PARTITION_HAS_ERRORS} then 2
    when {_IS_DAMAGED} then iif({TORN_TAIL}, 1, 2)
    when p.partition >= (select declared_partitions from topics where topic = p.topic) then 2
    else 0
end"""
TOPIC_PROBLEM: Final = f"""case
    when {TOPIC_HAS_ERRORS} or t.declared = 0 and t.segments or t.missing_partitions
        or t.declared and t.undeclared_partitions then 2
    else (select coalesce(max(iif({TORN_TAIL}, 1, 2)), 0) {DAMAGED_PARTITIONS})
end"""

create table later_consumer_records ( -- Records of __consumer_offsets with version 2 or higher, which only later upstream releases write. The `later_consumer_items` table has their partitions.
    file_id integer not null references files (file_id), -- ID of the segment file.
    position integer not null, -- Byte position in the file.
    state text not null, -- State of the record: `live`, `unreachable`, or `deleted`. The `records` view explains these states.
    version any not null, -- Version of the record. Versions 2 to 7 are known.
    type any, -- Type of the record, for example `group_registration`, `transactional_offset_snapshot`, `group_lifecycle_snapshot`, or `transaction_offset_reservations`.
    group_name any, -- Name of the group.
    epoch any, -- Lifecycle epoch of the group.
    revision any, -- Revision of the record; 0 in a registration or tombstone.
    topic any, -- The topic, a pattern for topic names, or several topics separated by commas.
    transactional_id any, -- Transactional id of a transactional offset snapshot.
    producer any, -- Producer id of a transactional offset snapshot.
    producer_epoch integer, -- Producer epoch of a transactional offset snapshot.
    coordinator_epoch integer, -- Coordinator epoch of a transactional offset snapshot.
    generation any, -- Generation of the group in a lifecycle snapshot.
    members integer, -- Number of members in a lifecycle snapshot.
    written_at text, -- Timestamp of the record, in UTC.
    current integer not null, -- 1 if this is the registration, the lifecycle snapshot, or the list of reservations that the group has now.
    problem any, -- Why a later upstream release would not accept the record, or that its version is unknown; null if no known rule is broken. The rules for cooperative assignments are unknown.
    payload any not null, -- The whole record as JSON, including cooperative assignments and the decisions about reservations.
    primary key (file_id, position)
) strict;

create table later_consumer_items ( -- The partitions and offsets in the rows of `later_consumer_records`.
    file_id integer not null references files (file_id), -- ID of the segment file.
    position integer not null, -- Byte position of the record in the file.
    item integer not null, -- Number of the item in the record, from 0.
    role text not null, -- What the record says about the partition: `subscribed`, `initial`, `offset`, `assigned`, or `reserved`.
    topic any not null, -- Name of the topic.
    partition integer not null, -- Number of the partition.
    next_offset any, -- The next offset to read, for the roles `initial`, `offset`, and `reserved`. The offset of a transaction does not show that the transaction committed.
    member any, -- Member to which the partition is assigned, or which reserved the offset.
    transactional_id any, -- Transactional id to which the offset belongs.
    primary key (file_id, position, item)
) strict, without rowid;

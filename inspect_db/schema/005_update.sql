create table _file_blocks ( -- Digests of file blocks. `build --update` and `--evidence` use these digests to check whether a file has changed.
    file_id integer not null, -- ID of the file.
    block integer not null, -- Number of the block, starting at 0. The size of a block is 1 MiB.
    position integer not null, -- Position of the first byte of the block.
    length integer not null, -- Size of the block in bytes.
    sha256 blob not null, -- SHA-256 of the block.
    primary key (file_id, block)
) strict, without rowid;

create table _assessed ( -- One row if `build --update` may keep the incidents, the impact and the recovery steps.
    basis blob not null -- A digest of what they depend on (inspect_db/load/tables/assessment.py).
) strict;

create table _scans ( -- Results of the scan of each segment, for `build --update`.
    file_id integer primary key, -- ID of the file.
    scan blob not null -- A CachedScan, encoded by msgspec (inspect_db/load/scan/cache.py).
) strict;

create table _batches ( -- Record data that the startup check needs from each segment, for `build --update`.
    file_id integer not null, -- ID of the file.
    batch integer not null, -- Number of the batch in the file.
    data blob not null, -- A batch of rows, encoded by msgspec (inspect_db/load/scan/cache.py).
    primary key (file_id, batch)
) strict, without rowid;

create table _backup_scans ( -- What each backup of `--history` has, for `build --update`. The batches of its segments are in `_batches`, with negative IDs.
    stamp blob primary key, -- Digest of the metadata of its files.
    scan blob not null -- The segments, encoded by msgspec (inspect_db/load/backup_history/reading.py).
) strict;

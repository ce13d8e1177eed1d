-- adds: appends

insert into _unrecorded values
    ('record times', 'the times and checksum states of records'),
    ('digests', 'the digests by which a build over it finds unchanged commits');

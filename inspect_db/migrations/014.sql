-- adds: way_out_with_offsets restores

insert into _unrecorded values
    ('restores', 'the restores of backups');

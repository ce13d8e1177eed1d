-- adds: topics(read_acl write_acl min_in_sync_replicas retention_time) offset_losses(began_again
-- adds: repeated_at_most explanation)

insert into _unrecorded values
    ('checks', 'the findings of the checks that came with schema 9'),
    ('topic settings', 'the access lists, min_in_sync_replicas and retention_time of topics'),
    ('offset losses', 'the offsets that a group lost by starting again in a new epoch');

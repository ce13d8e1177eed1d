-- title: Last events
-- question: What are the latest events?
-- occasion: offsets and groups
-- answer: event who initialisation outcome description
-- how to read: The newest event is first. Events are offset commits, registrations, growths and
--   deletions of groups, changes to transactions, and operations, which have an `actor` and a
--   `description`. For ordinary records, use the query `written_between`. If `initialisation` is 1,
--   a producer was initialised, which the journal stores as an abort.
--   A transaction ended only where `outcome` has a value.
-- if commits are missing: The timeline may not include these events
-- parameter limit: Maximum number of rows. (default 20) [integer]
-- parameter since: Time of the earliest event; no limit if omitted. [time]
-- parameter until: The last second, minute or day to include; no limit if omitted. [end time]
-- parameter who: Name of a group, or a transactional id; all if omitted.
-- parameter topic: Name of the topic; all topics if omitted.
-- parameter kind: One of commit, registration, deletion, transaction, abort, restore and operation; all if omitted. A growth counts as a registration, and a restore also as an operation.
-- parameter order: Which event is first: newest or oldest. (default newest)
select
    at,
    event, who, topic,
    epoch, revision,
    initialisation,
    outcome,
    file_id, position,
    backup,
    actor, description
from events
where at is not null
  and (:since is null or at >= :since)
  and (:until is null or at <= :until)
  and (:who is null or who = :who)
  and (:topic is null or topic = :topic or (file_id, position) in (
    select file_id, position
    from journal_frames
    where instr(',' || topics || ',', ',' || :topic || ',')
  ))
  and (:kind is null or case :kind
    when 'commit' then event = 'offset_snapshot'
    when 'registration' then event in ('group_registration', 'group_growth')
    when 'deletion' then event = 'group_tombstone'
    when 'transaction' then event glob 'transaction_*'
    when 'abort' then outcome = 'aborted' or initialisation is null
    when 'restore' then event in ('restore', 'recovery', 'rebuild')
    when 'operation' then description is not null
  end)
order by iif(:order = 'oldest', at, null), at desc
limit :limit

-- title: Records in the journal
-- question: Which records with a given key or text does the transaction journal contain?
-- occasion: transactions and producers
-- answer: key outcome in_log
-- how to read: A transaction keeps its records in the journal, and a commit copies them to the log.
--   If `in_log` is 0, only the journal has the record, so consumers do not receive it. `position`
--   is the byte position of the frame in the journal. The table `staged_records` has the payloads.
-- needs: records
-- parameter key: The complete key; all keys if omitted.
-- parameter text: Text to search for in the payload; all payloads if omitted.
-- parameter topic: Name of the topic; all topics if omitted.
-- parameter transaction: Transactional id; all transactions if omitted.
select
    transactional_id,
    producer_epoch,
    topic,
    partition,
    key,
    outcome,
    in_log,
    position,
    item
from staged_records
where (:key is null or key = :key)
  and (:topic is null or topic = :topic)
  and (:transaction is null or transactional_id = :transaction)
  and (:text is null or instr(cast(payload as blob), cast(:text as blob)) > 0
   or instr(payload, '\') and typeof(payload) = 'text' and typeof(:text) = 'text' and (
    -- The whole payload is read as one JSON string, which resolves its escapes in place.
    select iif(json_valid(string), instr(json_extract(string, '$'), :text), 0)
    from (
        select '"' || replace(replace(replace(replace(replace(replace(replace(
            -- A truncated payload can end within an escape.
            iif(length(cast(payload as blob)) < payload_bytes
                    and instr(substr(payload, -5), '\'),
                rtrim(rtrim(payload, 'u0123456789abcdefABCDEF'), '\'), payload),
            '\\', '\u005c'), '\"', '"'), '"', '\"'), '\u0000', '\ufffd'),
            char(9), '\t'), char(10), '\n'), char(13), '\r') || '"' as string
    )
   ))
order by position, item

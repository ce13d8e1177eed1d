-- title: Text in payloads
-- question: Which records contain a given string?
-- occasion: damage and backups
-- how to read: The search is case-sensitive. In a payload that is text, it also finds characters
--   that JSON has escaped. Consumers receive only records whose `state` is `live`. A record is
--   `unreachable` if it follows an error in its file. A record is `deleted` if the broker will
--   remove its segment at startup. With `--evidence`, the search reads the payloads from the log
--   directory. A note counts the records that only the transaction journal has. The search does not
--   read the snapshots of aggregates, or the `metadata` and `event_type` of records.
-- needs: payloads
-- parameter text: Text to search for in the payload. (required)
select
    topic,
    partition,
    record_offset,
    state,
    path,
    position,
    appended_at
from records
where /*<*/instr(cast(payload as blob), cast(:text as blob)) > 0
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
   )/*>*/
order by topic, partition, record_offset

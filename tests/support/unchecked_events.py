"""Event logs that a broker no longer writes, but that stored data can have."""

from cursus.formats.record import Record


def events(text, kind=Record):
    """Each word is the key, the version and the payload of an event, such as ``a2x``."""
    words = [word.encode() for word in text.split()]
    return [kind(key=w[:1], aggregate_version=int(w[1:-1]), payload=w[-1:]) for w in words]


def append_unchecked(storage, topic, partition, records):
    log = storage.partition(topic, partition)
    log.inner.add(records)
    log.flush()

"""Read salvaged records and the expected values in fixtures/older, so tests can compare them."""

from base64 import b64decode

from cursus.formats.recovery.jsonl import decode


def saved_lines(folder):
    """The lines of each partition in one folder of a salvage."""
    files = (list(map(decode, path.read_bytes().splitlines())) for path in folder.glob("*.jsonl"))
    return {(lines[0].topic, lines[0].partition): lines for lines in files}


def value_of(item):
    """Return the payload that an entry of a ``truth.json`` describes."""
    if "value_base64" in item:
        return b64decode(item["value_base64"])
    if "value_prefix" in item:
        return item["value_prefix"].encode().ljust(item["size"], item["then"].encode())
    return item["value"].encode()

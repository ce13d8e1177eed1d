"""Decode JSON objects quickly with ``msgspec``. The codec of the transaction journal uses this.

A :class:`Table` lists the members of one type of JSON object, and has a factory that builds the
Python object from their values. The strict reader (``schema.Reader``) follows a table in pure
Python. It defines the correct result and every error, but it is slow. :class:`FastReader` derives
a ``msgspec`` struct from the same table::

    reader = FastReader(Table("an entry", dict, epoch="i64", seq="u64"))
    reader.read(b'{"seq":7}')            # {"epoch": 0, "seq": 7}
    reader.read(b'{"seq":6,"seq":7}')    # None: the caller must use the strict reader

A read has three steps:

1. Decode the bytes into the struct.
2. Encode the struct again, because ``msgspec`` accepts more than the strict reader. If the bytes
   are the same, the document has no duplicate key or unusual spelling, and both readers agree.
3. Convert the struct: parse its timestamps, fill in missing members, and call the factory.
"""

from collections.abc import Callable
from functools import cached_property
from typing import Annotated, Any, Final

import msgspec
from msgspec import UNSET, structs

from cursus.formats import timestamps
from cursus.formats.json import canonical as canonical_json
from cursus.formats.json.schema import RANGES, Member, Reader, Table

_Convert = Callable[[Any], Any]

#: The type of the struct field for each kind of scalar member.
#: ``msgspec`` supports only limits of 64 signed bits. The strict reader takes larger numbers.
_TYPES: Final[dict[str, Any]] = {
    "string": str,
    "bool": bool,
    "time": str,
    "base64": bytes | None,
    **{
        kind: Annotated[int, msgspec.Meta(ge=low, le=min(high, canonical_json.INT64[1]))]
        for kind, (low, high) in RANGES.items()
    },
}


class FastReader:
    """Reads documents whose members are in the order of ``table``, without whitespace.

    All results share the values of missing members, so a caller must not change lists or maps.
    """

    def __init__(self, table: Table) -> None:
        self._table = table

    @cached_property
    def _decoder_and_converter(self) -> tuple[msgspec.json.Decoder[Any], _Convert]:
        struct, convert = _build_struct(self._table)
        return msgspec.json.Decoder(struct), convert

    def read(self, data: bytes) -> Any:
        """Return what ``Reader.read_object`` would, or ``None`` if that reader must decide."""
        decoder, convert = self._decoder_and_converter
        try:
            document = decoder.decode(data)
            # Brokers escape a few more characters than the library does.
            if (
                msgspec.json.encode(document) == data
                or canonical_json.try_compact_fast(document) == data
            ):
                return convert(document)
        except msgspec.MsgspecError, ValueError:
            pass
        return None


def _build_struct(table: Table) -> tuple[type[msgspec.Struct], _Convert]:
    """Return the struct for ``table``, and a function that turns it into the final object."""
    attributes = tuple(member.attribute or name for name, member in table.members.items())
    types, converters = zip(*map(_member_type, table.members.values()), strict=True)
    # A missing member stays unset, so that it is also missing when the struct is encoded again.
    struct = msgspec.defstruct(
        "Members",
        [(attribute, kind, UNSET) for attribute, kind in zip(attributes, types, strict=True)],
        rename=dict(zip(attributes, table.members, strict=True)),
        forbid_unknown_fields=True,
        gc=False,
    )
    return struct, _build_converter(table, attributes, converters)


def _build_converter(
    table: Table, attributes: tuple[str, ...], converters: tuple[_Convert | None, ...]
) -> _Convert:
    """Return a function that converts the members of a struct, and passes them to the factory."""
    # Reading ``null`` cannot fail, and gives every member the value that it has if it is missing.
    empty = Reader(type_error_code="").read_object(None, table)
    defaults = [
        empty[name] if isinstance(empty, dict) else getattr(empty, name) for name in attributes
    ]
    conversions = [
        (index, conversion) for index, conversion in enumerate(converters) if conversion is not None
    ]
    factory = table.factory
    # A struct with the same order of fields can be built from positional arguments.
    by_position = getattr(factory, "__struct_fields__", None) == attributes

    def convert(document: msgspec.Struct) -> Any:
        values = list(structs.astuple(document))
        for index, conversion in conversions:
            if values[index] is not UNSET:
                values[index] = conversion(values[index])
        if UNSET in values:
            values = [
                defaults[index] if value is UNSET else value for index, value in enumerate(values)
            ]
        return (
            factory(*values)
            if by_position
            else factory(**dict(zip(attributes, values, strict=True)))
        )

    return convert


def _member_type(member: Member) -> tuple[Any, _Convert | None]:
    """Return the type of the struct field for ``member``, and the converter of its decoded value.

    The converter is ``None`` if ``msgspec`` already returns the final value, as for an integer.
    """
    item_type: Any
    convert_item: _Convert | None
    if isinstance(member.kind, Table):
        item_type, convert_item = _build_struct(member.kind)
    else:
        item_type = _TYPES[member.kind]
        convert_item = timestamps.parse if member.kind == "time" else None
    if member.container is None:
        return item_type, convert_item
    convert = convert_item or (lambda item: item)
    if member.container == "map":
        return dict[str, item_type], lambda items: {
            key: convert(item) for key, item in items.items()
        }
    container = list if member.container == "list" else tuple
    return list[item_type], lambda items: container(map(convert, items))

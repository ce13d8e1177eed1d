"""Convert between parsed JSON and Python objects, for the manifest, the journal and other files.

A :class:`Table` lists the members of one type of object, in the order in which they are written.
The same table serves both directions::

    table = Table("an entry", dict, name="string", seq=Member("u64", omit_empty=True))
    entry = Reader("entry_invalid").read_object({"name": "a"}, table)  # {"name": "a", "seq": 0}
    to_json_object(entry, table)                                       # {"name": "a"}

File formats treat wrong types and unknown members differently, so each has its own :class:`Reader`.

The formats come from upstream Cursus, the original broker in Go. As in Go, a missing or ``null``
member gets the zero value of its type: 0, an empty string or collection, false, or the time
0001-01-01. For the kinds ``base64`` and ``any``, and for a nullable scalar or object, it is
``None``.

Source: docs/spec/README.md, decisions 16, 30 and 31.
"""

import base64
from collections.abc import Callable, Mapping
from dataclasses import dataclass, replace
from typing import Annotated, Any, Final, Literal, get_args

import msgspec

from cursus.catalogue.findings import FormatError
from cursus.formats import timestamps
from cursus.formats.json import base64_text
from cursus.formats.json.canonical import INT64, UINT64, JsonValue, Number, Writable
from cursus.layout import name_sort_key

Kind = Literal["string", "i64", "u64", "u32", "i16", "bool", "time", "base64", "any"]
RANGES: Final[Mapping[str, tuple[int, int]]] = {
    "i64": INT64,
    "u64": UINT64,
    "u32": (0, 2**32 - 1),
    "i16": (-(2**15), 2**15 - 1),
}


@dataclass(frozen=True, slots=True)
class Member:
    """A member of a JSON object.

    ``container`` is ``"list"`` or ``"tuple"`` for an array, and ``"map"`` for an object with any
    keys. With ``omit_empty``, the member is not written if its value is zero or empty.
    """

    kind: Kind | Table
    container: Literal["list", "tuple", "map"] | None = None
    omit_empty: bool = False
    nullable: bool = False  # null is different from zero, and an empty array is written as null
    only_in_later_releases: bool = False
    attribute: str = ""  # the name in Python, if it differs from the name in JSON


U64 = Annotated[int, Member("u64")]
_KINDS: Final[Mapping[type, Kind]] = {str: "string", int: "i64", bool: "bool"}


class Table:
    """The members of one type of object, by name.

    ``description`` is the name of such an object in messages, for example "a topic". ``factory``
    creates the result from the values, which are passed as keyword arguments. For a member without
    options, its type can be given instead of a :class:`Member`.
    """

    def __init__(
        self,
        description: str,
        factory: Callable[..., Any] = dict,
        /,
        **members: Member | Kind | Table,
    ) -> None:
        self.description: Final = description
        self.factory: Final = factory
        self.members: Final[Mapping[str, Member]] = {
            name: item if isinstance(item, Member) else Member(item)
            for name, item in members.items()
        }
        #: Members that are written without conversion.
        self.unconverted: Final = frozenset(
            name
            for name, item in self.members.items()
            if item.kind in {"string", "bool", "any", *RANGES}
            and not (item.container or item.nullable)
        )

    @classmethod
    def from_struct(cls, description: str, struct: type[msgspec.Struct]) -> Table:
        """Create the table from the fields of a struct.

        The type of a field is ``str``, ``int`` (i64), ``bool`` or ``Annotated[type, Member(…)]``.
        """
        members = {}
        for item in msgspec.structs.fields(struct):
            if item.type in _KINDS:
                member = Member(_KINDS[item.type])
            else:
                _python_type, member = get_args(item.type)
            members[item.encode_name] = replace(member, attribute=item.name)
        return cls(description, struct, **members)


@dataclass(frozen=True, slots=True)
class Reader:
    """Reads objects of one format. Raises :class:`FormatError`.

    ``unknown_member_error`` returns the error for a member that is not in the table, or ``None`` to
    ignore it. Without ``report_in_document_order``, unknown members are reported before wrong
    types.
    """

    type_error_code: str
    unknown_member_error: Callable[[str, Table], FormatError | None] = lambda name, table: None
    report_in_document_order: bool = False

    def read_object(self, value: JsonValue, table: Table, name: str | None = None) -> Any:
        """Read an object with the members of ``table``.

        ``name`` is the name of the object in messages.
        """
        fields = self.read_mapping(value, name or table.description)
        members = table.members
        values = {}
        for key, item in fields.items():
            if key not in members:
                self._check_unknown(key, table)
            elif self.report_in_document_order:
                member = members[key]
                values[member.attribute or key] = self._read_member(member, item, key)
        for key, member in members.items():
            attribute = member.attribute or key
            if attribute not in values:
                values[attribute] = self._read_member(member, fields.get(key), key)
        return table.factory(**values)

    def read_mapping(self, value: JsonValue, name: str) -> dict[str, JsonValue]:
        """Return the members of an object. ``null`` counts as an empty object."""
        if value is None:
            return {}
        if not isinstance(value, dict):
            raise self._type_error(name, "an object")
        return value

    def read_array(self, value: JsonValue, name: str) -> list[JsonValue]:
        """Return the items of an array. ``null`` counts as an empty array."""
        if value is None:
            return []
        if not isinstance(value, list):
            raise self._type_error(name, "an array")
        return value

    def read_scalar(self, kind: str, value: JsonValue, name: str) -> Any:
        """Read a value that is not an object or array."""
        if kind == "any" or (kind == "string" and isinstance(value, str)):
            return value
        if kind in RANGES:
            return self._read_integer(value, RANGES[kind], name)
        if kind == "bool":
            if value is not None and not isinstance(value, bool):
                raise self._type_error(name, "a boolean")
            return bool(value)
        if value is not None and not isinstance(value, str):
            raise self._type_error(name, "a string")
        if kind == "time":
            return timestamps.ZERO if value is None else self._read_time(value, name)
        if kind == "base64":
            return None if value is None else self._read_base64(value, name)
        return value or ""

    def _read_member(self, member: Member, value: JsonValue, name: str) -> Any:
        if member.container == "map":
            items = self.read_mapping(value, name).items()
            return {key: self._read_element(member.kind, item, name) for key, item in items}
        if member.container:
            elements = [
                self._read_element(member.kind, item, name) for item in self.read_array(value, name)
            ]
            return elements if member.container == "list" else tuple(elements)
        if value is None and member.nullable:
            return None
        if isinstance(member.kind, Table):
            return self.read_object(value, member.kind)
        return self.read_scalar(member.kind, value, name)

    def _read_element(self, kind: Kind | Table, value: JsonValue, name: str) -> Any:
        if isinstance(kind, Table):
            return self.read_object(value, kind, f"an item of {name}")
        return self.read_scalar(kind, value, f"an entry of {name}")

    def _read_integer(self, value: JsonValue, limits: tuple[int, int], name: str) -> int:
        if value is None:
            return 0
        if not isinstance(value, Number):
            raise self._type_error(name, "an integer")
        try:
            return value.as_int(*limits)
        except ValueError as error:
            raise FormatError(self.type_error_code, f"{name}: {error}", field=name) from None

    def _read_time(self, value: str, name: str) -> int:
        try:
            return timestamps.parse(value)
        except ValueError as error:
            raise FormatError(self.type_error_code, f"{name}: {error}", field=name) from None

    def _read_base64(self, value: str, name: str) -> bytes:
        try:
            return base64_text.decode(value)
        except ValueError:
            raise self._type_error(name, "base64") from None

    def _type_error(self, name: str, expected: str) -> FormatError:
        return FormatError(self.type_error_code, f"{name} is not {expected}", field=name)

    def _check_unknown(self, name: str, table: Table) -> None:
        """Raise the error for an unknown member, unless this format ignores the member."""
        refusal = self.unknown_member_error(name, table)
        if refusal is not None:
            raise refusal


# -- writing -------------------------------------------------------------------


def to_json_object(value: Any, table: Table, *, later: bool = False) -> dict[str, Writable]:
    """Return the members to write for ``value``, which is a mapping or an object.

    With ``later``, the result also contains the members that only later upstream releases write.
    Raises ``ValueError`` for a time outside the years 0 to 9999.
    """
    members: dict[str, Writable] = {}
    from_object = not isinstance(value, dict)
    for name, member in table.members.items():
        if member.only_in_later_releases and not later:
            continue
        item = getattr(value, member.attribute or name) if from_object else value[name]
        if item or not member.omit_empty:
            members[name] = (
                item if name in table.unconverted else _to_json_value(member, item, later)
            )
    return members


def _to_json_value(member: Member, value: Any, later: bool) -> Writable:
    kind = member.kind
    if member.nullable and not value:
        return None
    if member.container == "map":
        ordered = {name: value[name] for name in sorted(value, key=name_sort_key)}
        if not isinstance(kind, Table):
            return ordered
        return {name: to_json_object(item, kind, later=later) for name, item in ordered.items()}
    if isinstance(kind, Table):
        if member.container:
            return [to_json_object(item, kind, later=later) for item in value]
        return to_json_object(value, kind, later=later)
    if kind == "time":
        return timestamps.format_rfc3339(value)
    if kind == "base64":
        return None if value is None else base64.b64encode(value).decode("ascii")
    return value  # type: ignore[no-any-return]

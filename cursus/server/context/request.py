"""The argument of every command handler: a command with its fields, its sender and the services."""

from collections.abc import Callable, Mapping
from typing import Final

from cursus.server.context.responses import Outcome, Streaming, describe_later_feature, refuse
from cursus.server.context.services import Services
from cursus.server.context.session import Session
from cursus.wire.arguments import parse_signed
from cursus.wire.command import CommandPayload
from cursus.wire.frame import Command

#: Fields that clients of later upstream releases send in place of a required one.
_LATER_ALTERNATIVES: Final = {
    "topic": ("topics", "pattern", "topic_offsets"),
    "partition": ("partitions",),
}


class Call:
    """A command to handle. ``arguments`` maps the names of its fields to their values."""

    __slots__ = ("arguments", "command", "payload", "services", "session")

    def __init__(
        self,
        services: Services,
        session: Session,
        command: Command,
        payload: CommandPayload,
        arguments: Mapping[str, str],
    ) -> None:
        self.services = services
        self.session = session
        self.command = command
        self.payload = payload
        self.arguments = arguments

    def get(self, name: str) -> str:
        """Return an argument, or an empty string if it is missing."""
        return self.arguments.get(name, "")

    def require(self, name: str, code: str = "") -> str:
        """Return an argument, or refuse the command if it is missing or empty.

        The default error code is ``missing_<name>``.
        """
        value = self.arguments.get(name)
        if value:
            return value
        # The code stays the same, because a client may recognise an older broker by it.
        details = {"command": self.command.name}
        for field in filter(self.get, _LATER_ALTERNATIVES.get(name, ())):
            details["reason"] = describe_later_feature(f"the field {field}")
        raise refuse(code or f"missing_{name}", **details)

    def require_generation(self) -> int:
        """Return the generation, which must be 0 or more (docs/spec/README.md, decision 37)."""
        value = parse_signed(self.require("generation"))
        if value is None or value < 0:
            raise refuse("invalid_generation", command=self.command.name)
        return value


type Handler = Callable[[Call], Outcome | Streaming]

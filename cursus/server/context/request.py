"""The argument of every command handler: a command with its fields, its sender and the services."""

from collections.abc import Callable, Mapping

from cursus.server.context.responses import Outcome, Streaming, refuse
from cursus.server.context.services import Services
from cursus.server.context.session import Session
from cursus.wire.arguments import parse_signed
from cursus.wire.command import CommandPayload
from cursus.wire.frame import Command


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
        if not value:
            raise refuse(code or f"missing_{name}", command=self.command.name)
        return value

    def require_generation(self) -> int:
        """Return the generation, which must be 0 or more (docs/spec/README.md, decision 37)."""
        value = parse_signed(self.require("generation"))
        if value is None or value < 0:
            raise refuse("invalid_generation", command=self.command.name)
        return value


type Handler = Callable[[Call], Outcome | Streaming]

"""List the offsets of a topic, with the API of the official client (``cursus-client``)."""

from cursus.client.network.responses import parse_offsets
from cursus.formats.arguments import read_integer
from cursus.official.config import ConnectionConfig, connection_options
from cursus.official.connecting import call_seconds, connect_sync, official_errors
from cursus.official.types import PartitionOffsetRange
from cursus.wire.frame import Command

__all__ = ["OffsetClient", "PartitionOffsetRange"]


class OffsetClient:
    """Requests offsets from a broker. Each call opens a new connection."""

    def __init__(
        self,
        brokers: list[str] | None = None,
        *,
        compression_type: str = "none",
        tls_cert_path: str | None = None,
        tls_key_path: str | None = None,
        principal: str | None = None,
        auth_token: str | None = None,
        timeout_ms: int = 5000,
        max_retries: int = 3,
        backoff_ms: int = 100,
    ) -> None:
        self._brokers = brokers
        self._seconds = call_seconds(timeout_ms, max_retries, backoff_ms)
        self._options = connection_options(
            ConnectionConfig(compression_type, tls_cert_path, tls_key_path, principal, auth_token)
        )

    def list_offsets(self, topic: str, partition: int | None = None) -> list[PartitionOffsetRange]:
        """Return the offsets of all partitions, or only of ``partition``."""
        request: dict[str, str | int] = {"topic": topic}
        if partition is not None:
            request["partition"] = read_integer("partition", partition)
        with (
            official_errors(),
            connect_sync(self._brokers, self._options, self._seconds) as client,
        ):
            response = client.portal.call(client.inner.ask(Command.LIST_OFFSETS, request))
        return [
            PartitionOffsetRange(item.partition, item.earliest, item.latest, item.leo, item.hwm)
            for item in parse_offsets(response)
        ]

"""The settings of a broker that affect its startup."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

DEFAULT_EXPIRATION_MS: Final = 604_800_000
#: The default of ``log_index_size_bytes`` (docs/spec/segments.md, section 21).
DEFAULT_INDEX_BYTES: Final = 10 << 20
_SMALLEST_INDEX: Final = 1 << 20


@dataclass(frozen=True, slots=True)
class StartupConfig:
    """The settings of a broker that affect its startup. A limit of ``None`` means no limit.

    ``index_bytes`` is the full size of a new offset index.
    """

    transactional_id_expiration_ms: int = DEFAULT_EXPIRATION_MS
    max_topics: int | None = None
    max_partitions_per_topic: int | None = None
    max_partitions: int | None = None
    index_bytes: int = DEFAULT_INDEX_BYTES

    @classmethod
    def from_settings(cls, settings: Mapping[str, object]) -> StartupConfig:
        """Read these settings from the configuration of a broker. Other settings are ignored."""
        found: dict[str, int] = {}
        for name in (
            "transactional_id_expiration_ms",
            "max_topics",
            "max_partitions_per_topic",
            "max_partitions",
        ):
            value = settings.get(name, settings.get(name.replace("_", ".")))
            if isinstance(value, int) and not isinstance(value, bool) and value > 0:
                found[name] = value
        size = settings.get("log_index_size_bytes")
        if isinstance(size, int) and size >= _SMALLEST_INDEX:
            found["index_bytes"] = size
        return cls(**found)

    def exceeded_limit(self, partitions: Mapping[str, int]) -> str:
        """Describe the first exceeded limit. The result is empty if no limit is exceeded.

        ``partitions`` contains the number of partitions of each declared topic.
        Source: docs/spec/broker.md, section 7.4.
        """
        each = self.max_partitions_per_topic
        for name, count in partitions.items():
            if each is not None and count > each:
                return f'topic "{name}" has {count:,} partitions, but the limit is {each:,}'
        for noun, count, limit in (
            ("partitions", sum(partitions.values()), self.max_partitions),
            ("topics", len(partitions), self.max_topics),
        ):
            if limit is not None and count > limit:
                return f"the manifest declares {count:,} {noun}, but the limit is {limit:,}"
        return ""

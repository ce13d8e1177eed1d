"""The settings of a broker that affect its startup.

The broker passes them to the startup check, and the inspector reads them from ``--config``, so that
both reach the same verdict.
"""

from collections.abc import Mapping
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, Final

from cursus.settings.table import DEFAULTS, Config

if TYPE_CHECKING:
    from cursus.settings.load import LoadedConfig

DEFAULT_EXPIRATION_MS: Final = DEFAULTS.transactional_id_expiration_ms
DEFAULT_INDEX_BYTES: Final = DEFAULTS.log_index_size_bytes
#: The key in the configuration for each field of :class:`StartupConfig`.
_KEYS: Final = {
    "transactional_id_expiration_ms": "transactional_id_expiration_ms",
    "max_topics": "max_topics",
    "max_partitions_per_topic": "max_partitions_per_topic",
    "max_partitions": "max_partitions",
    "index_bytes": "log_index_size_bytes",
}
STARTUP_KEYS: Final = tuple(_KEYS.values())


@dataclass(frozen=True, slots=True)
class StartupConfig:
    """The settings of a broker that affect its startup. A limit of ``None`` means no limit.

    ``index_bytes`` is the full size of a new offset index. ``retention_time`` is upstream's setting
    ``log_retention_time_enabled``, if that is known. ``of_writer`` is the same file as upstream
    reads it, because only the startup check finds out who wrote a directory.
    """

    transactional_id_expiration_ms: int = DEFAULT_EXPIRATION_MS
    max_topics: int | None = None
    max_partitions_per_topic: int | None = None
    max_partitions: int | None = None
    index_bytes: int = DEFAULT_INDEX_BYTES
    retention_time: bool | None = None
    of_writer: StartupConfig | None = None

    @classmethod
    def from_settings(cls, settings: Mapping[str, Any]) -> StartupConfig:
        """Take these settings from a broker's checked configuration. Others are ignored."""
        return cls(**{name: settings[key] for name, key in _KEYS.items() if key in settings})

    @classmethod
    def from_config(cls, config: Config) -> StartupConfig:
        """Take the effective values of a broker, including its default limits."""
        return cls(**{name: getattr(config, key) for name, key in _KEYS.items()})

    @classmethod
    def from_file(cls, loaded: LoadedConfig) -> StartupConfig:
        """Take the values of a file. The default limits of this broker are not upstream's."""
        writer = replace(cls.from_settings(loaded.explicit), retention_time=loaded.retention_time)
        return replace(cls.from_config(loaded.config), of_writer=writer)

    def choose(self, *, for_writer: bool) -> StartupConfig:
        """Return only the values of one broker."""
        return self.of_writer if for_writer and self.of_writer else replace(self, of_writer=None)

    def to_settings(self) -> dict[str, int]:
        """Return the values that are set, by their keys in the configuration of a broker."""
        values = {key: getattr(self, name) for name, key in _KEYS.items()}
        return {key: value for key, value in values.items() if value is not None}

    def exceeded_default(self, partitions: Mapping[str, int]) -> str:
        """Check only the unset limits, using a broker's defaults. See :meth:`exceeded_limit`.

        The caller warns that a broker starts only if its configuration raises this limit.
        """
        unset = {n: getattr(DEFAULTS, key) for n, key in _KEYS.items() if getattr(self, n) is None}
        return StartupConfig(**unset).exceeded_limit(partitions)

    def exceeded_limit(self, partitions: Mapping[str, int]) -> str:
        """Describe the first exceeded limit. The result is empty if no limit is exceeded.

        ``partitions`` contains the number of partitions of each declared topic.
        Source: docs/spec/broker.md, section 7.4.
        """
        per_topic = self.max_partitions_per_topic
        for name, count in partitions.items():
            if per_topic is not None and count > per_topic:
                return f'topic "{name}" has {count:,} partitions, but the limit is {per_topic:,}'
        for noun, count, limit in (
            ("partitions", sum(partitions.values()), self.max_partitions),
            ("topics", len(partitions), self.max_topics),
        ):
            if limit is not None and count > limit:
                return f"the manifest declares {count:,} {noun}, but the limit is {limit:,}"
        return ""

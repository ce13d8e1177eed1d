"""The active segments at startup, whose age the maintenance checks before its first interval."""

from __future__ import annotations

from contextlib import suppress

from cursus.broker.machine import Machine
from cursus.replay.changes.storage_state import PartitionKey, StorageState
from cursus.replay.lifetime import ActiveLog
from cursus.storage.log_settings import LogSettings, topic_settings
from cursus.storage.retention import read_segment


def read_active_logs(
    machine: Machine, log_dir: str, defaults: LogSettings, state: StorageState
) -> dict[PartitionKey, ActiveLog]:
    """Return the active segments that have records. This runs as a file job."""
    settings = {name: topic_settings(defaults, item) for name, item in state.definitions.items()}
    found = {}
    for key, log in state.logs.items():
        if log.size and log.topic in settings:
            with suppress(OSError):  # the regular check reports it
                segment = read_segment(machine.files, f"{log_dir}/{log.active}", machine.now_ns())
                found[key] = ActiveLog(log.topic, settings[log.topic], segment)
    return found

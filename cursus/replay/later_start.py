"""Say what a later upstream broker does about each finding, if it wrote the directory.

The checks report what this project's broker does. It refuses the later formats, so that answer
tells nothing to somebody who runs the later broker, the *writer* of the directory. The writer
differs in three ways. It reads its formats. It refuses some damage that this broker tolerates. And
it repairs some damage that this broker refuses, by erasing records.

The rules were observed on upstream's build of 2 January 2027.

Source: docs/spec/later-generations.md, section 8.
"""

from collections.abc import Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final

from cursus import layout
from cursus.catalogue import FINDINGS
from cursus.catalogue.findings import Effect, Finding, Severity, finding
from cursus.console.shell import quote_operands
from cursus.formats.consumer_offsets.later_records import LIFECYCLE
from cursus.replay import release
from cursus.replay.checks.checkpoints import HwmCheckpoint
from cursus.replay.checks.segments import CheckedLog
from cursus.replay.interfaces import Evidence
from cursus.replay.startup_config import StartupConfig
from cursus.replay.survey.manifest import ManifestReplay

_EFFECTS: Final[frozendict[str, Effect]] = frozendict(
    # The writer reads every segment, and requires offsets without gaps unless it has compacted.
    segment_offsets_gap="refuses",
    segment_offsets_overlap="refuses",
    segment_ends_early="refuses",
    # It cuts an unfinished record off, and lowers a high watermark, in every log.
    internal_metadata_tail_truncated="repairs",
    internal_metadata_tail_lost="data_missing",
    hwm_checkpoint_ahead_of_log="data_missing",
    snapshot_file_damaged="data_missing",
)
_SEVERITIES: Final[frozendict[Effect, Severity]] = frozendict(
    {"refuses": "error", "data_missing": "error", "unknown": "warning", "repairs": "warning"}
)
#: A length that points past the end of the file looks like an unfinished append to the writer.
_OVERLONG: Final = frozenset({"corrupt_non_tail", "record_length_corrupt"})
_ERASES: Final = "erased_by_start"
_ERASES_ADVICE: Final = (
    "Do not start upstream's broker, because its start erases data that is still in the files. "
    "Follow the recovery steps that `inspect-db verdict` prints for the whole log directory."
)
_UNKNOWN_ADVICE: Final = (
    "This may be a feature of a newer upstream release. Copy the directory before you start a "
    "broker on it, and check it with the tools of the release that wrote it."
)
_TORN_SNAPSHOT_ADVICE: Final = (
    "Copy the file before you start upstream's broker, which cuts the rest of it off and serves "
    "earlier snapshots. Applications can then save their snapshots again."
)
_CUT_ADVICE: Final = FINDINGS["torn_record_body"].action
_MEMBERSHIP_TYPE: Final = f'"type":"{LIFECYCLE}"'.encode()
#: The type is the second member of a payload, which follows a few short fields.
_RECORD_HEAD_BYTES: Final = 256


def is_writer_evident(findings: Iterable[Finding]) -> bool:
    """Do the findings of this broker prove that a later release wrote the directory?

    One format is no proof, because a flipped bit in a version number looks the same.
    """
    about_formats = [item for item in findings if release.later_format(item)]
    is_refused = any(item.effect == "refuses" for item in about_formats)
    return is_refused and len(set(map(release.later_format, about_formats))) > 1


def erases_records(item: Finding) -> bool:
    """Would the writer's start destroy data that is still in the files?"""
    return _ERASES in item.detail


def check_manifest(manifest: ManifestReplay, config: StartupConfig) -> Iterator[Finding]:
    """Yield the problems that only the writer has with a manifest."""
    for item in manifest.writer_findings:
        yield _with_effect(item, "unknown", _UNKNOWN_ADVICE) if item.effect == "unknown" else item
    if manifest.later and manifest.later.retention_time and config.retention_time is False:
        yield finding("retention_time_not_enabled", layout.MANIFEST)


class WriterRules:
    """Translates findings for the writer. ``about_formats`` keeps those that only name a format."""

    def __init__(self, evidence: Evidence) -> None:
        self._evidence = evidence
        self.about_formats: list[Finding] = []

    def translate(self, findings: Iterable[Finding]) -> Iterator[Finding]:
        """Yield the findings with the writer's effects. Translating twice changes nothing."""
        for item in findings:
            if release.later_format(item) is None:
                yield self._translate_damage(item)
                continue
            self.about_formats.append(item)
            if release.is_unknown_format(item):
                yield _with_effect(item, "unknown", _UNKNOWN_ADVICE)

    def translate_log(self, log: CheckedLog) -> CheckedLog:
        """Translate the findings of a log, including those that depend on their place in it."""
        findings = []
        active_path = log.active.segment.path if log.active else None
        for item in self.translate(log.findings):
            if item.code in _OVERLONG and item.path == active_path:
                item = _as_erasure(item)
            elif item.code == "log_head_missing" and log.internal:
                item = _with_effect(item, "refuses")
            findings.append(item)
        return replace(log, findings=tuple(findings))

    def excuse_torn_membership(self, log: CheckedLog, hwm: HwmCheckpoint) -> HwmCheckpoint:
        """Do not report a loss if ``__consumer_offsets`` lacks only a record of who is a member.

        Members join again after each start. Most logs end with such a record.
        """
        torn = (it for it in log.findings if it.code == "internal_metadata_tail_truncated")
        if hwm.stored != log.next_offset + 1 or (tail := next(torn, None)) is None:
            return hwm
        with suppress(OSError), self._evidence.open(tail.path) as source:
            size = min(_RECORD_HEAD_BYTES, tail.length or 0)
            if _MEMBERSHIP_TYPE in source.pread(size, tail.position or 0):
                others = (it for it in hwm.findings if it.code != "internal_metadata_tail_lost")
                return replace(hwm, findings=tuple(others))
        return hwm

    def report_formats(self) -> Finding:
        """Return the one note that takes the place of all findings about formats."""
        formats: Sequence[str] = release.Release.of(self.about_formats).formats
        text = f"a later upstream release wrote this directory: {', '.join(formats)}"
        return finding(release.WRITER_NOTE, "", message=text, formats=formats, later_release=True)

    def _translate_damage(self, item: Finding) -> Finding:
        if item.code == "journal_corrupt_non_tail" and item.position:  # see ``scan_journal``
            return _as_erasure(item)
        if item.code == "lifecycle_reset_pending" and item.effect == "refuses":
            return _as_erasure(item)
        if item.code == "snapshot_record_torn" and not self._evidence.in_use:
            # A wrong length looks the same, and a snapshot can be the only trace of an aggregate.
            return _with_effect(item, "data_missing", _TORN_SNAPSHOT_ADVICE)
        effect = _EFFECTS.get(item.code)
        # The effect of a finding was lowered if no broker opens its file.
        was_lowered = item.effect == "ignores" and FINDINGS[item.code].effect != "ignores"
        if effect is None or was_lowered:
            return item
        return _with_effect(item, effect, _CUT_ADVICE if effect == "repairs" else None)


def refer_to_inspector(log_dir: str) -> str:
    """Return the last sentence of a tool that cannot judge the writer's directory."""
    return (
        "Before you start any broker on it or change it, run: "
        f"inspect-db verdict {quote_operands(log_dir)}"
    )


def _with_effect(item: Finding, effect: Effect, action: str | None = None) -> Finding:
    return replace(item, effect=effect, severity=_SEVERITIES[effect], action=action or item.action)


def _as_erasure(item: Finding) -> Finding:
    item = replace(item, detail={**item.detail, _ERASES: True})
    return _with_effect(item, "data_missing", _ERASES_ADVICE)

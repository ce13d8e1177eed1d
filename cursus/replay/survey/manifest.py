"""Read and check the topic manifest, ``__topic_metadata.json`` (step 1 of the startup check).

The manifest declares every topic with its settings. ``survey`` calls :func:`replay_manifest`.

``evidence`` gives read-only access to the log directory. A *finding* is a reported problem or fact,
and its ``effect`` says what a broker does about it at startup.

Source: docs/spec/manifest.md, sections 2.3, 3 and 4.1.
"""

from dataclasses import dataclass, replace

from cursus import layout
from cursus.catalogue.findings import Finding, FormatError, finding
from cursus.console.terminal import format_quantity
from cursus.formats.json.canonical import INT64
from cursus.formats.metadata import later_manifest
from cursus.formats.metadata import manifest as topic_manifest
from cursus.formats.metadata.later_manifest import LaterManifest
from cursus.formats.metadata.manifest import TopicDefinition
from cursus.replay.finding_limits import describe_wrong_type, format_names
from cursus.replay.interfaces import Entry, Evidence, UnreadableError
from cursus.replay.verdicts import MANIFEST_STEP


@dataclass(frozen=True, slots=True)
class ManifestReplay:
    """The result of step 1.

    ``definitions`` is ``None`` if the manifest cannot be read. This broker refuses a manifest that
    an editor has saved in another encoding, or that of a ``later`` release, but their topics are
    known.
    ``writer_findings`` says what the later release itself does about its manifest. They are not
    among ``findings``, which answer for this broker.
    """

    present: bool
    version: int | None
    definitions: tuple[TopicDefinition, ...] | None
    names_in_rejected_manifest: tuple[str, ...]
    findings: tuple[Finding, ...]
    later: LaterManifest | None = None
    writer_findings: tuple[Finding, ...] = ()

    @property
    def by_name(self) -> dict[str, TopicDefinition]:
        """The definitions by topic name. The result is empty without a readable manifest."""
        return {item.name: item for item in self.definitions or ()}

    @property
    def partitions(self) -> dict[str, int] | None:
        """The number of partitions of each declared topic.

        The result is ``None`` if the manifest is unreadable.
        """
        if self.definitions is None:
            return None
        return {item.name: item.partitions for item in self.definitions}


def replay_manifest(evidence: Evidence) -> ManifestReplay:
    """Read the manifest (docs/spec/manifest.md, section 3).

    Damage in the manifest never raises an exception.
    """
    entry = evidence.get(layout.MANIFEST)
    if entry is None:
        names = list_topics_with_logs(evidence)
        findings: tuple[Finding, ...] = ()
        if names:
            shown = ", ".join(names[:5]) + (" …" if len(names) > 5 else "")
            findings = (
                finding(
                    "manifest_missing_with_persisted_topics",
                    layout.MANIFEST,
                    message="there is no topic manifest, but the logs of "
                    f"{format_quantity(len(names), 'topic')} are here: {shown}",
                    topics=names,
                ),
            )
        return ManifestReplay(
            present=False,
            version=None,
            definitions=(),
            names_in_rejected_manifest=(),
            findings=findings,
        )
    if entry.type != "file":
        # A broker follows a link, but this program never does. So the effect of a link is unknown.
        is_link = entry.type == "symlink"
        problem = finding(
            "manifest_not_regular_file",
            layout.MANIFEST,
            message=describe_wrong_type("the topic manifest", entry.type),
            effect="unknown" if is_link else "refuses",
        )
        return _reject_manifest(problem)
    try:
        data = evidence.read(layout.MANIFEST, topic_manifest.MAX_BYTES)
    except UnreadableError as error:
        return _reject_manifest(replace(error.finding, step=MANIFEST_STEP))
    return _decode(data)


def _decode(data: bytes) -> ManifestReplay:
    # Check the rules about whole definitions below, so that one bad topic does not hide the others.
    try:
        manifest = topic_manifest.decode(data, whole_definition_rules=False)
    except FormatError as error:
        return _read_rejected_manifest(data, _report_decode_error(error, len(data)))
    return ManifestReplay(
        present=True,
        version=topic_manifest.VERSION,
        definitions=manifest.definitions,
        names_in_rejected_manifest=(),
        findings=_check_whole_definitions(manifest.definitions),
    )


def _check_whole_definitions(definitions: tuple[TopicDefinition, ...]) -> tuple[Finding, ...]:
    findings: list[Finding] = []
    for definition in definitions:
        try:
            # ``__consumer_offsets`` must have certain fixed settings.
            topic_manifest.check_internal_contract(definition)
        except FormatError as error:
            # The broker ignores a wrong policy, but refuses to start if the mode is wrong
            # (docs/spec/manifest.md, section 2.3).
            wrong_mode = bool(error.detail.get("mode"))
            findings.append(
                finding(
                    error.code,
                    layout.MANIFEST,
                    message=error.message,
                    effect="refuses" if wrong_mode else "ignores",
                    severity="error" if wrong_mode else "warning",
                    topic=definition.name,
                )
            )
            continue
        try:
            topic_manifest.check_compaction(definition)
        except FormatError as error:
            findings.append(
                finding(error.code, layout.MANIFEST, message=error.message, topic=definition.name)
            )
    return tuple(findings)


def _read_rejected_manifest(data: bytes, problem: Finding) -> ManifestReplay:
    """Recover the topic names, and from a manifest that is intact also the definitions."""
    if (reencoded := topic_manifest.decode_reencoded(data)) is not None:
        return replace(_reject_manifest(problem), definitions=reencoded)
    version, names = topic_manifest.read_version_and_topic_names(data)
    later_format = topic_manifest.describe_later_format(data)
    if not later_format:
        return _reject_manifest(problem, version, names)
    problem = replace(problem, detail={**problem.detail, "later_format": later_format})
    try:
        content = later_manifest.decode(data)
    except FormatError as error:
        text = f"{problem.message}. Its topics are unknown: {error.message}"
        rejected = _reject_manifest(replace(problem, message=text), version, names)
        return replace(rejected, writer_findings=(_report_later_error(error, len(data)),))
    definitions = tuple(topic.definition for topic in content.topics.values())
    return replace(
        _reject_manifest(problem, version, names),
        definitions=definitions,
        later=content,
        writer_findings=(*_report_unknown_members(content), *_check_whole_definitions(definitions)),
    )


def _report_later_error(error: FormatError, size: int) -> Finding:
    """Say why the manifest of a later release cannot be decoded."""
    if error.code == "manifest_version_unsupported":
        version = error.detail["version"]
        return _report_unknown(error.code, f"the manifest has version {version}")
    return replace(_report_decode_error(error, size), effect="refuses")


def _report_unknown_members(content: LaterManifest) -> tuple[Finding, ...]:
    names = sorted({name for _, name in content.unknown_members})
    if not names:
        return ()
    text = f"the manifest has {format_quantity(len(names), 'field')} ({format_names(names)})"
    return (_report_unknown("manifest_unknown_field", text),)


def _report_unknown(code: str, text: str) -> Finding:
    """Report what an even later release may have added, so that only it knows the effect."""
    message = f"{text}, which this release does not know"
    return finding(code, layout.MANIFEST, message=message, effect="unknown", step=MANIFEST_STEP)


def _reject_manifest(
    problem: Finding, version: int | None = None, names: tuple[str, ...] = ()
) -> ManifestReplay:
    return ManifestReplay(
        present=True,
        version=version,
        definitions=None,
        names_in_rejected_manifest=names,
        findings=(problem,),
    )


def _report_decode_error(error: FormatError, size: int) -> Finding:
    length = error.detail.get("length")
    message = error.message
    if error.code == "manifest_json_invalid":
        message = f"the manifest is not valid: {message}"
    elif error.code == "manifest_version_unsupported":
        version = error.detail["version"]
        message = f"the manifest has version {version}, but this broker reads only version 3"
    return finding(
        error.code,
        layout.MANIFEST,
        position=error.position,
        length=length if isinstance(length, int) else None,
        message=message,
        step=MANIFEST_STEP,
        size=size,
    )


def list_topics_with_logs(evidence: Evidence) -> tuple[str, ...]:
    """Return the names of all directories that a broker recognises as topics with logs.

    Source: docs/spec/manifest.md, section 4.1.
    """
    names = []
    for entry in evidence.children(""):
        if entry.type != "directory" or not layout.is_topic_name(entry.path):
            continue
        if any(_is_persisted_log(child) for child in evidence.children(entry.path)):
            names.append(entry.path)
    return tuple(names)


def _is_persisted_log(entry: Entry) -> bool:
    if entry.type == "directory":
        return False
    number = layout.parse_log_partition(entry.path.rpartition("/")[2])
    _, highest = INT64
    return number is not None and 0 <= int(number) <= highest

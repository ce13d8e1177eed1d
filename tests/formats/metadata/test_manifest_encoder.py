"""The encoder that remembers topics writes the same bytes as the plain one."""

from dataclasses import replace

import pytest

from cursus.catalogue.findings import FormatError
from cursus.formats.metadata.manifest import ManifestEncoder, TopicDefinition, encode


def test_every_change_reaches_the_manifest() -> None:
    encoder = ManifestEncoder()
    a, b, c = (TopicDefinition(name, 1, 1, 2, 1) for name in ("a", "B", "c.d"))
    guarded = replace(a, policy=replace(a.policy, auth_policy="acl", read_acl=("<ü>", "[]")))
    for topics in ([], [a], [c, a, b], [c, guarded, b], [b], [b, a], []):
        assert encoder.encode({item.name: item for item in topics}) == encode(topics)
    with pytest.raises(FormatError):
        encoder.encode({"a": replace(a, name="a/b")})

"""Warnings about wider access. The broker's own access check defines who is allowed."""

import json
from itertools import product

import pytest

from cursus.formats.metadata import access_risks
from cursus.formats.metadata.manifest import Policy, TopicDefinition
from cursus.formats.recovery import expectations
from cursus.server.context.auth import may_use

LISTS = [(), ("ann",), (" ann", "bob"), ("*",), ("",)]
POLICIES = [
    *(Policy(auth_policy=it, read_acl=("ann",)) for it in ("open", "deny_read", "deny_write")),
    *(Policy(auth_policy="acl", read_acl=r, write_acl=w) for r, w in product(LISTS, repeat=2)),
]
CLOSED = Policy(auth_policy="acl")


def list_allowed_accesses(policy):
    clients = product(("", "ann", "bob", "anybody"), ("read", "write"))
    return {it for it in clients if may_use(TopicDefinition(policy=policy), *it)}


def test_a_topic_is_named_exactly_if_the_broker_would_admit_another_client():
    for new, old in product(POLICIES, repeat=2):
        named = access_risks.find_risks({"t": new}, {"a": {"t": new}, "b": {"t": old}})
        assert [it.sources for it in named] == [("b",)] * bool(
            list_allowed_accesses(new) - list_allowed_accesses(old)
        )


@pytest.mark.parametrize(
    ("old", "new", "named"),
    [
        ("compact", "delete", True),
        ("compact", "delete,compact", True),
        ("delete,compact", "", True),
        ("delete,compact", "Compact, Delete", False),
        ("delete,compact", "compact", False),
        ("delete", "compact", False),
    ],
)
def test_a_lost_compaction_is_named(old, new, named):
    risks = access_risks.find_risks(
        {"t": Policy(cleanup_policy=new)}, {"a": {"t": Policy(cleanup_policy=old)}}
    )
    assert [it.kind for it in risks] == ["lost_compaction"] * named


def test_the_first_lines_name_five_topics_and_count_the_rest():
    risks = access_risks.find_risks(
        dict.fromkeys("abcdefgh", Policy()), {"X": dict.fromkeys("abcdefg", CLOSED)}, "h"
    )
    assert list(access_risks.format_risk_warnings(risks)) == [
        'OPEN TO EVERYONE: "h", whose settings are unknown',
        'ACCESS WIDENS: "a", "b", "c", "d", "e" and 2 more will admit clients that X denies',
    ]


def test_a_file_that_opens_a_topic_with_lost_settings_is_named():
    policies = {"pay": Policy(), "tax": Policy(auth_policy="acl", read_acl=("ann",))}
    risks = access_risks.find_risks(policies, {access_risks.EXPECTATIONS: policies}, policies)
    assert list(access_risks.format_risk_warnings(risks)) == [
        'OPEN TO EVERYONE: "pay", as the file of expectations says. The stored settings are lost'
    ]


def test_entries_of_a_file_may_repeat_but_not_contradict_each_other():
    def decode(**members):
        return expectations.decode(json.dumps(members).encode())

    topic = {"topic": "pay", "partitions": 1, "auth_policy": "acl", "read_acl": ["a", "b"]}
    assert len(decode(topics=[topic, topic | {"read_acl": ["b", "a"]}]).topics) == 2
    with pytest.raises(ValueError, match='contradict each other for the topic "pay"'):
        decode(topics=[topic, {"topic": "pay", "partitions": 1}])
    with pytest.raises(ValueError, match='contradict each other for the group "g"'):
        decode(groups=[{"group": "g", "topic": name} for name in "ab"])

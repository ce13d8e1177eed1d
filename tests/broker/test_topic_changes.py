"""The engine's ``create_topic`` never changes a topic, and ``alter_topic`` never creates one."""

import pytest

from cursus.broker.blocking import BlockingRuntime
from cursus.catalogue.findings import FormatError
from cursus.storage.errors import StoreError


@pytest.fixture
def storage(tmp_path):
    with BlockingRuntime.start(tmp_path) as runtime:
        runtime.storage.create_topic("t", {"partitions": 1, "retention_hours": 24})
        yield runtime.storage


def test_only_alter_changes_a_topic(storage):
    change = storage.alter_topic("t", {"partitions": 3, "retention_hours": 48})
    assert (change.created, change.changed, change.opened) == (False, True, range(1, 3))
    with pytest.raises(StoreError, match=r"retention_hours is 48, not 24.*alter_topic") as refusal:
        storage.create_topic("t", {"retention_hours": 24})
    assert refusal.value.code == "topic_exists"
    again = storage.create_topic("t", {"partitions": 3, "min_in_sync_replicas": None})
    assert (again.created, again.changed, again.definition) == (False, False, change.definition)


def test_alter_refuses_what_it_cannot_do(storage):
    with pytest.raises(StoreError) as refusal:
        storage.alter_topic("typo", {"partitions": 1})
    assert (refusal.value.code, "typo" in storage.topics) == ("topic_not_found", False)
    with pytest.raises(FormatError, match="fixed policy"):
        storage.alter_topic("__consumer_offsets", {"retention_hours": 1})


def test_access_lists_apply_or_are_refused(storage):
    with pytest.raises(FormatError, match="read_acl needs write_acl"):
        storage.alter_topic("t", {"read_acl": ["hr"]})
    lists = {"read_acl": iter(["hr"]), "write_acl": {"hr"}}
    policy = storage.create_topic("pay", lists).definition.policy
    assert (policy.auth_policy, policy.read_acl, policy.write_acl) == ("acl", ("hr",), ("hr",))


@pytest.mark.parametrize(
    ("settings", "text"),
    [
        ({"readacl": ["hr"], "writeacl": ["hr"]}, "'readacl' is not .* did you mean 'read_acl'"),
        ({"retention_hour": 1}, "did you mean 'retention_hours'"),
        ({7: 1}, "7 is not a setting of a topic; use partitions, "),
        ({"read_acl": "hr", "write_acl": ["hr"]}, "read_acl must be a list of principals"),
        ({"read_acl": ["hr"], "write_acl": b"hr"}, "write_acl must be a list of principals"),
        ({"read_acl": [], "write_acl": []}, "would ignore the empty read_acl and write_acl"),
        ({"read_acl": [], "auth_policy": ""}, "would ignore the empty read_acl"),
    ],
)
def test_a_setting_that_would_be_misread_is_refused(storage, settings, text):
    with pytest.raises((ValueError, FormatError), match=text):
        storage.create_topic("new", settings)
    with pytest.raises((ValueError, FormatError), match=text):
        storage.alter_topic("t", settings)
    assert "new" not in storage.topics
    assert storage.create_topic("t", {}).definition.revision == 1

"""``cursus topic create --from`` on topics that exist, and with access lists."""

import json

import pytest


@pytest.fixture
def create_from(broker, cursus, tmp_path):
    def create(*topics):
        file = tmp_path / "expected.json"
        file.write_text(json.dumps({"topics": [{"partitions": 4} | item for item in topics]}))
        return cursus("topic", "create", "--from", str(file))

    return create


def policy_of(cursus, topic):
    return cursus("topic", "describe", topic, "--json").json["definition"]["auth_policy"]


def test_an_outdated_file_opens_no_topic(cursus, create_from):
    assert cursus("topic", "create", "pay", "--read-acl", "hr", "--write-acl", "hr").status == 0
    assert cursus("topic", "create", "news").status == 0
    assert create_from({"topic": "new"}, {"topic": "news"}).status == 0
    result = create_from({"topic": "pay", "auth_policy": "open", "read_acl": []})
    assert (result.status, policy_of(cursus, "pay")) == (1, "acl")
    assert "auth_policy is acl, not open; read_acl is [hr], not []" in result.err


def test_lists_without_a_policy_apply_or_are_refused(cursus, create_from):
    result = create_from({"topic": "pay", "read_acl": ["hr"]})
    assert (result.status, "read_acl needs write_acl" in result.err) == (2, True)
    assert create_from({"topic": "pay", "read_acl": ["hr"], "write_acl": ["hr"]}).status == 0
    assert policy_of(cursus, "pay") == "acl"


def test_an_empty_list_counts_as_given(cursus, create_from):
    assert create_from({"topic": "pay", "read_acl": ["hr"], "write_acl": []}).status == 0
    assert policy_of(cursus, "pay") == "acl"
    from_file = create_from({"topic": "new", "read_acl": [], "write_acl": []})
    from_options = cursus("topic", "create", "new", "--read-acl", "", "--write-acl", "")
    for result, status in ((from_file, 2), (from_options, 1)):
        assert (result.status, "would ignore the empty read_acl" in result.err) == (status, True)
    assert b"new" not in cursus("topic", "list").out.split()


def test_conflicts_do_not_keep_other_topics_from_being_created(cursus, create_from):
    assert create_from({"topic": "a"}, {"topic": "b"}).status == 0
    changed = [{"topic": name, "retention_hours": 5} for name in ("a", "b", "later")]
    result = create_from(*changed)
    assert (result.status, result.err.count("retention_hours is 0, not 5")) == (1, 2)
    assert b"later" in cursus("topic", "list").out.split()


def test_only_the_settings_in_the_file_are_compared(cursus, create_from):
    assert cursus("topic", "create", "long", "--retention-hours", "999").status == 0
    assert create_from({"topic": "long"}).status == 0
    assert cursus("topic", "describe", "long", "--json").json["definition"]["revision"] == 1
    result = create_from({"topic": "long", "read_acl": ["hr"], "write_acl": ["hr"]})
    assert (result.status, "auth_policy is open, not acl" in result.err) == (1, True)


def test_the_file_of_a_stored_topic_with_ignored_lists_keeps_its_policy(cursus, create_from):
    result = create_from({"topic": "old", "auth_policy": "open", "read_acl": ["hr"]})
    assert (result.status, policy_of(cursus, "old")) == (0, "open")
    assert cursus(*result.err.partition("to apply them: cursus ")[2].split()).status == 0
    assert policy_of(cursus, "old") == "acl"
    opened = cursus("topic", "alter", "old", "--auth-policy", "open", "--yes")
    assert (opened.status, "ACCESS WIDENS" in opened.err) == (0, True)

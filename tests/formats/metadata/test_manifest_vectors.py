"""Golden vectors of the topic manifest: reading, normalising, saving, patching."""

import json
from typing import Any

import pytest
from support.manifest_vectors import GOLDEN, VECTORS, definition_json, definition_of, policy_of

from cursus.catalogue import look_up_error
from cursus.catalogue.findings import FormatError
from cursus.formats.json.schema import to_json_object
from cursus.formats.metadata import manifest

OVERRIDES = {
    item["name"]: item
    for item in json.loads((GOLDEN / "overrides.json").read_text("utf-8"))["overrides"]
    if item["topic"] == "manifest"
}


def for_each_vector(section: str) -> Any:
    items = VECTORS[section]
    return pytest.mark.parametrize("vector", items, ids=[str(i) for i in range(len(items))])


def code_of(error: pytest.ExceptionInfo[FormatError]) -> str:
    assert look_up_error(error.value.code)
    return error.value.code


@for_each_vector("topic_names")
def test_topic_name(vector: dict[str, Any]) -> None:
    if vector["valid"]:
        manifest.check_topic_name(vector["name"])
    else:
        with pytest.raises(FormatError) as error:
            manifest.check_topic_name(vector["name"])
        assert code_of(error) == vector["code"]


@for_each_vector("cleanup_policy_normalization")
def test_cleanup_policy(vector: dict[str, Any]) -> None:
    if vector["valid"]:
        assert manifest.normalize_cleanup_policy(vector["input"]) == vector["canonical"]
    else:
        with pytest.raises(FormatError) as error:
            manifest.normalize_cleanup_policy(vector["input"])
        assert code_of(error) == vector["code"]


@for_each_vector("policy_normalization")
def test_policy(vector: dict[str, Any]) -> None:
    if vector["valid"]:
        actual = manifest.normalize_policy(policy_of(vector["input"]))
        assert json.loads(
            manifest.canonical_json.encode_compact(to_json_object(actual, manifest.POLICY))
        ) == {**vector["canonical"]}
    else:
        with pytest.raises(FormatError) as error:
            manifest.normalize_policy(policy_of(vector["input"]))
        assert code_of(error) == vector["code"]


@for_each_vector("canonical_saves")
def test_save_is_byte_identical(vector: dict[str, Any]) -> None:
    expected = (GOLDEN / "manifest" / vector["file"]).read_bytes()
    assert manifest.encode([definition_of(d) for d in vector["input_definitions"]]) == expected
    decoded = [definition_json(d) for d in manifest.decode(expected).definitions]
    assert decoded == [definition_json(definition_of(d)) for d in vector["decoded"]]


@for_each_vector("rejected_saves")
def test_rejected_save(vector: dict[str, Any]) -> None:
    if vector["name"] == "oversize":  # described in words: one ACL entry as long as the limit
        policy = manifest.Policy(read_acl=("x" * manifest.MAX_BYTES,))
        definitions = [manifest.TopicDefinition("a", 1, 1, 1, 1, policy=policy)]
    else:
        definitions = [definition_of(d) for d in vector["input_definitions"]]
    with pytest.raises(FormatError) as error:
        manifest.encode(definitions)
    assert code_of(error) == vector["code"]


@pytest.mark.parametrize("vector", VECTORS["manifest_reads"], ids=lambda v: str(v["name"]))
def test_read(vector: dict[str, Any]) -> None:
    override = OVERRIDES.get(vector["name"], {})
    valid, code = vector["valid"], vector.get("code")
    if override:
        valid = False
        code = override["value"] if override["field"] == "code" else override["code"]
    data = vector["text"].encode("utf-8", "surrogatepass")
    if valid:
        actual = [definition_json(d) for d in manifest.decode(data).definitions]
        assert actual == [definition_json(definition_of(d)) for d in vector["decoded"]]
    else:
        with pytest.raises(FormatError) as error:
            manifest.decode(data)
        assert code_of(error) == code
        loads = vector.get("broker_loader_accepts") and vector.get("broker_load_stage")
        if loads:
            assert manifest.decode(data, whole_definition_rules=False)


@for_each_vector("manifest_reads_generated")
def test_read_at_the_limit(vector: dict[str, Any]) -> None:
    data = vector["text_prefix"].encode().ljust(vector["pad_with_spaces_to_bytes"])
    if vector["valid"]:
        assert manifest.decode(data).definitions == ()
    else:
        with pytest.raises(FormatError) as error:
            manifest.decode(data)
        assert code_of(error) == vector["code"]


@pytest.mark.parametrize("vector", VECTORS["definition_patches"], ids=lambda v: str(v["name"]))
def test_patch(vector: dict[str, Any]) -> None:
    current = definition_of(vector["current"]) if vector["topic_exists"] else None
    name = vector["current"]["name"]
    if "result" in vector:
        actual, _ = manifest.patch(current, name, vector["patch"])
        assert definition_json(actual) == definition_json(definition_of(vector["result"]))
    else:
        with pytest.raises(FormatError) as error:
            manifest.patch(current, name, vector["patch"])
        assert code_of(error) == vector["code"]

"""``cursus topic create --from`` on topics that exist."""

import json


def test_a_file_that_opens_an_existing_topic_gets_a_warning(broker, cursus, tmp_path):
    assert cursus("topic", "create", "pay", "--auth-policy", "acl", "--read-acl", "hr").status == 0
    assert cursus("topic", "create", "news").status == 0
    file = tmp_path / "outdated.json"
    topics = [{"topic": name, "partitions": 4} for name in ("new", "news", "pay")]
    file.write_text(json.dumps({"topics": topics}))
    result = cursus("topic", "create", "--from", str(file))
    assert result.status == 0
    assert result.err == 'ACCESS WIDENS: "pay" will admit clients that the broker denies\n'

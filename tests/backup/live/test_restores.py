"""A live copy carries the list of restores, and needs it no more than a broker does."""

import json

import pytest

from cursus import layout


@pytest.mark.slow
def test_the_copy_follows_the_list_of_restores(shop):
    path, copied = (it / layout.RESTORE_HISTORY for it in (shop.logs, shop.backup))
    for content in (b"one\ntwo\n", b"\0\0\0", None, b"three\n"):
        path.write_bytes(content) if content else path.unlink()
        shop.copy.update()
        assert (copied.read_bytes() if copied.exists() else None) == content
    shop.stop()
    shop.run("cursus replace --log-dir logs --with live/current/backup --archive old --execute")
    earlier, added = path.read_text().splitlines()
    assert (earlier, json.loads(added)["source"]) == ("three", str(shop.backup))
    shop.run("chmod -R u+w old")

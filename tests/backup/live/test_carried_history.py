"""Backups and live copies carry the history of operations, and need it no more than a broker."""

import json
import os
from concurrent.futures import ThreadPoolExecutor

import pytest

from cursus import layout
from cursus.backup.staging import back_up
from cursus.client.sync import Client
from cursus.formats.history import MAX_BYTES

pytestmark = pytest.mark.slow
NAME = layout.RESTORE_HISTORY


def test_the_copy_follows_a_damaged_history(shop):
    path, copied = shop.logs / NAME, shop.backup / NAME
    for content in (b"one\ntwo\n", b"one\n", b"\0\0\0", None, b"three\n"):
        path.write_bytes(content) if content else path.unlink()
        shop.copy.update()
        assert (copied.read_bytes() if copied.exists() else None) == content
    shop.stop()
    shop.run("cursus replace --log-dir logs --with live/current/backup --archive old --execute")
    earlier, added = path.read_text().splitlines()
    assert (earlier, json.loads(added)["source"]) == ("three", str(shop.backup))
    shop.run("chmod -R u+w old")


def test_an_update_takes_only_the_new_lines_and_survives_a_pipe(shop):
    shop.start()  # its checkpoints are written, so no other file changes
    shop.copy.update()
    for line in (b"one\n", b"three\n"):
        with (shop.logs / NAME).open("ab") as file:
            file.write(line)
        assert shop.copy.update() == len(line)
    assert shop.read_copy()[shop.backup / NAME][0].endswith(b"}\none\nthree\n")
    (shop.logs / NAME).unlink()
    os.mkfifo(shop.logs / NAME)
    shop.start()
    shop.copy.update()
    assert back_up(str(shop.logs), str(shop.root / "single")).left_out == ()


def replay_topics(folder):
    """Return the revision of each topic by the history, and by the manifest."""
    recorded = {}
    for line in map(json.loads, (folder / NAME).read_bytes().splitlines()):
        if line["kind"] == "topic_deleted":
            del recorded[line["topic"]]
        elif line["kind"].startswith("topic_"):
            recorded[line["topic"]] = line["revision"]
    topics = json.loads((folder / layout.MANIFEST).read_bytes())["topics"]
    return recorded, {it["name"]: it["revision"] for it in topics if it["name"][:2] != "__"}


def test_each_copy_has_the_history_of_its_manifest_even_across_a_rewrite(shop):
    def operate():
        with Client(shop.broker.address) as client:
            for hours in range(1, 21):
                client.create_topic("passing", 1)
                client.alter_topic("orders", retention_hours=hours)
                client.delete_topic("passing")

    path, padding = shop.logs / NAME, b'{"kind":"padding"' + b" " * 3000 + b"}\n"
    lines = path.read_bytes()
    path.write_bytes(padding * ((MAX_BYTES - len(lines)) // len(padding) - 1) + lines)
    shop.copy.update()
    with ThreadPoolExecutor(1) as threads:
        operating, copies = threads.submit(operate), 0
        while copies < 2 or not operating.done():
            single = shop.root / f"single-{(copies := copies + 1)}"
            back_up(str(shop.logs), str(single))
            shop.copy.update()
            for folder in (single, shop.backup):
                recorded, declared = replay_topics(folder)
                assert recorded == declared
                shop.run(f"cd {folder}; sha256sum --quiet --strict -c {layout.CHECKSUM_LIST}")
        operating.result()
    shop.copy.update()
    assert (shop.backup / NAME).read_bytes() == path.read_bytes()
    assert path.stat().st_size < 5 << 20

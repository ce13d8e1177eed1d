"""A rebuild finishes or undoes an interrupted operation as a start does, and hides no loss."""

import random
from functools import cache

import pytest

from campaigns.crash.memory import Leaf
from campaigns.crash.model import crash_states
from campaigns.crash.rebuilding import compare, damage, record_beside_a_topic, repair
from campaigns.crash.sample import CI_SAMPLER
from campaigns.crash.workloads import WORKLOADS
from cursus import layout

pytestmark = pytest.mark.slow


@cache
def record(name):
    return record_beside_a_topic(WORKLOADS[name]())


@cache
def list_trees(name):
    """Return the crash states of a workload, in the order of their first moment."""
    recording = record(name)
    states = crash_states(recording.trace, seed=1, disk=recording.disk(), tears=1, mixtures=1)
    return [it.tree for it in states]


def find_tree(name, condition):
    return dict(next(filter(condition, list_trees(name))))


def log(topic, base, partition=0):
    return layout.topic_file(topic, layout.segment_log(partition, base))


def select(tree, ending):
    return {path: leaf.data for path, leaf in tree.items() if path.endswith(ending)}


def has_lone_index(tree, topic):
    indexes = (it for it in select(tree, ".index") if it.startswith(f"{topic}/"))
    return any(it.replace(".index", ".log") not in tree for it in indexes)


def declares(tree, topic):
    return f'"{topic}"'.encode() in tree[layout.MANIFEST].data


def has_older_index(tree):
    """Is a log compacted, while its index still has the entries of the longer one?"""
    index = layout.index_of_log(path := log("prices", 0))
    is_compacted = path in tree and layout.compaction_marker(path, len(tree[path].data)) in tree
    return is_compacted and any(tree[index].data)


def has_older_log(tree):
    """Has a compaction packed the checksums, but not yet replaced the log?"""
    path = log("prices", 4)
    checksums = tree.get(layout.checksums_of_log(path), Leaf(b"")).data
    return checksums.startswith(b"CURSUS.CRC.PACK1") and f"{path}.compacting" in tree


def has_unwritten_blocks(tree):
    """Has the last append, a batch of three blocks, only its first block?"""
    data = tree.get(log("orders", 3), Leaf(b"")).data
    return len(data) > 8192 and any(data) and not any(data[4096:])


LEFTOVERS = {
    "roll": ("produce", lambda it: has_lone_index(it, "orders") and log("orders", 3) in it),
    "roll of the commits": ("groups", lambda it: has_lone_index(it, layout.INTERNAL_TOPIC)),
    "index of a compaction": ("compaction", has_older_index),
    "checksums of a compaction": ("released-producers", has_older_log),
    "unwritten blocks": ("blocks", has_unwritten_blocks),
    "new topic": ("topics", lambda it: log("orders", 0) in it and not declares(it, "orders")),
    "new partition": ("topics", lambda it: log("orders", 0, 2) in it),
    "new partition of the commits": ("growth", lambda it: log(layout.INTERNAL_TOPIC, 0, 4) in it),
    "truncation": (
        "truncation",
        lambda it: has_lone_index(it, "orders") and f"orders/{layout.LIFECYCLE_EPOCH_TEMP}" in it,
    ),
    "deleted topic in the journal": (
        "decided-and-deleted",
        lambda it: "orders" not in it and b"pay in 0" in it[layout.JOURNAL].data,
    ),
    "torn journal": (
        "expiry",
        lambda it: (
            8 < len(it[layout.JOURNAL].data) < 8 + int.from_bytes(it[layout.JOURNAL].data[:4])
        ),
    ),
}


@pytest.mark.parametrize("kind", LEFTOVERS)
def test_each_kind_of_leftover_is_no_loss(kind):
    name, condition = LEFTOVERS[kind]
    assert compare(find_tree(name, condition), record(name).groups) == []


def test_zeros_in_place_of_an_append_are_no_loss():
    tree = dict(list_trees("produce")[-1])
    path = log("orders", 0, 1)
    tree[path] = Leaf(tree[path].data + bytes(90))
    assert compare(tree, set()) == []


@pytest.mark.parametrize("name", WORKLOADS)
def test_a_rebuild_gives_what_a_start_gives(name, size):
    states = CI_SAMPLER.choose_workload_states(recording := record(name))
    for state in random.Random(1).sample(states, size(1, len(states))):
        assert compare(state.tree, recording.groups) == [], f"at the moment {state.first}"


@pytest.mark.parametrize("witness", ["checksums", "checkpoint", "no checksums at all"])
def test_a_lost_last_segment_is_not_taken_for_a_roll(witness):
    tree = dict(list_trees("produce")[-1])
    path = max(it for it in select(tree, ".log") if it.startswith("orders/partition_0"))
    base = int(path.removesuffix(".log").rpartition("_")[2])
    del tree[path]
    tree.pop("orders/partition_0.producers")
    tree[layout.index_of_log(path)] = Leaf(bytes(256))
    if witness != "checkpoint":
        tree["orders/partition_0.hwm"] = Leaf(b"3\n")
    if witness != "checksums":
        del tree[layout.checksums_of_log(path)]
    if witness == "no checksums at all":
        tree = {name: it for name, it in tree.items() if not name.endswith(".crc")}
    _, lines = repair(damage(tree))
    assert any(it.startswith("  orders partition 0, ") and f" {base} " in it for it in lines), lines


def test_an_empty_topic_stays_if_the_manifest_is_outdated():
    tree = find_tree("topics", lambda it: declares(it, "other"))
    old = find_tree("topics", lambda it: declares(it, "orders"))  # with two of three partitions
    repaired, lines = repair(damage(tree | {layout.MANIFEST: old[layout.MANIFEST]}))
    assert (log("other", 0) in repaired, "  other" in lines) == (True, True)

"""The way out where brokers run: locks that cannot be seen, and few places that can be written."""

from support.rides import FIRST, assessed, zero

from cursus.evidence import in_use


def commands(document):
    return [step["command"] for step in document["way_out"] if step["command"]]


def test_a_container_that_cannot_see_locks_gets_the_same_route(logs, monkeypatch):
    zero(logs / FIRST, 3, 4)
    outside = assessed(logs)
    monkeypatch.setattr(in_use, "_INITIAL_PID_NAMESPACE", 0)
    monkeypatch.setattr("cursus.evidence.looking.APART", 0)
    inside = assessed(logs)
    assert inside["in_use"] is None
    assert inside["way_out"] == outside["way_out"]
    assert [it.split()[1] for it in commands(inside)[:3]] == ["stop", "recover", "replace"]

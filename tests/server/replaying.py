"""Recorded sessions against a broker: each step is sent, and its replies are compared.

What is compared, and how, is in ``fixtures/golden/wire-v2/transcripts/README.md``.
"""

from __future__ import annotations

import json
import re
import select
import socket
import time
from collections.abc import Iterable, Mapping
from typing import Any

from cursus.wire.batch import decode_batch
from cursus.wire.command import CommandPayload, decode_command, encode_command
from cursus.wire.error_reply import decode_error
from cursus.wire.frame import HEADER_BYTES, Command, Kind, Status, decode_frame, encode_frame

Step = Mapping[str, Any]
_FIELD = re.compile(r"([A-Za-z_][A-Za-z0-9_]*)=(\[[^\]]*\]|\S*)(?: |\Z)")


def as_text(data: bytes) -> Any:
    """The values of a text: JSON as it is, ``name=value`` by name."""
    text = data.decode("utf-8", "surrogateescape")
    if text.startswith("{"):
        return json.loads(text)
    first, _, rest = text.partition(" ")
    found: dict[str, Any] = {"": first}
    for name, value in _FIELD.findall(rest):
        split = value.strip("[]").replace(",", " ").split()
        found[name] = split if name == "assignments" else value
    return found


def decoded(frame: bytes) -> dict[str, Any]:
    """A reply as it is compared."""
    header, payload = decode_frame(frame, None)
    found: dict[str, Any] = {
        name: getattr(header, name)
        for name in ("kind", "compression", "command", "status", "request_id")
    }
    if header.kind == Kind.NEGOTIATION_RESPONSE:
        found["negotiated"] = payload
    elif header.status == Status.ERROR:
        error = decode_error(payload)
        found["error"] = {name: getattr(error, name) for name in error.__struct_fields__}
    elif payload.startswith(b"CBV2"):
        batch = decode_batch(payload)
        found["batch"], found["records"] = batch.head, list(batch.records)
    else:
        found["text"] = as_text(payload) if payload else None
    return found


def _as_decided(reply: dict[str, Any]) -> dict[str, Any]:
    """Turn a recorded error of READ_STREAM into a frame (docs/spec/README.md, decision 83)."""
    text = reply.get("text")
    if reply["command"] != Command.READ_STREAM or not text or text["status"] != "ERROR":
        return reply
    fields = as_text(text["error"].encode())
    code = fields.pop("")
    error = {
        "code": code,
        "error_class": {"invalid_from_version": 1, "topic_not_found": 7}[code],
        "retryable": False,
        "message": "",
        "fields": fields,
    }
    head = {name: value for name, value in reply.items() if name != "text"}
    return head | {"status": Status.ERROR, "error": error}


def compare(wanted: Any, found: Any, how: Mapping[str, Any], path: str = "reply") -> None:
    """Raise ``AssertionError`` at the first place where a reply differs."""
    if isinstance(wanted, list):
        assert len(wanted) == len(found), path
        for number, item in enumerate(wanted):
            compare(item, found[number], how, f"{path}[{number}]")
        return
    if not isinstance(wanted, Mapping):
        assert wanted == found, path
        return
    assert isinstance(found, Mapping), path
    for name, value in wanted.items():
        where = f"{path}.{name}"
        assert name in found, f"{where} is missing"
        if name in how.get("mask", ()):
            continue
        if name == "reason" and path.endswith("error.fields"):
            assert found[name], f"{where} is empty"
        elif name in how.get("unordered", ()):
            assert sorted(value.split(",")) == sorted(found[name].split(",")), where
        else:
            compare(value, found[name], how, where)
    more = set(found) - set(wanted)
    assert not more or (how.get("subset") and len(path) > len("reply")), f"{path}: {more}"


class _Peer:
    """One connection of a session."""

    def __init__(self, port: int) -> None:
        self.socket = socket.create_connection(("127.0.0.1", port), 10)
        self._data = b""

    def _fill(self, deadline: float) -> bool:
        """Receive something; False when nothing came, or the broker has closed."""
        left = max(deadline - time.monotonic(), 0)
        if not select.select([self.socket], [], [], left)[0]:
            return False
        try:
            data = self.socket.recv(1 << 16)
        except ConnectionError:
            return False
        self._data += data
        return bool(data)

    def frame(self, seconds: float) -> bytes:
        """The next frame."""
        deadline = time.monotonic() + seconds
        while True:
            if len(self._data) >= HEADER_BYTES:
                end = HEADER_BYTES + int.from_bytes(self._data[20:24], "big")
                if len(self._data) >= end:
                    frame, self._data = self._data[:end], self._data[end:]
                    return frame
            assert self._fill(deadline), "no reply came"

    def expect(self, then: str) -> None:
        """The connection is ``closed``, or ``open`` and silent."""
        if then == "open":
            self._fill(time.monotonic() + 0.3)
            assert self._data == b"", "a reply that nobody expects"
            self.socket.send(b"")
            return
        deadline = time.monotonic() + 60
        while self._fill(deadline):
            pass
        assert self._data == b"", "bytes before the end"
        assert time.monotonic() < deadline - 1, "the connection is still open"


class Session:
    """One file against a broker that was just started on an empty directory."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._peers: dict[str, _Peer] = {}
        self._known: dict[str, str] = {}

    def run(self, step: Step) -> None:
        """Take one step. Raises ``AssertionError`` when the broker answers otherwise."""
        if step.get("connect"):
            old = self._peers.pop(step["conn"], None)
            if old is not None:
                old.socket.close()
            self._peers[step["conn"]] = _Peer(self._port)
        peer = self._peers[step["conn"]]
        if step["origin"] == "setup" and not step.get("connect"):
            peer.socket.sendall(self._request(step["send_hex"]))
            found = decoded(peer.frame(10))
            assert found["status"] == Status.OK, found
            self._learn(step, found)
            return
        self._exchange(peer, step, step["send_hex"], step["replies_hex"])
        if "then_send_hex" in step:
            self._exchange(peer, step, step["then_send_hex"], step["then_replies_hex"])
        if "then" in step:
            peer.expect(step["then"])

    def _exchange(self, peer: _Peer, step: Step, send: str, replies: Iterable[str]) -> None:
        if send:
            peer.socket.sendall(self._request(send))
        how = step.get("compare", {})
        wanted = [_as_decided(decoded(bytes.fromhex(reply))) for reply in replies]
        if how.get("stream"):
            self._stream(peer, step, wanted)
            return
        for number, reply in enumerate(wanted):
            found = decoded(peer.frame(step.get("wait_s", 10)))
            if not number:
                self._learn(step, found)
            compare(self._now(reply), found, how)

    def _stream(self, peer: _Peer, step: Step, wanted: list[dict[str, Any]]) -> None:
        """The records count, however they are cut into frames; then a keep-alive."""
        records = [record for reply in wanted for record in reply.get("records", ())]
        found: list[Any] = []
        while len(found) < len(records):
            reply = decoded(peer.frame(10))
            if "batch" in reply:
                assert reply["batch"].topic == wanted[0]["batch"].topic
                found += reply["records"]
        assert found == records
        if "text" in wanted[-1]:
            last = decoded(peer.frame(step.get("wait_s", 8)))
            assert (last["kind"], last["status"], last["text"]) == (Kind.STREAM, Status.OK, None)

    # -- values that differ from run to run ------------------------------------------------

    def _learn(self, step: Step, found: Mapping[str, Any]) -> None:
        for recorded, name in step.get("capture", {}).items():
            self._known[recorded] = found["text"][name]

    def _now(self, value: Any) -> Any:
        """A recorded value with the names of this run."""
        if isinstance(value, str):
            for recorded, live in self._known.items():
                value = value.replace(recorded, live)
            return value
        if isinstance(value, dict):
            return {name: self._now(item) for name, item in value.items()}
        return [self._now(item) for item in value] if isinstance(value, list) else value

    def _request(self, send: str) -> bytes:
        data = bytes.fromhex(send)
        if not self._known or data[32:36] != b"CRQ2":
            return data
        header, payload = decode_frame(data, None)
        command = decode_command(payload)
        fields = {name: self._known.get(value, value) for name, value in command.fields.items()}
        encoded = encode_command(CommandPayload(fields, command.positionals))
        frame = encode_frame(
            Kind.REQUEST, Command(header.command), Status.NONE, header.request_id, encoded
        )
        return b"".join(frame)

    def close(self) -> None:
        """Close all connections."""
        for peer in self._peers.values():
            peer.socket.close()

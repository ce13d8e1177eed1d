"""Replay recorded protocol sessions against a broker, and compare its responses with the recording.

What is compared, and how, is in ``fixtures/golden/wire-v2/transcripts/README.md``.
"""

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
    """Parse a text response: JSON, or ``name=value`` fields into a dict."""
    text = data.decode("utf-8", "surrogateescape")
    if text.startswith("{"):
        return json.loads(text)
    first, _, rest = text.partition(" ")
    actual: dict[str, Any] = {"": first}
    for name, value in _FIELD.findall(rest):
        split = value.strip("[]").replace(",", " ").split()
        actual[name] = split if name == "assignments" else value
    return actual


def decoded(frame: bytes) -> dict[str, Any]:
    """Decode a response frame into the dict that is compared."""
    header, payload = decode_frame(frame, None)
    actual: dict[str, Any] = {
        name: getattr(header, name)
        for name in ("kind", "compression", "command", "status", "request_id")
    }
    if header.kind == Kind.NEGOTIATION_RESPONSE:
        actual["negotiated"] = payload
    elif header.status == Status.ERROR:
        error = decode_error(payload)
        actual["error"] = {name: getattr(error, name) for name in error.__struct_fields__}
    elif payload.startswith(b"CBV2"):
        batch = decode_batch(payload)
        actual["batch"], actual["records"] = batch.head, list(batch.records)
    else:
        actual["text"] = as_text(payload) if payload else None
    return actual


def _convert_read_stream_error(reply: dict[str, Any]) -> dict[str, Any]:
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


def compare(expected: Any, actual: Any, rules: Mapping[str, Any], path: str = "reply") -> None:
    """Raise ``AssertionError`` at the first place where a reply differs."""
    if isinstance(expected, list):
        assert len(expected) == len(actual), path
        for number, item in enumerate(expected):
            compare(item, actual[number], rules, f"{path}[{number}]")
        return
    if not isinstance(expected, Mapping):
        assert expected == actual, path
        return
    assert isinstance(actual, Mapping), path
    for name, value in expected.items():
        where = f"{path}.{name}"
        assert name in actual, f"{where} is missing"
        if name in rules.get("mask", ()):
            continue
        if name == "reason" and path.endswith("error.fields"):
            assert actual[name], f"{where} is empty"
        elif name in rules.get("unordered", ()):
            assert sorted(value.split(",")) == sorted(actual[name].split(",")), where
        else:
            compare(value, actual[name], rules, where)
    unexpected_fields = set(actual) - set(expected)
    assert not unexpected_fields or (rules.get("subset") and len(path) > len("reply")), (
        f"{path}: {unexpected_fields}"
    )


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
    """Replays one transcript against a broker that was just started on an empty directory."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._peers: dict[str, _Peer] = {}
        self._live_names: dict[str, str] = {}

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
            actual = decoded(peer.frame(10))
            assert actual["status"] == Status.OK, actual
            self._capture_names(step, actual)
            return
        self._exchange(peer, step, step["send_hex"], step["replies_hex"])
        if "then_send_hex" in step:
            self._exchange(peer, step, step["then_send_hex"], step["then_replies_hex"])
        if "then" in step:
            peer.expect(step["then"])

    def _exchange(self, peer: _Peer, step: Step, send: str, replies: Iterable[str]) -> None:
        if send:
            peer.socket.sendall(self._request(send))
        rules = step.get("compare", {})
        expected = [_convert_read_stream_error(decoded(bytes.fromhex(reply))) for reply in replies]
        if rules.get("stream"):
            self._stream(peer, step, expected)
            return
        for number, reply in enumerate(expected):
            actual = decoded(peer.frame(step.get("wait_s", 10)))
            if not number:
                self._capture_names(step, actual)
            compare(self._substitute(reply), actual, rules)

    def _stream(self, peer: _Peer, step: Step, expected: list[dict[str, Any]]) -> None:
        """Compare the records, however they are split into frames, and then expect a keep-alive."""
        records = [record for reply in expected for record in reply.get("records", ())]
        actual: list[Any] = []
        while len(actual) < len(records):
            reply = decoded(peer.frame(10))
            if "batch" in reply:
                assert reply["batch"].topic == expected[0]["batch"].topic
                actual += reply["records"]
        assert actual == records
        if "text" in expected[-1]:
            last = decoded(peer.frame(step.get("wait_s", 8)))
            assert (last["kind"], last["status"], last["text"]) == (Kind.STREAM, Status.OK, None)

    # -- values that differ from run to run ------------------------------------------------

    def _capture_names(self, step: Step, actual: Mapping[str, Any]) -> None:
        for recorded, name in step.get("capture", {}).items():
            self._live_names[recorded] = actual["text"][name]

    def _substitute(self, value: Any) -> Any:
        """Return a recorded value with the generated names of this run substituted."""
        if isinstance(value, str):
            for recorded, live in self._live_names.items():
                value = value.replace(recorded, live)
            return value
        if isinstance(value, dict):
            return {name: self._substitute(item) for name, item in value.items()}
        return [self._substitute(item) for item in value] if isinstance(value, list) else value

    def _request(self, send: str) -> bytes:
        data = bytes.fromhex(send)
        if not self._live_names or data[32:36] != b"CRQ2":
            return data
        header, payload = decode_frame(data, None)
        command = decode_command(payload)
        fields = {
            name: self._live_names.get(value, value) for name, value in command.fields.items()
        }
        encoded = encode_command(CommandPayload(fields, command.positionals))
        frame = encode_frame(
            Kind.REQUEST, Command(header.command), Status.NONE, header.request_id, encoded
        )
        return b"".join(frame)

    def close(self) -> None:
        """Close all connections."""
        for peer in self._peers.values():
            peer.socket.close()

"""Every recorded session, each against a fresh broker on a real socket."""

from __future__ import annotations

from pathlib import Path

import pytest
from wire.sessions import session_files, steps

from server.replaying import Session
from server.running import RunningBroker

#: Steps of a transaction, which this broker does not have yet; streams end before its records.
NOT_YET = {"transcripts/stream.jsonl": {17, 18, 19, 20, 21, 22}}
LATER = {
    "transcripts/transactions.jsonl",
    "clients/transaction.jsonl",
}


@pytest.mark.parametrize("name", [name for name in session_files() if name not in LATER])
def test_a_session_gets_the_recorded_replies(name: str, tmp_path: Path) -> None:
    skipped = NOT_YET.get(name, set())
    with RunningBroker(tmp_path / "logs") as broker:
        session = Session(broker.port, transactions=not skipped)
        try:
            for step in steps(name):
                if skipped and step["step"] == 27:
                    step["compare"] = {"mask": ["offset"]}  # where the first stream has ended
                if step["step"] not in skipped:
                    try:
                        session.run(step)
                    except AssertionError as error:
                        raise AssertionError(f"step {step['step']}, {step['name']}") from error
        finally:
            session.close()

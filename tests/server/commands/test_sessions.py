"""Every recorded session, each against a fresh broker on a real socket."""

from pathlib import Path

import pytest
from wire.sessions import session_files, session_steps

from server.replaying import Session
from server.running import RunningBroker

pytestmark = pytest.mark.slow


@pytest.mark.parametrize("name", list(session_files()))
def test_a_session_gets_the_recorded_replies(name: str, tmp_path: Path) -> None:
    with RunningBroker(tmp_path / "logs") as broker:
        session = Session(broker.port)
        try:
            for step in session_steps(name):
                try:
                    session.run(step)
                except AssertionError as error:
                    raise AssertionError(f"step {step['step']}, {step['name']}") from error
        finally:
            session.close()

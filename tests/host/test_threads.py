"""File work is shared among threads, and ends promptly after an error."""

import subprocess
import sys
import threading

import pytest

from cursus.host.process_limit import explain_thread_limit
from cursus.host.threads import call_in_background, for_each_file


def test_each_of_many_files_is_handled_once_and_no_thread_stays():
    before, calls = threading.active_count(), []
    for_each_file(calls.append, range(1000))
    assert sorted(calls) == list(range(1000))
    assert threading.active_count() == before


def test_the_first_error_stops_the_long_calls_and_no_further_one_begins():
    stop, calls = threading.Event(), []

    def work(number):
        calls.append(number)
        if number == 2:
            raise OSError("the first")
        assert stop.wait(60)
        if number == 0:
            raise InterruptedError

    with pytest.raises(OSError, match="the first"):
        for_each_file(work, range(1000), stop=stop)
    assert max(calls) <= 3


def test_a_call_in_the_background_gives_its_result_or_its_error():
    assert call_in_background(lambda: divmod(7, 2)).result(60) == (3, 1)
    with pytest.raises(ZeroDivisionError):
        call_in_background(lambda: divmod(7, 0)).result(60)


def test_a_call_in_the_background_does_not_delay_the_exit():
    program = "import signal, cursus.host.threads as it; it.call_in_background(signal.pause)"
    subprocess.run([sys.executable, "-c", program], timeout=60, check=True)


def test_another_runtime_error_is_not_taken_for_the_limit_of_processes():
    with pytest.raises(RuntimeError, match="a bug"), explain_thread_limit(SystemExit):
        raise RuntimeError("a bug")

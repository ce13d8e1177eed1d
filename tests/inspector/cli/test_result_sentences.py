"""What ``salvage`` shows of a loss, on a terminal and in a pipe."""

from inspector.cli.screen import run_on_screen
from support import database_help

from inspect_db.cli.program import run


def test_only_a_pipe_gets_the_columns_of_zeros(tmp_path, monkeypatch, capsys):
    log_dir = str(database_help.log_dir("damaged-missing-segment"))
    monkeypatch.chdir(tmp_path)
    heading = run_on_screen("salvage", log_dir, "-o", "first").splitlines()[0]
    assert heading.split() == ["topic", "partition", "records", "compacted", "missing"]
    assert run(["salvage", log_dir, "-o", "saved"]) == 3
    out, err = capsys.readouterr()
    assert len(out.splitlines()[0].split()) == 10
    assert err.splitlines()[-1] == (
        "SAVED, BUT SOMETHING IS MISSING: saved has 2,384 application records of 6 partitions. "
        "orders/0 has lost offsets 336 to 500."
    )

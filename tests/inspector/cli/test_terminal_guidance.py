"""A terminal shows the main columns and no false escapes, and a wrong guess gets a hint."""

import re
import shlex
import socket

import pytest
from click.testing import CliRunner
from screen import run_on_screen
from support.browse_help import Site
from support.database_help import log_dir
from support.topic_epochs import World

import inspect_db
from cursus.cli.output import escape_for_terminal
from cursus.console.display import decode_start, keep_mark, safe_text
from cursus.formats.record import Record
from inspect_db.cli.program import cli, run
from inspect_db.datasette.server import listen
from inspect_db.failure import Failure
from inspect_db.schema import schema_objects
from inspect_db.schema.leading_columns import LEADING_COLUMNS
from inspect_db.sql.catalogue import named_queries

#: A cut at any even length follows a space, or splits a character.
LONG = [b"a " * 40_000 + b"a", b"[" + b" " * 80_000 + b"1]", ("a" + "ö" * 40_000).encode()]


@pytest.fixture(scope="module")
def database(tmp_path_factory):
    world = World(tmp_path_factory.mktemp("a b") / "data")
    world.storage.create_topic("orders", {"partitions": 1})
    world.storage.publish("orders", 0, [Record(key=it[:301] + b"k", payload=it) for it in LONG])
    world.storage.register_group("billing", "orders", 1)
    world.storage.commit_offsets("billing", "orders", {0: 2})
    path = world.directory.with_name("a.db")
    inspect_db.build(world.close(), path, jobs=1, payload_bytes=20)
    return path


def read_heading(text):
    return text.splitlines()[0].split()


def test_every_table_has_leading_columns_that_exist():
    assert LEADING_COLUMNS.keys() == schema_objects().keys()
    for table, names in LEADING_COLUMNS.items():
        assert {*names.split()} <= schema_objects()[table].columns.keys(), table


def test_only_a_terminal_moves_the_committed_offset_forward(database, capsys):
    words = ["query", str(database), "offset_revisions"]
    assert re.search(r"billing +orders +0 +2  20\d\d-", run_on_screen(*words))
    star = read_heading(run_on_screen("query", database, "--sql", "select * from offset_revisions"))
    assert star == ["group_name", "topic", "epoch", "partition", "committed_offset", "committed_at"]
    run(words)
    for text in capsys.readouterr().out, run_on_screen(*words, "--csv").replace(",", " "):
        assert read_heading(text)[-4:-1] == ["partition", "committed_offset", "committed_at"]


@pytest.mark.slow
def test_the_terminal_and_the_browser_lead_with_the_same_columns(database):
    site = Site({"a": database})
    for table in schema_objects().keys() - named_queries().keys():
        screen = run_on_screen("query", database, table, columns=200)
        leading = LEADING_COLUMNS[table].split()
        assert read_heading(screen)[: len(leading)] == leading, table
        if not screen.endswith("\n0 rows\n"):
            page = re.findall(r'<th [^>]*data-column="(\w+)"', site.get(f"/a/{table}").text)
            assert [it for it in page if it not in {"Link", "rowid"}][: len(leading)] == leading


def test_only_a_real_end_is_escaped():
    assert [safe_text(decode_start(b" a b ", n)) for n in (3, 5)] == [r"\x20a ", r"\x20a b\x20"]
    assert safe_text(keep_mark("a \nb", "a ")) == r"a\x20"
    assert safe_text(keep_mark("a b", "a ")) == "a "
    assert safe_text(decode_start(b"a\xffb", 2)) == r"a\xff"


def test_commands_cut_keys_and_payloads_without_an_escape(database):
    (segment,) = database.parent.glob("data/orders/*.log")
    for text in (
        run_on_screen("dump", segment),
        run_on_screen("query", database, "records", "-p", "topic=orders", "--wide"),
        b"".join(escape_for_terminal(it, is_payload=True) for it in LONG).decode(),
    ):
        assert "aöö" in text
        assert "\\x" not in text


@pytest.mark.parametrize(
    ("words", "hint"),
    [
        ("tables", "`inspect-db shell DATABASE` and enter .tables"),
        ("query a.db unread group=billing", "`-p group=VALUE`"),
        ("query a.db unread -p topic=a group=billing", "`-p group=VALUE`"),
        ("query a.db unread --group billing", "`-p group=VALUE`"),
        ("query a.db files --base-offset=0", "`-p base_offset=VALUE`"),
        ("query unread", "`inspect-db query DATABASE unread`"),
    ],
)
def test_a_wrong_guess_gets_a_hint(words, hint, capsys):
    assert run(words.split()) == 2
    assert hint in capsys.readouterr().err


def test_a_misspelt_option_is_no_parameter():
    assert "-p" not in run_on_screen("query", "a.db", "unread", "--jsno")


def test_the_advice_on_swapped_arguments_works(database):
    advice = run_on_screen("query", "unread", database).split("`")[1]
    assert "billing" in run_on_screen(*shlex.split(advice)[1:])


def test_the_shell_knows_help_and_exit_outside_a_statement(database):
    done = CliRunner().invoke(cli, ["shell", str(database)], "help\nselect 42\nhelp;\nEXIT\nbad;")
    assert (done.exit_code, done.stdout.count(".tables"), done.stdout.split()[-1]) == (0, 1, "42")


def test_a_list_of_files_is_no_report(database, tmp_path):
    path = tmp_path / "inventory.json"
    path.write_text(run_on_screen("inventory", database, "--json"))
    assert "`cursus-storage manifest inspect" in run_on_screen("query", path, "files")


def test_a_busy_port_names_the_option():
    with socket.create_server(("127.0.0.1", 0)) as busy, pytest.raises(Failure, match="--port 0"):
        listen(*busy.getsockname())


@pytest.mark.slow
def test_the_verdict_counts_and_names_the_findings_that_it_omits():
    findings = run_on_screen("verdict", log_dir("damaged-older-offsets")).split("\nFindings ")[1]
    assert findings.startswith("(1 of 4;")
    assert "committed_offset_behind_journal, committed_offset_out_of_range" in " ".join(
        findings.split()
    )


@pytest.mark.slow
def test_pages_cut_keys_and_payloads_without_an_escape(database):
    for evidence in {}, {"a": database.with_name("data")}:
        site = Site({"a": database}, evidence)
        listing = site.get("/-/cursus/a/topic/orders/records").text
        links = {*re.findall(r'href="([^"]*/record/[^"]*)"', listing)}
        assert len(links) == len(LONG)
        assert "\\x" not in listing
        for link in links:
            assert "\\x" not in site.get(link).text, link

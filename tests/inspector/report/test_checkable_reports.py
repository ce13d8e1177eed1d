"""``inspect-db report`` writes Markdown that passes its check anywhere, unless it differs."""

import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest
from markdown_it import MarkdownIt

from cursus import __version__, layout
from cursus.backup.staging import back_up
from cursus.broker.blocking import BlockingRuntime
from cursus.formats.record import Record
from inspect_db.cli.program import run
from inspect_db.failure import Failure
from inspect_db.fixtures.queries import QueryRows
from inspect_db.load import BuildOptions
from inspect_db.report.evidence import open_evidence
from inspect_db.report.markdown import Report, Section, format_report, list_remarks, parse_report
from inspect_db.report.questions import Question, read_questions

QUESTIONS = """\
-- ## Offsets
select group_name, committed_offset, '2' as text from committed_offsets;
/* What is
 * left? */
.query unread group=billing
select count(*) from records where topic = 'order'
"""
VERSION = f"inspect-db: `{__version__}`"


def shell(command):
    return subprocess.check_output(command, shell=True, text=True)


@pytest.fixture(scope="module")
def written(tmp_path_factory):
    root = tmp_path_factory.mktemp("written")
    with BlockingRuntime.start(str(root / "log")) as runtime:
        runtime.storage.create_topic("orders", {"partitions": 1})
        runtime.storage.publish("orders", 0, [Record(payload=b"secret")] * 3)
        runtime.storage.register_group("billing", "orders", 1)
        runtime.storage.commit_offsets("billing", "orders", {0: 2})
    back_up(str(root / "log"), str(root / "backup"))
    (root / "log" / os.fsdecode(b"read\nme\\\xff")).write_text("a")
    (root / "q.sql").write_text(QUESTIONS)
    assert run(["report", f"{root}/log", f"{root}/q.sql", "-o", f"{root}/r.md"]) == 0
    return root


@pytest.fixture
def report(written, tmp_path, monkeypatch, capsys):
    """Run the command in a copy of those files, and return its exit code and output."""
    shell(f"cp -a {written}/. {tmp_path}")
    monkeypatch.chdir(tmp_path)

    def call(arguments):
        capsys.readouterr()
        return run(["report", *arguments.split()]), "".join(capsys.readouterr())

    return call


def edit(old, new, path="r.md"):
    text = Path(path).read_text()
    assert old in text
    Path(path).write_text(text.replace(old, new, 1))


@pytest.mark.slow
def test_the_hashes_are_those_of_standard_tools_and_the_default_has_no_payload(report):
    text = Path("r.md").read_text()
    command = text.split("SHA-256 of the files:\n`")[1].split("`")[0]
    assert f"- SHA-256 of the files: `{shell(f'cd log; {command}')[:64]}`" in text
    shell("tar -Sczf t.tgz log")
    assert report("t.tgz -o a.md") == (0, "Wrote a.md.\n")
    text = Path("a.md").read_text()
    assert f"- SHA-256 of the archive: `{shell('sha256sum t.tgz')[:64]}`" in text
    assert "| `starts_clean` |" in text
    assert "secret" not in text


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ("| 2  ", "| 3  ", '- expected ["billing", 3, "2"]\n  + found    ["billing", 2, "2"]'),
        ("| `2`  ", "| 2  ", '- expected ["billing", 2, 2]'),
        ("| `2`    |\n", "| `2` |\n| `x` | 1 | null |\n", '- expected ["x", 1, null]\nEDITED'),
        ("| 0          |\n", "", "+ found    [0]\nEDITED"),
        ("> Note: `", "> Note: `not ", '- expected ["> Note: `not '),
        ("> 1 row", "> 2 rows", '- expected ["> 2 rows"]'),
        ("'2' as text", "'2' as text, 1 as more", '"text", "more"]'),
        ("## Offsets", "| `x` | 1 | null |", "line 14 on is edited"),
        ("## Offsets", "<!--", "line 14 on is edited"),
        ("> 1 row", ">11 row", '- expected [">11 row"]'),
        ("> 1 row\n", "> 1 row\nof 500\n", "on is edited"),
        ("## Offsets", "    billing  7", "line 14 on is edited"),
        ("- Statements", "- Approved by: `audit`\n- Statements", '"Approved by" has been added'),
        ("`3`\n\n", "`3`\n\n- SHA-256 of the backup: `1`\n\n", "does not begin as a report"),
        ("Statements: `3`", "Statements: `4`", "it has 3 of 4 statements"),
        ("- Statements", "- Settings of the broker (--config): `[`\n- Statements", "r.md: Exp"),
        (".query unread", ".query backup_offsets backup=x.db", "opens another database"),
    ],
)
def test_an_edit_fails_the_check(report, old, new, expected):
    edit(old, new)
    code, output = report("log --check r.md")
    assert code == 1
    assert expected in output


@pytest.mark.slow
def test_a_report_passes_after_git_and_an_editor_have_saved_it(report):
    Path("r.md").write_text(Path("r.md").read_text().strip(), "utf-8-sig", newline="\r\n")
    assert report("log --check r.md") == (
        0,
        "Not confirmed: the text, the names of the inputs, the time of writing, and that no "
        "statement was removed or replaced.\n"
        "PASSED: the same evidence, and the same rows and notes for 3 statements.\n",
    )


@pytest.mark.slow
@pytest.mark.parametrize(("order", "code"), [("order by 1", 1), ("", 0)])
def test_the_order_of_rows_counts_if_the_statement_sorts_them(report, order, code):
    Path("q.sql").write_text(f"select record_offset from records where topic = 'orders' {order}")
    report("log q.sql -o a.md")
    for old, new in (("| 0 ", "| x "), ("| 1 ", "| 0 "), ("| x ", "| 1 ")):
        edit(old, new, "a.md")
    assert report("log --check a.md")[0] == code


@pytest.mark.slow
def test_the_default_shows_a_restore_before_many_topics_but_no_path(report):
    at = "2026-01-02T03:04:05Z"
    restore = {"restored_at": at, "went_back_to": at, "source": "/home/b", "archive": "/home/a"}
    history = Path("log", layout.RESTORE_HISTORY)
    history.write_text(f"{json.dumps(restore)}\n{history.read_text() * 5001}")
    assert report("log -o a.md")[0] == 0
    text = Path("a.md").read_text()
    assert "`Installed a backup.`" in text
    assert re.search(r"`topic_created` +\| `\w+` +\| `orders` ", text)
    assert "/home" not in text


@pytest.mark.slow
def test_one_byte_in_a_file_that_nothing_reads_is_other_evidence(report):
    next(Path("log").glob("read*")).write_text("b")
    code, output = report("log --check r.md")
    assert code == 1
    assert "\nOTHER EVIDENCE: " in output


@pytest.mark.slow
@pytest.mark.parametrize("position", [0, 200])
def test_an_archive_that_one_byte_has_damaged_is_other_evidence(report, position):
    shell("tar -Sczf t.tgz log")
    report("t.tgz q.sql -o a.md")
    data = bytearray(Path("t.tgz").read_bytes())
    data[position] ^= 0xFF
    Path("t.tgz").write_bytes(data)
    assert "\nOTHER EVIDENCE: " in report("t.tgz --check a.md")[1]


@pytest.mark.slow
def test_another_version_is_not_confirmed_and_excuses_no_difference(report):
    edit(VERSION, "inspect-db: `0.1.0`")
    code, output = report("log --check r.md")
    assert code == 0
    assert output.startswith("Not confirmed: the version 0.1.0, the text")
    edit("'2' as text", "'2' as text, 1 as more")
    code, output = report("log --check r.md")
    assert code == 1
    assert "\nOTHER VERSION: the evidence is the same, but the report is from 0.1.0" in output


@pytest.mark.slow
def test_lost_file_times_are_named_as_a_possible_cause(report):
    Path("q.sql").write_text("select max(modified_at) from files")
    report("log q.sql -o a.md")
    shell("cp -r log copy")
    assert "\nEDITED OR OTHER FILE TIMES: " in report("copy --check a.md")[1]
    assert report("copy --check r.md")[0] == 0


@pytest.mark.slow
def test_the_report_has_its_settings_but_the_checker_names_the_backups(report):
    Path("q.sql").write_text("select verdict, as_of from build;\n.query history_backups")
    Path("c.yaml").write_text("max_partitions: 1")
    assert report("log q.sql -o a.md --config c.yaml --as-of 2030-01-02 --history backup")[0] == 0
    assert "| `refuses` | `2030-01-02T00:00:00.000000000Z` |" in Path("a.md").read_text()
    shell("rm c.yaml; mv backup other")
    assert report("log --check a.md --history other")[0] == 0
    assert "and its backups with --history" in report("log --check a.md")[1]


@pytest.mark.slow
@pytest.mark.parametrize("pack", ["cp -a log e", "tar -Sczf e log", "{} -m zipfile -c e log"])
def test_a_report_passes_elsewhere_under_another_account_and_time_zone(report, pack):
    # Python may be installed in a private folder. The account gets no right to write.
    python = "setpriv --reuid 65534 --regid 65534 --clear-groups --inh-caps=+dac_read_search "
    python += f"--ambient-caps=+dac_read_search {sys.executable} -B"
    if os.geteuid() or not shutil.which("setpriv") or os.system(f"{python} -c pass"):
        pytest.skip("needs a root that can start Python as another account")
    shell(f"rm log/read*; {pack.format(sys.executable)}")
    tables = ("build", "files", "findings", "incidents", "topics", "records", "offset_losses")
    Path("q.sql").write_text("\n".join(f".query {it}" for it in tables))
    assert report("e q.sql -o a.md")[0] == 0
    with tempfile.TemporaryDirectory() as folder:
        shell(f"cp -a e {folder}/renamed; cp a.md {folder}; chown -R 65534 {folder}")
        settings = f"cd {folder}; TZ=ABC-9 LC_ALL=C HOME=/none TMPDIR={folder}"
        output = shell(f"{settings} {python} -m inspect_db report renamed --check a.md")
    assert "\nPASSED" in output


@pytest.mark.slow
@pytest.mark.parametrize(
    ("questions", "arguments", "expected"),
    [
        ("select 1;\n\n-- a\nselect\n x;", "log q.sql -o a.md", "q.sql: line 4: no such column: x"),
        ("with n as (select 1 union all select 1 from n) select * from n", "", "10,000 rows"),
        ("with n as (select 1) delete from files", "", "line 1: attempt to write a readonly"),
        (".query way_out", "", "`inspect-db verdict` prints them"),
        ("-- nothing", "", "q.sql has no statement"),
        ("select 1", "log q.sql -o r.md", "r.md exists, and is not overwritten"),
        ("select 1", "log q.sql -o log/a.md", "is inside the evidence"),
        ("select 1", "a.db q.sql -o a.md", "a.db is a database, which was derived"),
    ],
)
def test_a_failure_leaves_no_report(report, questions, arguments, expected):
    Path("q.sql").write_text(questions)
    if "a.db" in arguments:
        run(["build", "log", "-o", "a.db"])
    code, output = report(arguments or "log q.sql -o a.md")
    assert code == 1
    assert expected in output
    assert [*Path().rglob("*.md")] == [Path("r.md")]


@pytest.mark.slow
def test_an_empty_directory_gets_no_clean_report(report):
    Path("unmounted").mkdir()
    code, output = report("unmounted -o a.md")
    assert (code, Path("a.md").exists()) == (1, False)
    assert "unmounted is empty: it has no manifest and no topics" in output


@pytest.mark.slow
def test_a_directory_that_a_broker_uses_or_that_changes_is_refused(report, monkeypatch):
    with BlockingRuntime.start("log"):
        assert "a broker is using" in report("log -o a.md")[1]
    monkeypatch.setattr("inspect_db.report.run.list_remarks", lambda _: Path("log/new").touch())
    assert "has changed while it was read" in report("log -o a.md")[1]
    assert not Path("a.md").exists()


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("pragma query_only = 0", "begin with select"),
        ("attach 'x' as x", "begin with select"),
        (".tables", "the only command"),
        (".query unread group=a group=b", "each parameter once"),
        (".query unread group=a colour=b", "there is no parameter colour"),
        ("select\u00a01", "U+00A0"),
        ("select 'a \nb'", "editors remove"),
        ("select 1;\n/* a\nselect 2;", "line 2: the comment has no end"),
    ],
)
def test_what_nobody_could_check_again_is_refused(text, expected):
    with pytest.raises(Failure) as error:
        [it.to_entry() for it in read_questions(text) if isinstance(it, Question)]
    assert expected in str(error.value)


@pytest.fixture(scope="module")
def database(written):
    with (
        open_evidence(str(written / "log"), ()) as evidence,
        evidence.open_database(BuildOptions(0), "2026-01-01T00:00:00.000000000Z") as database,
    ):
        yield database


@pytest.mark.slow
@pytest.mark.parametrize(
    "expression",
    [
        *("random()", '"randomblob"(1)', "current_date", "sqlite_version()", "unixepoch()"),
        *("date('NOW')", "date('n' || 'ow')", "date(x'6e6f77')", "date('now' || char(0))"),
        *("strftime('%s')", "time('subsec')", "timediff(as_of, 'now')", "date(0, 'localtime')"),
        *("built_at > datetime('now')", "(select count(*) from 'way_out')"),
    ],
)
def test_sqlite_refuses_what_depends_on_the_clock_chance_or_the_machine(database, expression):
    with pytest.raises(Failure, match="nobody could check this again"):
        database.sql(f"select {expression} from build")


@pytest.mark.slow
def test_the_same_words_are_harmless_elsewhere(database):
    sql = "select time(1.5, 'unixepoch', 'subsec'), 1 as way_out where 'now' <> 'utc'"
    assert database.sql(sql).rows == [("00:00:01.500", 1)]


def test_comments_become_the_text():
    text = "-- a; b\n/* c\n * d */ select ';' -- e\n, 2;;\n.query damage\nselect 3\n-- f"
    assert [it for it in read_questions(text) if it] == [
        *(" a; b", " c", " d "),
        Question(3, "select ';' -- e\n, 2;"),
        Question(5, ".query damage"),
        Question(6, "select 3;"),
        " f",
    ]


def test_text_stays_text_and_is_read_back_exactly():
    values = ["a|b", "`", "``x` ", "<b>", "[a](b)", "a\nb\x1b", "\udcff", "\\x7c", "", '""', "null"]
    values += ["1", 1, -1.5, None]
    result = QueryRows(["<i>|"], [[it] for it in values], ("`a` <b>",))
    section = Section(Question(13, "select '\n```\n';"), result, list_remarks(result))
    comments = ["<!-- *a* _b_ c_d `e|<f>` \\[g](h)", "```sql", "---"]
    text = format_report(Report("<a>", {"Name": "`<b>"}, [*comments, "", section]))
    (parsed,) = parse_report(text).body
    assert repr(parsed.result.rows) == repr(result.rows)
    assert (parsed.result.columns, parsed.question.statement) == (["<i>|"], "select '\n```\n';")
    html = MarkdownIt().enable("table").render(text)
    assert "&lt;!-- *a* _b_ c_d <code>e|&lt;f&gt;</code> \\[g](h)\n```sql\n---</p>" in html
    assert "<p>Note: <code>`a` &lt;b&gt;</code></p>" in html
    assert [line[4:-5] for line in html.split("\n") if line.startswith("<td>")] == [
        *(r"<code>a\x7cb</code>", "<code>`</code>", r"<code>``x`\x20</code>"),
        *("<code>&lt;b&gt;</code>", "<code>[a](b)</code>", r"<code>a\nb\x1b</code>"),
        *(r"<code>\xff</code>", r"<code>\\x7c</code>", "&quot;&quot;", "<code>&quot;&quot;</code>"),
        *("<code>null</code>", "<code>1</code>", "1", "-1.5", "null"),
    ]

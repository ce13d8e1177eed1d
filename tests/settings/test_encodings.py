"""A configuration, a profile or a token is read as it was typed, or refused with the remedy."""

import re

import click
import pytest

from cursus.cli.target import resolve_target
from cursus.settings import document
from cursus.settings.table import ConfigError


@pytest.mark.parametrize(
    ("name", "text", "encoding"),
    [
        ("a.yaml", "# ours\r\nlog_dir: bücher\r\n", "utf-8-sig"),
        ("a.yaml", "# ours\rlog_dir: bücher\r", "utf-8"),
        ("a.yaml", "\ufefflog_dir: bücher\r\n", "utf-16-le"),
        ("a.yaml", "\ufefflog_dir: bücher\r\n", "utf-16-be"),
        ("a.json", '{"log_dir": "bücher"}\r\n', "utf-8-sig"),
        ("a.json", '{"log_dir": "bücher"}\r\n', "utf-16"),
        ("a.json", '{"log_dir": "bücher"}\r\n', "utf-16-le"),
    ],
)
def test_a_document_is_read_as_it_was_typed(name, text, encoding, tmp_path):
    (tmp_path / name).write_bytes(text.encode(encoding))
    assert document.read(str(tmp_path / name)).value["log_dir"].value == "bücher"


@pytest.mark.parametrize(
    ("name", "text", "encoding", "cause"),
    [
        ("a.yaml", "log_dir: books\n", "utf-16-le", "save it as UTF-8"),
        ("a.yaml", "log_dir: books\n", "utf-16-be", "save it as UTF-8"),
        ("a.yaml", "log_dir: books\n", "utf-32", "save it as UTF-8"),
        ("a.yaml", "host: a\nlog_dir: bücher\n", "cp1252", "^line 2: .* save it as UTF-8"),
        ("a.json", '{\n"log_dir": "bücher"}', "cp1252", "^line 2: .* save it as UTF-8"),
        ("a.yaml", "host: a\n\ufefflog_dir: books\n", "utf-8", "^line 2.* byte order mark"),
        ("a.yaml", "\ufefflog_dir: books\n", "utf-8-sig", "^line 1.* byte order mark"),
        ("a.yaml", "host: a\n\x1a", "utf-8", "^character 9: .* control character"),
        ("a.yaml", "broker:\r\n\thost: a\r\n", "utf-16", "^line 2, column 1: .* tabs"),
    ],
)
def test_a_document_that_could_be_misread_is_refused(name, text, encoding, cause, tmp_path):
    (tmp_path / name).write_bytes(text.encode(encoding))
    with pytest.raises(ConfigError, match=cause):
        document.read(str(tmp_path / name))


def test_an_endless_file_is_refused():
    with pytest.raises(ConfigError, match="larger than 4 MiB"):
        document.read("/dev/zero")


def read_token(path, encoding):
    path.write_bytes("s3cret\r\n".encode(encoding))
    path.chmod(0o600)
    options = {"broker": "127.0.0.1:1", "principal": "ann", "token_file": str(path)}
    return resolve_target(options, None, 1, {"CURSUS_CONFIG": str(path.with_name("none"))}).token


def test_a_byte_order_mark_and_a_line_end_are_no_part_of_a_token(tmp_path):
    assert read_token(tmp_path / "token", "utf-8-sig") == "s3cret"


@pytest.mark.parametrize("encoding", ["utf-16", "utf-16-le", "utf-16-be"])
def test_a_token_in_another_encoding_is_refused(encoding, tmp_path):
    message = f"{re.escape(str(tmp_path / 'token'))}: .* save it as UTF-8$"
    with pytest.raises(click.ClickException, match=message):
        read_token(tmp_path / "token", encoding)

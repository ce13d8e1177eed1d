"""A file of ``--expect`` that cannot be read is named, with the remedy."""

from support.sent_evidence import run_inspector


def test_bootstrap_check_names_a_file_in_another_encoding(tmp_path, capsys):
    path = tmp_path / "expected.json"
    path.write_bytes('{"groups": [{"group": "büro", "topic": "a"}]}'.encode("cp1252"))
    nowhere = (
        "--broker=127.0.0.1:1",
        "--health=http://127.0.0.1:1",
        "--metrics=http://127.0.0.1:1",
    )
    code, _, err = run_inspector(capsys, "bootstrap-check", *nowhere, "--expect", path)
    assert code == 1
    assert f"{path}: not a file of expectations: line 1" in err
    assert "save it as UTF-8" in err

"""A broker comes back by itself from the states that power cuts left on a real ext4."""

import lzma
import re
from urllib.request import ProxyHandler, build_opener

import pytest
from campaigns.server.ledger import check_ledger, parse_ledger
from support.fixture_cases import ROOT

from inspect_db import fixtures
from inspect_db.fixtures.runner import check

FOLDERS = [case.folder for case in fixtures.find(ROOT / "power-cuts")]


@pytest.mark.slow
@pytest.mark.parametrize("folder", FOLDERS, ids=lambda it: it.name)
def test_the_inspector_says_what_the_case_says(folder):
    assert not check(folder).differences


@pytest.mark.slow
@pytest.mark.parametrize(
    "folder",
    [pytest.param(it, id=it.name, marks=pytest.mark.cursus_broker(case=str(it))) for it in FOLDERS],
)
def test_the_broker_serves_all_that_it_had_acknowledged(cursus_broker, folder):
    with lzma.open(folder / "acknowledged.txt.xz", "rt") as lines:
        check_ledger(cursus_broker.address, parse_ledger(lines.read()))
    with build_opener(ProxyHandler({})).open(cursus_broker.metrics_url) as response:
        assert not re.search(rb"(?m)^cursus_startup_loss_findings\S* [1-9]", response.read())
    assert "no action is needed" in cursus_broker.log

"""Users configure loggers by name, and the JSON log prints the names, so they must not change."""

import ast
from pathlib import Path

from house.syntax import is_name, nodes

ROOT = Path(__file__).resolve().parents[2]
#: The loggers of 0.7.0, with the modules that write to them today.
RELEASED = {
    "cursus.broker.coordinator": "cursus/broker/coordinator/transaction_coordinator.py",
    "cursus.broker.lifecycle": "cursus/broker/lifecycle.py",
    "cursus.broker.names": "cursus/broker/enum_names.py",
    "cursus.broker.upkeep": "cursus/broker/upkeep.py",
    "cursus.server.clients": "cursus/server/network/connections.py",
    "cursus.server.cuts": "cursus/server/backup_endpoint.py",
    "cursus.server.dispatch": "cursus/server/commands/dispatch.py",
    "cursus.server.group_warnings": "cursus/server/context/warnings.py",
    "cursus.server.listener": "cursus/server/network/listener.py",
    "cursus.server.reload": "cursus/server/reload.py",
    "cursus.server.request_warnings": "cursus/server/context/warnings.py",
    "cursus.server.security": "cursus/server/context/auth.py",
    "cursus.server.serving": "cursus/server/network/socket_server.py",
    "cursus.server.tls": "cursus/server/network/tls.py",
    "cursus.storage.aggregate_files": "cursus/storage/metadata/aggregate_store.py",
    "cursus.storage.episode": "cursus/storage/disk/log_once.py",
    "cursus.storage.partition_log": "cursus/storage/log/partition_log.py",
    "inspect_db.database": "inspect_db/db/database.py",
    "inspect_db.datasette.answers": "inspect_db/datasette/responses.py",
    "inspect_db.judging": "inspect_db/check/judgement.py",
    "inspect_db.load.fill": "inspect_db/load/pipeline.py",
    "inspect_db.sources": "inspect_db/sources/__init__.py",
    "inspect_db.sources.folders": "inspect_db/sources/folders.py",
    "cursus": "cursus/server/process.py",
    "cursus.client": "cursus/client/consumer/consumer.py",
}


def logger_arguments(path):
    source = path.read_text("utf-8")
    calls = (
        (it for it in nodes(source) if isinstance(it, ast.Call)) if "getLogger" in source else ()
    )
    return [it.args[0] for it in calls if is_name(it.func, "logging.getLogger") and it.args]


def test_each_released_logger_keeps_its_name():
    for name, module in RELEASED.items():
        assert name in [it.value for it in logger_arguments(ROOT / module)], module


def test_no_logger_takes_its_name_from_a_module_that_can_move():
    paths = [*ROOT.glob("cursus/**/*.py"), *ROOT.glob("inspect_db/**/*.py")]
    computed = [
        path.relative_to(ROOT).as_posix()
        for path in paths
        if not all(isinstance(it, ast.Constant) for it in logger_arguments(path))
    ]
    assert computed == []

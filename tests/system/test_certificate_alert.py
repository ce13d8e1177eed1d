"""The broker exports when its certificate expires, and the alert follows the one in use."""

import asyncio
import os
import signal
import ssl
import subprocess
import time

import pytest
from server.process_help import get, run_process
from support.alert_rules import expect_timeline, join_pages, needs_promtool, run_promtool
from support.certificates import certificate

from cursus.server.network.tls import Certificate
from cursus.settings.load import load
from cursus.settings.table import ConfigError


def ask_openssl_for_expiry(path):
    words = ["openssl", "x509", "-noout", "-enddate", "-in", path]
    return ssl.cert_time_to_seconds(subprocess.check_output(words, text=True).strip().split("=")[1])


def make_settings(chain, key):
    return {"use_tls": "true", "tls_cert_path": str(chain), "tls_key_path": str(key)}


@needs_promtool
@pytest.mark.parametrize(("days", "hours"), [(60, 14 * 24), (1, 6)])
def test_the_alert_begins_in_time_and_ends_with_a_successful_reload(tmp_path, caplog, days, hours):
    caplog.set_level("INFO")
    chain, key = certificate(tmp_path, "old", days=days)
    new_chain, new_key = certificate(tmp_path, "new", days=90)
    start = ask_openssl_for_expiry(chain) - hours * 3600 - 30
    pages = []

    async def renew(process):
        async def scrape():
            pages.append((await get(process.config.exporter_port, "/metrics")).body.decode())

        async def reload(logged):
            os.kill(os.getpid(), signal.SIGHUP)
            async with asyncio.timeout(60):
                while logged not in caplog.text:
                    await asyncio.sleep(0.01)

        await scrape()
        new_chain.replace(chain)
        await scrape()
        await reload("the old certificate stays in use")
        await scrape()
        new_key.replace(key)
        await reload("the certificate was reloaded")
        await scrape()

    run_process(tmp_path / "logs", renew, **make_settings(chain, key))
    checks = expect_timeline({1: "CursusCertificateExpires", 3: ""}, 4)
    run_promtool(tmp_path, join_pages(pages, start), promql_expr_test=checks)
    assert "expired on" not in caplog.text


@pytest.mark.parametrize(("days", "first"), [((5, 30_000), 0), ((90, 5), 1)])
def test_a_chain_expires_with_its_first_certificate_even_from_a_pipe(tmp_path, days, first):
    leaf, key = certificate(tmp_path, "leaf", days[0])
    issuer, _ = certificate(tmp_path, "issuer", days[1])
    with subprocess.Popen(["cat", leaf, issuer], stdout=subprocess.PIPE) as cat:
        served = Certificate(load(make_settings(f"/dev/fd/{cat.stdout.fileno()}", key)).config)
    assert served.expires_at == ask_openssl_for_expiry([leaf, issuer][first])
    assert served.lifetime == pytest.approx(5 * 86400, abs=1)


def test_a_wrong_layout_is_explained_and_a_skipped_certificate_gets_a_warning(tmp_path, caplog):
    chain, key = certificate(tmp_path, "leaf")
    leaf, issuer = chain.read_bytes(), certificate(tmp_path, "issuer")[0].read_bytes()
    config = load(make_settings(chain, key)).config
    served = Certificate(config)
    der, utf16 = ssl.PEM_cert_to_DER_cert(leaf.decode()), leaf.decode().encode("utf-16")
    for wrong in (b"", der, utf16, key.read_bytes(), leaf.strip() + issuer, issuer + leaf):
        chain.write_bytes(wrong)
        with pytest.raises(ConfigError, match=r"must be PEM .* must come first"):
            Certificate(config)
    for between, warns in {"\n\ufeff": True, "\n": False, "  ": True, "# ": False}.items():
        caplog.clear()
        chain.write_bytes(leaf + between.encode() + issuer)
        served.reload(config)
        assert ("was skipped" in caplog.text) == warns, between
    chain.unlink()
    # Python 3.15 adds the name of the file. No advice on the layout may follow.
    with pytest.raises(ConfigError, match=r"No such file or directory(: '.*leaf\.pem')?$"):
        Certificate(config)


def test_a_broker_starts_with_an_expired_certificate_and_warns(tmp_path, caplog):
    chain, key = certificate(tmp_path, "old", days=-1)

    async def check_ready(process):
        assert process.readiness.is_ready

    run_process(tmp_path / "logs", check_ready, **make_settings(chain, key))
    day = time.strftime("%Y-%m-%d", time.gmtime(ask_openssl_for_expiry(chain)))
    (warning,) = (line for line in caplog.records if line.name == "cursus.server.network.tls")
    assert warning.levelname == "WARNING"
    assert f"a certificate in tls_cert_path expired on {day}" in warning.message

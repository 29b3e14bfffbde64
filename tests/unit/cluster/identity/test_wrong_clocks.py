"""Certificates that were issued, or are used, under a wrong clock."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Iterator
from pathlib import Path
from unittest.mock import patch

import pytest

from cluster.errors import ConfigError, SkerryError
from cluster.identity import certificates, enrolment
from cluster.identity.certificates import Authority, Credentials, signing_request
from cluster.identity.enrolment import CertificateResponse, Renewer
from cluster.identity.principal import Role
from skerry.cli.security.tls import renew_ca
from skerry.client import Client

DAY_S = 86_400
LIFETIME_S = 30 * DAY_S


@contextlib.contextmanager
def clock_off_by(days: int, *, backdate_s: int = certificates.BACKDATE_S) -> Iterator[None]:
    with (
        patch("time.time", return_value=time.time() + days * DAY_S),
        patch.object(certificates, "BACKDATE_S", backdate_s),
    ):
        yield


async def one_pass(renewer: Renewer) -> None:
    """Run the renewer until it first sleeps."""
    with patch.object(asyncio, "sleep", side_effect=EOFError), pytest.raises(EOFError):
        await renewer.run()


def renewer_of(credentials: Credentials, *addresses: str) -> Renewer:
    return Renewer(credentials, None, lambda: addresses, lifetime_s=LIFETIME_S)


@pytest.mark.parametrize("days", [1, 20, 3000])
def test_certificate_issued_under_a_fast_clock_is_valid_after_the_correction(tmp_path: Path, days: int) -> None:
    with clock_off_by(days):
        Authority.create(tmp_path, "c").provision(tmp_path / "a1", Role.NODE, "a1", LIFETIME_S)
    credentials = Credentials(tmp_path / "a1")
    assert (credentials.problem, credentials.ca_problem) == ("", "")
    assert credentials.expires_s - credentials.renew_s == pytest.approx(LIFETIME_S / 2)


@pytest.mark.parametrize(("days", "problem"), [(20, "is not valid before"), (-400, "expired on")])
async def test_invalid_certificate_is_renewed_or_explained(tmp_path: Path, days: int, problem: str) -> None:
    authority = Authority.create(tmp_path, "c")
    with clock_off_by(days, backdate_s=0):
        authority.provision(tmp_path / "n1", Role.REPLICA, "n1", LIFETIME_S)
        authority.provision(tmp_path / "a1", Role.NODE, "a1", LIFETIME_S)
    with pytest.raises(ConfigError, match=f"{problem}.*clock says"):
        Credentials(tmp_path / "a1").require("c", Role.NODE, "a1")
    credentials = Credentials(tmp_path / "n1")
    credentials.require("c", Role.REPLICA, "n1")
    assert credentials.problem.startswith(problem)
    await one_pass(renewer_of(credentials))
    assert not Credentials(tmp_path / "n1").problem


async def test_ca_that_is_not_valid_yet_is_reported_and_nothing_is_issued(tmp_path: Path) -> None:
    Authority.create(tmp_path, "c").provision(tmp_path / "n1", Role.REPLICA, "n1", LIFETIME_S)
    credentials = Credentials(tmp_path / "n1")
    renewer, expires_s = renewer_of(credentials), credentials.expires_s
    with clock_off_by(-20_000):
        await one_pass(renewer)
    assert renewer.alert.startswith("the CA of n1 is not valid before")
    await one_pass(renewer)
    assert (renewer.alert, credentials.expires_s) == ("", expires_s)


async def test_node_skips_a_replica_that_issues_an_expired_certificate(tmp_path: Path) -> None:
    authority = Authority.create(tmp_path, "c")
    with clock_off_by(-20):
        authority.provision(tmp_path / "a1", Role.NODE, "a1", LIFETIME_S)
    credentials = Credentials(tmp_path / "a1")

    async def exchange(network: object, address: str, *_: object) -> CertificateResponse:
        now_s = time.time() - (400 * DAY_S if address == "slow" else 0)
        request = signing_request(credentials.directory)
        return CertificateResponse(authority.sign(request, credentials.principal, (), LIFETIME_S, now_s))

    with patch.object(enrolment, "exchange", exchange):
        await one_pass(renewer := renewer_of(credentials, "slow"))
        assert "the new certificate expired on" in renewer.alert
        assert not Credentials(tmp_path / "a1").problem
        await one_pass(renewer_of(credentials, "slow", "right"))
    assert credentials.renew_s > time.time()


@pytest.mark.parametrize("subject", ["the CA", "the server's certificate"])
async def test_hint_of_a_client_names_the_date_and_the_clock(tmp_path: Path, subject: str) -> None:
    with clock_off_by(20 if subject == "the CA" else 0, backdate_s=0):
        authority = Authority.create(tmp_path, "c")
    with clock_off_by(20, backdate_s=0):
        authority.provision(tmp_path / "n1", Role.REPLICA, "n1", LIFETIME_S)
    context = Credentials(tmp_path / "n1").api
    async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0, ssl=context) as server:
        address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        async with Client([address], token="t" * 20, ca_file=tmp_path / "ca.pem") as client:
            with pytest.raises(SkerryError, match="not valid yet") as caught:
                await client._transport._exchange.send("GET", f"https://{address}", "/v1/status")
    assert caught.value.hint.startswith(f"{subject} is not valid before 20")
    assert "this machine's clock says" in caught.value.hint


@pytest.mark.parametrize("days_left", [30, -30])
async def test_renewed_ca_validates_existing_certificates(tmp_path: Path, days_left: int) -> None:
    Authority.create(tmp_path, "c")
    Authority.renew(tmp_path, days_left * DAY_S).provision(tmp_path / "n1", Role.REPLICA, "n1", LIFETIME_S)
    old = Credentials(tmp_path / "n1")
    assert ("renew-ca" in old.ca_warning, bool(old.ca_problem)) == (days_left > 0, days_left < 0)

    assert renew_ca.main([str(tmp_path)], standalone_mode=False) == 0
    (tmp_path / "n1/ca.pem").write_bytes((tmp_path / "ca.pem").read_bytes())
    new = Credentials(tmp_path / "n1")
    assert (new.ca_warning, new.ca_problem) == ("", "")
    async with await asyncio.start_server(lambda _, writer: writer.close(), "127.0.0.1", 0, ssl=old.api) as server:
        reader, writer = await asyncio.open_connection(*server.sockets[0].getsockname(), ssl=new.client)
        assert await reader.read() == b""
        writer.close()
        await writer.wait_closed()


async def test_running_node_with_an_expired_certificate_says_how_to_return(tmp_path: Path) -> None:
    Authority.create(tmp_path, "c").provision(tmp_path / "a1", Role.NODE, "a1", -1)
    with patch.object(enrolment, "log") as log:
        await one_pass(renewer_of(Credentials(tmp_path / "a1")))
    assert "--join-token" in log.error.call_args.kwargs["hint"]

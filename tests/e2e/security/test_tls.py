"""Identity on a real cluster: refused credentials, enrolment, renewal, and what an eavesdropper sees."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import socket
import ssl
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest

from cluster.errors import BadCertificate
from cluster.http.problems import refusal_of
from cluster.identity.certificates import Authority, Credentials
from cluster.identity.enrolment import ENROL_PATH, EXCHANGE_S, CertificateRequest, EnrolmentRefused, enrol, join_token
from cluster.identity.principal import Role
from cluster.identity.tls import expecting, link_client_context
from cluster.net.interfaces import DialFailed, DialRefused
from cluster.net.tcp import AiohttpNetwork
from scheduler.server.identity import LINK_ROUTES, PUBLIC, PUBLIC_EXCHANGES_MAX
from skerry.client.client import Client
from skerry.dev.layout import free_ports, load_or_make_layout
from testbed.clusters.dev_cluster import CliCluster
from testbed.polling import until

pytestmark = pytest.mark.root

LIFETIME_S = 24
SECRET = "the-secret-of-the-tls-test"


class Captured(CliCluster):
    """A development cluster whose links, on both sides of the chaos proxy, and API ports are recorded."""

    def __init__(self, directory: Path, replicas: int) -> None:
        super().__init__(directory)
        self.layout = load_or_make_layout(directory, replicas, 1, None, None)
        self.link = f"127.0.0.1:{self.layout.replicas[0].links_port}"
        self.api = f"127.0.0.1:{self.layout.replicas[0].api_port}"
        self.capture = directory.parent / "capture.pcap"

    @contextlib.contextmanager
    def running(self, *arguments: str) -> Iterator[Captured]:
        ports = f"tcp portrange {self.layout.replicas[0].links_port}-{self.layout.links[-1].port}"
        command = ["tcpdump", "-i", "any", "-U", "-B", "65536", "-w", "-", ports]
        with self.capture.open("wb") as file, subprocess.Popen(command, stdout=file, stderr=subprocess.PIPE) as tcpdump:
            try:
                assert any(b"listening" in line for line in tcpdump.stderr)
                self.start("--no-ui", *arguments)
                yield self
            finally:
                self.run("dev", "stop")
                tcpdump.terminate()

    def text(self, name: str) -> str:
        return (self.directory / name).read_text().strip()

    def client(self) -> Client:
        ca_file = self.directory / "ca.pem" if (self.directory / "ca.pem").exists() else None
        addresses = [f"127.0.0.1:{replica.api_port}" for replica in self.layout.replicas]
        return Client(addresses, token=self.text("token"), ca_file=ca_file, timeout_s=30)

    def leaks(self) -> set[str]:
        """Deliver a secret to a workload, and return the credentials that the capture contains."""
        self.json("secret", "put", "db", f"password={SECRET}")
        job = self.directory.parent / "job.toml"
        job.write_text(
            f'name = "reader"\nkind = "batch"\ncommand = ["/bin/sh", "-c", "test ${{#P}} = {len(SECRET)}"]\n'
            'env.P.secretKeyRef = {name = "db", key = "password"}\n'
        )
        self.json("run", str(job), "--wait")
        with socket.create_connection(("127.0.0.1", self.layout.replicas[0].api_port)) as connection:
            connection.sendall(b"end of the capture")
        until(lambda: b"end of the capture" in self.capture.read_bytes())
        wanted = {"secret": SECRET, "API token": self.text("token"), "node token": "Bearer skerry://"}
        return {name for name, text in wanted.items() if text.encode() in self.capture.read_bytes()}


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Captured]:
    made = Captured(tmp_path_factory.mktemp("tls") / "cluster", 3)
    with made.running("--set", f"security.certificate_lifetime_s={LIFETIME_S}"):
        yield made


@pytest.fixture(autouse=True)
async def connections_closed() -> AsyncIterator[None]:
    """Keep the event loop running briefly after a test, because aiohttp does not wait for TLS connections to close."""
    yield
    await asyncio.sleep(0.25)


async def try_link(address: str, path: str, context: ssl.SSLContext, replica: str = "") -> str:
    """Open a path, and return the refusal's code or reason, or "admitted" if the credentials were accepted."""
    async with asyncio.timeout(30), AiohttpNetwork(tls=context).client(reuse=False) as client:
        try:
            with expecting(replica):
                channel = await client.dial(address, path, headers={}, frame_bytes_max=4096, close_s=1)
        except DialRefused as error:
            return refusal_of(error)[0] if error.status in (401, 403) else "admitted"
        except DialFailed as error:
            return str(error)
        await channel.hang_up()
        return "admitted"


def presenting(cluster: Captured, directory: Path | None) -> ssl.SSLContext:
    """Return a context that trusts the cluster and presents the certificate in `directory`."""
    context = link_client_context(cluster.text("ca.pem"))
    if directory is not None:
        context.load_cert_chain(directory / "cert.pem", directory / "key.pem")
    return context


async def test_every_link_admits_only_valid_certificates_of_its_roles(cluster: Captured, tmp_path: Path) -> None:
    ours, theirs = Authority(cluster.directory), Authority.create(tmp_path / "ca", cluster.name)
    renamed = Authority(cluster.directory)
    renamed.cluster = "other"
    request = CertificateRequest("", role=Role.NODE, name="revoked", pool="default")
    async with cluster.client() as client:
        token = (await client.join_tokens.create()).token
        await enrol(tmp_path / "enrolled", token, [cluster.link], request, timeout_s=30)
        for role in Role:
            ours.provision(tmp_path / f"valid-{role}", role, "valid", 600)
            ours.provision(tmp_path / f"expired-{role}", role, "valid", -10)
            theirs.provision(tmp_path / f"foreign-{role}", role, "valid", 600)
            renamed.provision(tmp_path / f"renamed-{role}", role, "valid", 600)
            ours.provision(tmp_path / f"revoked-{role}", role, "revoked", 600)
            await client.cluster.revoke_certificate(role, "revoked")
    async with Client([cluster.api], token=cluster.text("token"), ca_file=cluster.directory / "ca.pem") as first:
        await first.nodes.list()  # a read barrier: this replica has applied the revocations

    for path, roles in LINK_ROUTES.items():
        anonymous = await try_link(cluster.link, path, presenting(cluster, None))
        assert anonymous == ("admitted" if roles == PUBLIC else "bad-certificate"), path
        for role in Role if roles != PUBLIC else ():
            expected = {
                "valid": "admitted" if role in roles else "wrong-role",
                "revoked": "revoked" if role in roles else "wrong-role",
                "renamed": "bad-certificate",
                "expired": "the peer reports that our certificate has expired",
                "foreign": "the peer does not trust our certificate: it uses another cluster's CA",
            }
            found = {
                kind: await try_link(cluster.link, path, presenting(cluster, tmp_path / f"{kind}-{role}"))
                for kind in expected
            }
            assert found == expected, (path, role)

    assert "replica n1" in await try_link(cluster.link, "/v1/ca", presenting(cluster, None), replica="n2")
    assert "another cluster" in await try_link(cluster.link, "/v1/ca", Credentials(tmp_path / "foreign-node").client)
    for reason in ("peer's certificate has expired", "not signed by the trusted CA", "does not trust our", "revoked"):
        until(lambda reason=reason: reason in cluster.text("logs/n1.log"))
    audited = {(record["action"], record["result"]) for record in cluster.json("audit")["records"]}
    assert audited >= {("enrol", "ok"), (f"link {next(iter(LINK_ROUTES))}", "wrong-role")}


async def test_an_api_token_opens_no_link_and_a_certificate_no_route(cluster: Captured) -> None:
    made = cluster.json("token", "create", "ci", "--scope", "operate", "--allow", "secrets", "--ttl", "2d")
    async with asyncio.timeout(30), AiohttpNetwork(tls=presenting(cluster, None)).client(reuse=False) as client:
        for path, token in itertools.product(LINK_ROUTES, (made["token"], cluster.text("token"))):
            if LINK_ROUTES[path] != PUBLIC:
                headers = {"Authorization": f"Bearer {token}"}
                with pytest.raises(DialRefused, match="401"):
                    await client.dial(cluster.link, path, headers=headers, frame_bytes_max=4096, close_s=1)
    replica = presenting(cluster, next(cluster.directory.rglob("n1/cert.pem")).parent)
    assert await try_link(cluster.api, "/v1/status", replica) == "http-401"
    assert "secrets" in cluster.run("token", "whoami", "--token", made["token"]).stdout
    cluster.json("token", "revoke", made["id"])
    assert cluster.run("job", "ls", "--token", made["token"]).returncode == 5


async def test_join_token_cannot_be_intercepted_or_take_over_a_name(cluster: Captured, tmp_path: Path) -> None:
    async def attempt(token: str, role: Role, name: str) -> None:
        request = CertificateRequest("", role=role, name=name, pool="batch")
        await enrol(tmp_path / role / name, token, [cluster.link], request, timeout_s=30)

    async with cluster.client() as client:
        tokens = {role: (await client.join_tokens.create(role)).token for role in Role}
    for role, name in itertools.product(Role, ("a1", "n2")):
        with pytest.raises(EnrolmentRefused, match="belongs to another machine"):
            await attempt(tokens[role], role, name)
    secret = tokens[Role.NODE][-32:]
    with pytest.raises(BadCertificate, match="the token was not sent"):
        await attempt(join_token(Authority.create(tmp_path / "ca", cluster.name).pem, secret), Role.NODE, "new")
    await attempt(tokens[Role.NODE], Role.NODE, "new")
    assert {file.name for file in (tmp_path / "node/new").iterdir()} == {"ca.pem", "cert.pem", "key.pem"}
    for file in cluster.directory.glob("n?/**/*"):
        assert not file.is_file() or secret.encode() not in file.read_bytes()


async def test_idle_enrolment_connections_are_dropped_for_newer_ones(cluster: Captured) -> None:
    async with AiohttpNetwork(tls=presenting(cluster, None)).client(reuse=False) as client:

        def dial():
            return client.dial(cluster.api, ENROL_PATH, headers={}, frame_bytes_max=4096, close_s=1)

        async with asyncio.timeout(EXCHANGE_S - 1):
            oldest = await dial()
            newer = await asyncio.gather(*(dial() for _ in range(PUBLIC_EXCHANGES_MAX)))
            with pytest.raises(ConnectionError):
                await oldest.receive()
        await newer[-1].send_bytes(b"{}")
        assert b"bad-request" in await newer[-1].receive()
        await asyncio.gather(*(channel.hang_up() for channel in (oldest, *newer)))


async def test_replica_enrols_and_all_certificates_rotate_with_no_failed_write(
    cluster: Captured, tmp_path: Path
) -> None:
    link, api = (f"127.0.0.1:{port}" for port in free_ports(2))
    token = cluster.json("tls", "token", "create", "--role", "replica", "--name", "n4")["token"]
    command = [
        sys.executable, "-m", "skerry", "replica", "--id", "n4", "--dir", str(tmp_path / "data"),
        "--tls-dir", str(tmp_path / "tls"), "--listen-links", link, "--listen-api", api,
        "--join", cluster.api, "--join-token", token,
    ]  # fmt: skip
    log = tmp_path / "n4.log"
    with log.open("w") as file, subprocess.Popen(command, stderr=file, env=cluster.environment) as replica:  # noqa: ASYNC220
        try:
            until(lambda: "listening" in log.read_text() or replica.poll() is not None)
            files = {file.name for file in (tmp_path / "tls").iterdir()}
            assert files == {"ca.pem", "cert.pem", "key.pem", "token", "secrets-key"}, log.read_text()
            directories = [tmp_path / "tls", *(cluster.directory / "tls").iterdir()]
            before = {directory: (directory / "cert.pem").read_text() for directory in directories}
            deadline = time.monotonic() + 3 * LIFETIME_S

            async def write() -> None:
                for number in itertools.count():
                    async with cluster.client() as client:  # a new handshake each time
                        await client.namespaces.set("load", {}, weight=1 + number % 2)
                    if all((directory / "cert.pem").read_text() != old for directory, old in before.items()):
                        return
                    assert time.monotonic() < deadline

            await asyncio.gather(write(), write())
            until(lambda: ssl.get_server_certificate(api.split(":")) == (tmp_path / "tls/cert.pem").read_text())
            assert [node["state"] for node in cluster.json("node", "ls")["nodes"]] == ["ready"]
            cluster.json("member", "remove", "n4")
            assert replica.wait(60) == 1
        finally:
            replica.kill()
    deadline = time.monotonic() + 10
    for path in ("/v1/links", "/v1/renew"):
        while (found := await try_link(cluster.link, path, presenting(cluster, tmp_path / "tls"))) != "revoked":
            assert time.monotonic() < deadline, found


def test_curl_trusts_the_api_only_with_the_ca_and_tls_1_3(cluster: Captured, tmp_path: Path) -> None:
    def curl(host: str, *options: str) -> int:
        url = f"https://{cluster.api.replace('127.0.0.1', host)}/healthz"
        return subprocess.run(["curl", "-sf", "--noproxy", "*", *options, url], capture_output=True).returncode

    trust = ("--cacert", str(cluster.directory / "ca.pem"))
    assert (curl("127.0.0.1", *trust), curl("localhost", *trust)) == (0, 0)
    assert (curl("localhost"), curl("localhost", *trust, "--tls-max", "1.2")) == (60, 35)
    ran = cluster.run("status", "--address", cluster.api, "--ca-file", str(_foreign_ca(tmp_path)), "--timeout", "1")
    assert "not signed by the trusted CA" in ran.stderr


def _foreign_ca(directory: Path) -> Path:
    Authority.create(directory, "other")
    return directory / "ca.pem"


def test_capture_contains_no_token_or_secret(cluster: Captured) -> None:
    assert cluster.leaks() == set()


def test_capture_without_tls_contains_the_tokens_and_secrets(tmp_path: Path) -> None:
    with Captured(tmp_path / "cluster", 1).running("--no-tls") as clear:
        assert clear.leaks() == {"secret", "API token", "node token"}

"""Let certificates and the CA really expire, and recover as the security guide describes."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from cryptography import x509

from cluster.identity.certificates import Authority
from cluster.identity.principal import Role
from testbed.clusters.machines import ADDRESSES, Workstation, guide_sections, machines
from testbed.polling import until

pytestmark = [pytest.mark.root, pytest.mark.netns, pytest.mark.soak, pytest.mark.timeout(900)]

LIFETIME_S = 30
NEW_TOKEN_HINT = "start with a new --join-token"


@pytest.fixture
def workstation(tmp_path: Path) -> Iterator[Workstation]:
    with machines(tmp_path) as booted:
        yield booted


def deploy(workstation: Workstation, lifetime_s: int) -> None:
    """Follow the deployment guide, but with this lifetime, which `skerry tls init` has no option for."""
    sections = guide_sections()
    init, sections["Start the replicas"] = sections["Start the replicas"].split("\n", 1)
    workstation(init.replace("--cluster prod", f"--cluster {workstation.cluster}"))
    directory = workstation.home / "skerry-tls"
    for name in ("n1", "n2", "n3"):
        Authority(directory).provision(directory / name, Role.REPLICA, name, lifetime_s, hosts=[ADDRESSES[name]])
    workstation.deploy(sections, f"SKERRY_SECURITY_CERTIFICATE_LIFETIME_S={lifetime_s}")


def expires_s(workstation: Workstation, machine: str, name: str = "cert.pem") -> float:
    pem = (workstation.home / machine / "upper/etc/skerry/tls" / name).read_bytes()
    return x509.load_pem_x509_certificate(pem).not_valid_after_utc.timestamp()


def wait_for_expiry(workstation: Workstation, *names: str) -> None:
    until(lambda: all(expires_s(workstation, name) < time.time() for name in names), f"{names} have expired")


def restart(workstation: Workstation, machine: str, *, with_token: bool = False) -> None:
    unit, role = ("agent", "node") if machine.startswith("a") else ("replica", "replica")
    if with_token:
        token = workstation(f"skerry tls token create --role {role} --name {machine}").strip()
        workstation(f"ssh {machine} 'echo SKERRY_JOIN_TOKEN={token} >> /etc/skerry/{unit}.env'")
    workstation(f"ssh {machine} systemctl restart skerry-{unit}")


def wait_for_sessions(workstation: Workstation) -> None:
    """Wait until both agents are connected and run the guide's job."""
    workstation.wait_until_healthy()
    workstation("for i in 0 1; do until skerry exec shop/web.$i -- /bin/true; do sleep 1; done; done")


def test_certificates_renew_under_load_and_expired_machines_return(workstation: Workstation) -> None:
    deploy(workstation, LIFETIME_S)
    workstation(  # n3 becomes a replica without the CA's key
        """skerry member remove n3
        ssh n3 'systemctl stop skerry-replica; rm -r /etc/skerry/tls/* /var/lib/skerry/replica/*
          echo SKERRY_REPLICA_JOIN=10.0.0.11:7200,10.0.0.12:7200 >> /etc/skerry/replica.env'"""
    )
    restart(workstation, "n3", with_token=True)
    until(lambda: workstation.status()["survives"] == 1, "n3 votes", pause_s=1)
    servers = workstation.web_servers()
    with workstation.writing():
        renewed_s = time.time() + 2 * LIFETIME_S
        until(lambda: all(expires_s(workstation, name) > renewed_s for name in ADDRESSES), "all have renewed twice")
        assert workstation.status()["healthy"]
        assert workstation.web_servers() == servers

        # Cut off: the processes keep running, and say what to do.
        drop = "add table inet cut; add chain inet cut in { type filter hook input priority 0; policy drop; }"
        workstation.define("cut-off", f"nft '{drop}; add rule inet cut in iif lo accept'")
        workstation("ssh n3 cut-off; ssh a1 cut-off")
        wait_for_expiry(workstation, "n3", "a1")
        workstation("ssh n3 nft delete table inet cut; ssh a1 nft delete table inet cut")
        for machine in ("n3", "a1"):
            workstation.wait_for_log(machine, f"certificate of {machine} has expired.*{NEW_TOKEN_HINT}")
        assert not workstation.status()["healthy"]
        for machine in ("n3", "a1"):
            restart(workstation, machine, with_token=True)
        wait_for_sessions(workstation)

        # Down: a replica with the CA's key needs nothing, and an agent needs a token.
        workstation("ssh n2 systemctl stop skerry-replica; ssh a2 systemctl stop skerry-agent")
        workstation("ssh a2 sed -i /JOIN_TOKEN/d /etc/skerry/agent.env")
        wait_for_expiry(workstation, "n2", "a2")
        restart(workstation, "n2")
        restart(workstation, "a2")
        workstation.wait_for_log("a2", rf"{NEW_TOKEN_HINT}.*cert\.pem expired on")
        restart(workstation, "a2", with_token=True)
        wait_for_sessions(workstation)

    # Without a quorum, nobody can enrol.
    workstation("ssh n3 'systemctl stop skerry-replica; sed -i /JOIN_TOKEN/d /etc/skerry/replica.env'")
    workstation("ssh n2 systemctl stop skerry-replica")
    wait_for_expiry(workstation, "n3")
    restart(workstation, "n3")
    workstation.wait_for_log("n3", r"(?s)cert\.pem expired on.*Without a quorum, copy ca-key\.pem")
    workstation("scp ~/skerry-tls/ca-key.pem n3:/etc/skerry/tls/; ssh n3 chown -R skerry: /etc/skerry/tls")
    restart(workstation, "n3")
    assert workstation.status()["available"]


def hand_out_ca(workstation: Workstation, section: str, left_s: int) -> None:
    """Follow a section of the guide, but with a CA that is about to expire."""
    Authority.renew(workstation.home / "skerry-tls", left_s)
    workstation(guide_sections("security.md")[section].split("\n", 1)[1], timeout_s=300)


def test_ca_is_renewed_in_time_without_a_failed_write(workstation: Workstation) -> None:
    deploy(workstation, 86_400)
    servers = workstation.web_servers()
    hand_out_ca(workstation, "Renew the CA", left_s=180)
    expired_s = expires_s(workstation, "a1", "ca.pem")
    warnings = workstation.wait_until_healthy()["warnings"]
    assert len([text for text in warnings if re.search(r"CA of n\d expires on.*renew-ca", text)]) == 3
    with workstation.writing():
        workstation(guide_sections("security.md")["Renew the CA"], timeout_s=300)
        until(lambda: time.time() > expired_s, "the old CA has expired", 300)
    wait_for_sessions(workstation)
    assert not [text for text in workstation.status()["warnings"] if "CA" in text]
    assert workstation.web_servers() == servers


def test_expired_ca_is_reported_and_renewed(workstation: Workstation) -> None:
    deploy(workstation, 86_400)
    hand_out_ca(workstation, "Recover from an expired CA", left_s=60)
    for machine in ADDRESSES:
        workstation.wait_for_log(machine, f"the CA of {machine} expired on.*renew-ca")
    assert re.search("(?s)the CA expired on.*renew-ca", workstation("skerry status --timeout 3 2>&1 || true"))
    workstation(guide_sections("security.md")["Recover from an expired CA"])
    wait_for_sessions(workstation)

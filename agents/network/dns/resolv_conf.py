"""Compose a workload's ``resolv.conf`` from its `dnsPolicy` and `dnsConfig`, as the kubelet does. No I/O."""

from __future__ import annotations

from typing import NamedTuple

from scheduler.model.containers.task import NAMESERVERS_MAX, DnsConfig
from scheduler.model.networking.network import DOMAIN
from scheduler.model.types import Workload


class ResolvConf(NamedTuple):
    """The settings of resolv.conf(5)."""

    servers: tuple[str, ...] = ()
    search: tuple[str, ...] = ()
    options: tuple[str, ...] = ()
    """Such as ``ndots:5``. Of two with the same name, the later one counts."""

    @classmethod
    def parse(cls, text: str) -> ResolvConf:
        """Read a file's text. Unknown lines are skipped."""
        lines = [line.partition("#")[0].partition(";")[0].split() for line in text.splitlines()]
        servers = [words[1] for words in lines if len(words) > 1 and words[0] == "nameserver"]
        searches = [words[1:] for words in lines if words[:1] in (["search"], ["domain"])]
        search = [domain for domain in searches[-1] if domain != "."] if searches else []
        options = [option for words in lines if words[:1] == ["options"] for option in words[1:]]
        return cls(tuple(servers[:NAMESERVERS_MAX]), tuple(search), tuple(options))

    def text(self) -> str:
        """Return the file's text, without duplicates."""
        lines = [f"nameserver {server}" for server in list(dict.fromkeys(self.servers))[:NAMESERVERS_MAX]]
        if self.search:
            lines.append(" ".join(("search", *dict.fromkeys(self.search))))
        if options := {option.partition(":")[0]: option for option in self.options}:
            lines.append(" ".join(("options", *options.values())))
        return "".join(f"{line}\n" for line in lines)


def resolv_conf(workload: Workload, cluster_server: str, host: ResolvConf) -> ResolvConf:
    """Return a workload's settings.

    Args:
        workload: The workload.
        cluster_server: The address of the node's DNS server, or "" if the node has no bridge network.
        host: The node's own settings.
    """
    policy, on_host = workload.task.dns_policy, workload.network == "host" or not cluster_server
    if policy == "None":
        base = ResolvConf()
    elif policy == "Default" or not cluster_server or (policy == "ClusterFirst" and on_host):
        # The bridge cannot reach a resolver on the node's loopback, but the node's DNS server forwards to it.
        reachable = tuple(server for server in host.servers if on_host or not server.startswith(("127.", "::1")))
        base = host._replace(servers=reachable or (() if on_host else (cluster_server,)))
    elif workload.task.docker_names and not on_host:
        # The cluster's search domains would become part of a peer's canonical name. The server resolves short names.
        base = ResolvConf((cluster_server,), host.search, ("ndots:0",))
    else:
        search = (f"{workload.namespace}.svc.{DOMAIN}", f"svc.{DOMAIN}", DOMAIN, *host.search[:3])
        base = ResolvConf((cluster_server,), search, ("ndots:5",))
    added = workload.task.dns_config or DnsConfig()
    options = (f"{option.name}:{option.value}" if option.value else option.name for option in added.options)
    return ResolvConf((*base.servers, *added.nameservers), (*base.search, *added.searches), (*base.options, *options))

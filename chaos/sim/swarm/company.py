"""Who may be where beside whom, by the job files alone.

Owns: what required affinity and anti-affinity and hard spreading mean for one more allocation of a job, worked out
here anew, and judging every placement of a trace by it.
Must not know: the arithmetic by which the scheduler decides, or why anything is where it is.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

from msgspec import Struct

from chaos.sim.swarm.load import Call
from chaos.sim.swarm.names import job_of
from chaos.sim.swarm.profile import Profile
from chaos.sim.swarm.result import Failure
from chaos.trace.events import Event, Trace

REQUIRED: Final = "requiredDuringSchedulingIgnoredDuringExecution"
HARD: Final = "DoNotSchedule"
Place = tuple[str, str]
"""(job, node) of an attempt that has its room there."""
File = Mapping[str, Any]


class Company(Struct, frozen=True):
    """What is said of jobs and nodes; a job's labels and rules are the same in all its versions.

    Attributes:
        files: a file of each job, by the cluster's name of it.
        nodes: node → its labels.
    """

    files: Mapping[str, File]
    nodes: Mapping[str, Mapping[str, str]]

    @property
    def ruled(self) -> bool:
        """Whether any job cares for others."""
        return any("affinity" in file or "topologySpreadConstraints" in file for file in self.files.values())

    def barred(self, job: str, node: str, there: Sequence[Place]) -> str:
        """Why one more allocation of a job may not join those that are there, on this node; "" if it may."""
        return next(self._objections(job, node, there), "")

    def _objections(self, job: str, node: str, there: Sequence[Place]) -> Iterator[str]:
        for term in self._terms(job, "podAntiAffinity"):
            for other, place in there:
                if self._means(term, job, other) and self._together(term, node, place):
                    yield f"it has to be apart from {other} on {place}"
        for other, place in there:
            for term in self._terms(other, "podAntiAffinity"):
                if self._means(term, other, job) and self._together(term, node, place):
                    yield f"{other} on {place} has to be apart from it"
        if near := self._terms(job, "podAffinity"):
            meant = [place for other, place in there if all(self._means(term, job, other) for term in near)]
            first = not meant and all(self._means(term, job, job) for term in near)
            if not first and not all(any(self._together(term, node, place) for place in meant) for term in near):
                yield "nothing is there that it has to be near"
        for rule in self.files.get(job, {}).get("topologySpreadConstraints", ()):
            if rule["whenUnsatisfiable"] == HARD and (skew := self._skew(rule, job, node, there)) > rule["maxSkew"]:
                yield f"its {rule['topologyKey']} would have {skew} more than another one"

    def _skew(self, rule: Mapping[str, Any], job: str, node: str, there: Sequence[Place]) -> int:
        """What the node's domain would have more than that which has the fewest; 0 if there are too few domains."""
        key = rule["topologyKey"]
        counted = [name for name in self.nodes if self._may_go(job, name)]
        each = Counter({self.nodes[name][key]: 0 for name in counted})
        alike = [place for other, place in there if place in counted and self._means(rule, job, other)]
        each.update(self.nodes[place][key] for place in alike)
        fewest = min(each.values()) if len(each) >= rule.get("minDomains", 1) else 0
        return each[self.nodes[node][key]] + self._means(rule, job, job) - fewest

    def _may_go(self, job: str, node: str) -> bool:
        """Whether a job's pool and node selector admit a node."""
        file, labels = self.files[job], self.nodes[node]
        pool = file.get("pool", "default")
        return pool in (labels["skerry/pool"], "all") and file.get("nodeSelector", {}).items() <= labels.items()

    def _terms(self, job: str, kind: str) -> Sequence[Mapping[str, Any]]:
        terms: Sequence[Mapping[str, Any]] = self.files.get(job, {}).get("affinity", {}).get(kind, {}).get(REQUIRED, ())
        return terms

    def _means(self, term: Mapping[str, Any], owner: str, other: str) -> bool:
        """Whether a rule of a job is about allocations of another one, or of its own."""
        namespace, _, name = other.partition("/")
        labels = {**self.files.get(other, {}).get("labels", {}), "skerry/job": name}
        wanted: dict[str, str] = term["labelSelector"]["matchLabels"]
        return namespace == owner.partition("/")[0] and wanted.items() <= labels.items()

    def _together(self, term: Mapping[str, Any], one: str, two: str) -> bool:
        key = term["topologyKey"]
        return self.nodes[one][key] == self.nodes[two][key]


NOBODY: Final = Company({}, {})
"""Where nobody cares for others."""


def company_of(profile: Profile, load: Iterable[Call]) -> Company:
    """What a plan says."""
    nodes = {
        name: {**shape.labels, "skerry/node": name, "skerry/pool": shape.pool}
        for name, shape in zip(profile.agent_names, profile.nodes, strict=True)
    }
    return Company({job_of(call.target): call.job for call in load if call.job}, nodes)


def misjoined(trace: Trace, company: Company) -> list[Failure]:
    """Every placement keeps the rules between workloads at the moment it is committed; the first that does not."""
    if not company.ruled:
        return []
    changes = dict[tuple[int, str, str, int], Event]()
    for event in trace.kind("place", "node"):  # every replica tells of it
        if (do := event.text("do")) in ("bind", "release", "register", "removed"):
            change = event.number("index"), do, event.text("allocation"), event.number("epoch")
            changes.setdefault(change, event)
    there: dict[tuple[str, int], Place] = {}
    nodes = dict(company.nodes)
    for (index, do, allocation, epoch), event in sorted(changes.items(), key=lambda each: each[0][0]):
        job, node = allocation.rpartition(".")[0], event.text("node")
        if do == "removed":  # it is in no domain any more
            nodes.pop(node, None)
        elif do == "register":
            nodes[node] = company.nodes[node]
        elif do == "release":
            there.pop((allocation, epoch), None)
        elif why := Company(company.files, nodes).barred(job, node, list(there.values())):
            detail = f"{allocation} was placed on {node} at index {index}, though {why}"
            return [Failure("rules-between-kept", detail, (event.ref,))]
        else:
            there[allocation, epoch] = job, node
    return []

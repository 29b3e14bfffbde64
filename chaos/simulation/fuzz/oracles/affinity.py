"""Check every placement in a trace against required node and pod affinity, anti-affinity and spread constraints.

The rules are reimplemented here from the job files, independently of the scheduler.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from msgspec import Struct

from chaos.simulation.fuzz.report import Failure
from chaos.simulation.fuzz.workloads.generator import Call, qualified_name
from chaos.simulation.profile import Profile
from chaos.trace.events import Event, Trace

REQUIRED: Final = "requiredDuringSchedulingIgnoredDuringExecution"
CPU_POLICY: Final = "skerry/cpu-policy"
HARD: Final = "DoNotSchedule"
Placement = tuple[str, str]
"""(job, node) of a placed attempt."""
ANYWHERE: Final = ""
File = Mapping[str, Any]


class AffinityModel(Struct, frozen=True):
    """A reference model of the affinity rules. It assumes that a job's labels and rules never change.

    Attributes:
        files: One job file per job, by qualified job name.
        nodes: The labels of each node.
    """

    files: Mapping[str, File]
    nodes: Mapping[str, Mapping[str, str]]

    @property
    def has_rules(self) -> bool:
        """Whether any job has an affinity or spread rule."""
        fields = ("affinity", "topologySpreadConstraints", "realtime")
        return any(field in file for file in self.files.values() for field in fields)

    def violation(
        self,
        job: str,
        node: str,
        placed: Sequence[Placement],
        held: Sequence[Placement] = (),
        homes: Sequence[str] = (),
    ) -> str:
        """Return the rule that one more allocation of `job` on `node` would violate, or "" if there is none.

        A `held` place may count for spread, as a pod that waits for its restart does in Kubernetes. The trace does not
        say which of a job's places were released, so only those count that lower the skew: the ones in other domains.
        Nor does it say where a replacement's place is reserved, so its node is `ANYWHERE`. Like that pod, an allocation
        may return to the domain of one of its `homes`, where it last ran or has a place, whatever the skew.
        """
        if not self.has_node_affinity(job, node):
            return "the node does not match its node affinity"
        if problem := self.anti_affinity_violation(job, node, placed):
            return problem
        if not self._has_pod_affinity(job, node, placed):
            return "no allocation there satisfies its pod affinity"
        for rule in self.files.get(job, {}).get("topologySpreadConstraints", ()):
            domain = {name for name in self.nodes if self._same_domain(rule, node, name)}
            if rule["whenUnsatisfiable"] == HARD and domain.isdisjoint(homes):
                held_elsewhere = [(other, place) for other, place in held if place not in domain]
                skew = self._skew(rule, job, node, [*placed, *held_elsewhere])
                if skew > rule["maxSkew"]:
                    return f"its skew over {rule['topologyKey']} would be {skew}"
        return ""

    def nodes_for(self, job: str, placed: Sequence[Placement]) -> list[str]:
        """Return the nodes on which one more allocation of `job` would violate no rule."""
        eligible = (node for node in self.nodes if job in self.files and self._is_eligible(job, node))
        return [node for node in eligible if not self.violation(job, node, placed)]

    def anti_affinity_violation(self, job: str, node: str, placed: Sequence[Placement]) -> str:
        """Like `violation`, for anti-affinity alone. The terms of the placed jobs count as well as the job's own."""
        for term in self._terms(job, "podAntiAffinity"):
            for other, place in placed:
                if self._selects(term, job, other) and self._same_domain(term, node, place):
                    return f"it has anti-affinity to {other} on {place}"
        for other, place in placed:
            for term in self._terms(other, "podAntiAffinity"):
                if self._selects(term, other, job) and self._same_domain(term, node, place):
                    return f"{other} on {place} has anti-affinity to it"
        return ""

    def _has_pod_affinity(self, job: str, node: str, placed: Sequence[Placement]) -> bool:
        terms = self._terms(job, "podAffinity")
        peer_nodes = [place for other, place in placed if all(self._selects(term, job, other) for term in terms)]
        if not peer_nodes:
            # The first allocation of a job that selects itself may go anywhere, or the job could never start.
            return all(self._selects(term, job, job) for term in terms)
        return all(any(self._same_domain(term, node, place) for place in peer_nodes) for term in terms)

    def _skew(self, rule: Mapping[str, Any], job: str, node: str, placed: Sequence[Placement]) -> int:
        """Return the skew after placing `job` on `node`. With fewer than `minDomains` domains, the minimum is 0."""
        key = rule["topologyKey"]
        counted = [name for name in self.nodes if self._is_eligible(job, name)]
        per_domain = Counter({self.nodes[name][key]: 0 for name in counted})
        matching = [place for other, place in placed if place in counted and self._selects(rule, job, other)]
        per_domain.update(self.nodes[place][key] for place in matching)
        elsewhere = [domain for domain in per_domain if domain != self.nodes[node][key]]
        for other, place in placed:
            if place == ANYWHERE and elsewhere and self._selects(rule, job, other):
                per_domain[min(elsewhere, key=per_domain.__getitem__)] += 1
        fewest = min(per_domain.values()) if len(per_domain) >= rule.get("minDomains", 1) else 0
        return per_domain[self.nodes[node][key]] + self._selects(rule, job, job) - fewest

    def _is_eligible(self, job: str, node: str) -> bool:
        """Whether a job's pool, node selector and node affinity admit a node."""
        file, labels = self.files[job], self.nodes[node]
        in_pool = file.get("pool", "default") in (labels["skerry/pool"], "all")
        return in_pool and file.get("nodeSelector", {}).items() <= labels.items() and self.has_node_affinity(job, node)

    def has_node_affinity(self, job: str, node: str) -> bool:
        """Whether a node matches one of a job's required terms. A real-time job also avoids exclusive CPUs."""
        file, labels = self.files.get(job, {}), {**self.nodes.get(node, {}), "metadata.name": node}
        if "realtime" in file and CPU_POLICY in labels:
            return False
        required = file.get("affinity", {}).get("nodeAffinity", {}).get(REQUIRED, {"nodeSelectorTerms": [{}]})
        return any(
            all(
                (labels.get(requirement["key"]) in requirement["values"]) == (requirement["operator"] == "In")
                for requirement in (*term.get("matchExpressions", ()), *term.get("matchFields", ()))
            )
            for term in required["nodeSelectorTerms"]
        )

    def _terms(self, job: str, kind: str) -> Sequence[Mapping[str, Any]]:
        terms: Sequence[Mapping[str, Any]] = self.files.get(job, {}).get("affinity", {}).get(kind, {}).get(REQUIRED, ())
        return terms

    def _selects(self, term: Mapping[str, Any], owner: str, other: str) -> bool:
        """Return whether a term of job `owner` selects the allocations of job `other`."""
        namespace, _, name = other.partition("/")
        labels = {**self.files.get(other, {}).get("labels", {}), "skerry/job": name}
        wanted: dict[str, str] = term["labelSelector"]["matchLabels"]
        return namespace == owner.partition("/")[0] and wanted.items() <= labels.items()

    def _same_domain(self, term: Mapping[str, Any], one: str, two: str) -> bool:
        key = term["topologyKey"]
        return self.nodes[one][key] == self.nodes[two][key]


NO_AFFINITY: Final = AffinityModel({}, {})
"""A model without any rules."""


def affinity_model(profile: Profile, load: Iterable[Call]) -> AffinityModel:
    """Build the model from a plan's profile and calls."""
    nodes = {
        name: {**shape.labels, "skerry/node": name, "skerry/pool": shape.pool}
        | ({CPU_POLICY: "static"} if shape.topology_policy else {})
        for name, shape in zip(profile.agent_names, profile.nodes, strict=True)
    }
    return AffinityModel({qualified_name(call.target): call.job for call in load if call.job}, nodes)


def _take_held_place(held: dict[str, Placement], allocation: str, placement: Placement, *, shares: bool) -> str:
    """Remove the held place that an allocation takes, and return its node. A job that `shares` may exchange them."""
    own = held.pop(allocation, (placement[0], ANYWHERE))
    if shares and own != placement:
        for member, place in held.items():
            if place == placement:
                held[member], own = own, place
                break
    return own[1]


def check_affinity(trace: Trace, model: AffinityModel) -> list[Failure]:
    """Return the first placement that violated an affinity or spread rule when it was committed, if any."""
    if not model.has_rules:
        return []
    changes = dict[tuple[int, str, str, int], Event]()
    for event in trace.kind("place", "node"):  # every replica emits the same event
        if (do := event.text("do")) in ("bind", "release", "register", "removed"):
            attempt = (event.text("allocation"), event.number("epoch")) if event.k == "place" else ("", 0)
            changes.setdefault((event.number("index"), do, *attempt), event)
    steps = _update_steps(trace)
    placed: dict[tuple[str, int], Placement] = {}
    held: dict[str, Placement] = {}
    sharing = {job for job, file in model.files.items() if file.get("gang")}
    last_nodes: dict[str, str] = {}
    reservable: dict[str, list[str]] = {}
    nodes = dict(model.nodes)
    for (index, do, allocation, epoch), event in sorted(changes.items(), key=lambda change: change[0][0]):
        while steps and steps[-1][0] <= index:
            _, updated, names = steps.pop()
            recreated = (name for (name, _), (owner, _) in placed.items() if owner == updated)
            for replaced in names or recreated:
                held[replaced] = updated, ANYWHERE
                # The rules apply when a place is reserved. Jobs without such rules may move next to it afterwards.
                others = [where for (name, _), where in placed.items() if name != replaced]
                reservable.setdefault(replaced, []).extend(AffinityModel(model.files, nodes).nodes_for(updated, others))
        job, node = allocation.rpartition(".")[0], event.text("node")
        if event.k == "node":
            if do == "removed":  # the node no longer belongs to any topology domain
                nodes.pop(node, None)
            elif node in model.nodes:  # `no-impersonation` reports any other node
                nodes[node] = model.nodes[node]
        elif do == "release":
            placed.pop((allocation, epoch), None)
            if event.has("held") or event.has("shared"):
                held[allocation] = job, node
            if event.has("shared"):
                sharing.add(job)
        else:
            home = _take_held_place(held, allocation, (job, node), shares=job in sharing)
            # The trace does not show every held place: not a partial one, nor one that returns with its node.
            homes = (home, last_nodes.get(allocation, ANYWHERE), *reservable.pop(allocation, ()))
            last_nodes[allocation] = node
            others = [where for key, where in placed.items() if key != (allocation, event.get("migrates"))]
            if reason := AffinityModel(model.files, nodes).violation(job, node, others, list(held.values()), homes):
                detail = f"{allocation} was placed on {node} at index {index}, though {reason}"
                return [Failure("affinity-rules", detail, (event.ref,))]
            placed[allocation, epoch] = job, node
    return []


def _update_steps(trace: Trace) -> list[tuple[int, str, tuple[str, ...]]]:
    """Return (index, job, replaced allocations) for each step of an update, latest first. A `Recreate` names none."""
    steps = set()
    for step in trace.kind("roll"):
        if names := tuple(f"{step.text('job')}.{ordinal}" for ordinal in step.sequence("replaced")):
            steps.add((step.number("index"), step.text("job"), names))
    for submission in trace.kind("job"):
        if submission.has("revises") and "recreates" in submission.mapping("rules"):
            steps.add((submission.number("index"), submission.text("job"), ()))
    return sorted(steps, reverse=True)

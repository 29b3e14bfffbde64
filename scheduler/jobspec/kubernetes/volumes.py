"""Translate the volumes of pods, and bind PersistentVolumeClaims."""

from __future__ import annotations

from scheduler.jobspec.kubernetes.node_fields import translate_downward
from scheduler.jobspec.manifest import NO_API, Fields, Json, select_jobs


def translate_volume(volume: Fields) -> Json:
    """Return the job file's entry for a volume of a pod."""
    translated = volume.take("name", "emptyDir", "hostPath", "configMap", "secret", "image")
    if (claim := volume.child("persistentVolumeClaim")).value:
        translated["local"] = {"name": claim.get("claimName", str, "")}
        claim.get("readOnly", bool, False)  # see `protect_read_only_claims`
    if volume.value.get("downwardAPI") is not None:
        downward = volume.child("downwardAPI")
        translated["downwardAPI"] = _downward_files(downward) | downward.take("defaultMode")
    if volume.value.get("projected") is not None:
        projected = volume.child("projected")
        sources = [source for source in map(_projection, projected.children("sources")) if source]
        translated["projected"] = {"sources": sources} | projected.take("defaultMode")
    if volume.value.keys() <= {"name", "emptyDir"}:  # the default source
        translated.setdefault("emptyDir", {})
    return translated


def _projection(source: Fields) -> Json:
    """Translate a source of a projected volume. The result is empty for the credentials of the Kubernetes API."""
    translated = source.take("secret", "configMap")
    if source.value.get("downwardAPI") is not None:
        translated["downwardAPI"] = _downward_files(source.child("downwardAPI"))
    match translated.get("configMap"):
        case {"name": "kube-root-ca.crt"}:  # Kubernetes creates it, so the allocation would wait forever
            source.warn("configMap", f"kube-root-ca.crt is left out; {NO_API}")
            del translated["configMap"]
    return translated


def _downward_files(files: Fields) -> Json:
    return {"items": [item.take("path", "mode") | translate_downward(item) for item in files.children("items")]}


def protect_read_only_claims(pod: Fields, container: Json) -> None:
    """Make a translated container's mounts of a claim with ``readOnly`` read-only, whatever the mounts say."""
    volumes = pod.value.get("volumes")
    for volume in volumes if isinstance(volumes, list) else ():
        match volume:
            case {"name": name, "persistentVolumeClaim": {"readOnly": True}}:
                for mount in container.get("volumeMounts", ()):
                    if mount.get("name") == name:
                        mount["readOnly"] = True


def bind_volumes(volumes: list[tuple[str, Fields]], claims: list[tuple[str, str, Fields]], jobs: list[Json]) -> None:
    """Replace claims on hostPath PersistentVolumes by the path. Every other claim stays a local volume."""
    unbound = list(claims)
    for name, spec in volumes:
        spec.take("capacity", "accessModes", "storageClassName")  # they only serve to match claims
        path = spec.take("hostPath")
        matching = [claim for claim in unbound if claim[2].value.get("volumeName") == name]
        # Without a `volumeName`, the storage class decides, but only if this is its sole volume.
        rivals = [rival for _, rival in volumes if _same_class(rival, spec)]
        if not matching and len(rivals) == 1:
            matching = [
                claim for claim in unbound if _same_class(claim[2], spec) and not claim[2].value.get("volumeName")
            ]
        if not path:
            spec.refuse("hostPath", "is missing; no other kind of PersistentVolume is supported")
            continue
        if len(matching) != 1:
            spec.refuse("hostPath", "cannot tell which claim uses it; pass one claim with this volumeName")
            continue
        unbound.remove(matching[0])
        namespace, claim_name, claim = matching[0]
        claim.take("volumeName", "storageClassName", "accessModes", "resources")
        mounted = [volume for job in select_jobs(jobs, namespace, {}) for volume in job.get("volumes", ())]
        users = [volume for volume in mounted if volume.get("local") == {"name": claim_name}]
        for volume in users:
            del volume["local"]
            volume |= path
        if users:
            spec.warn("hostPath", f"replaces the claim {claim_name[:63]} only in workloads that are passed with it")
        else:
            spec.refuse("hostPath", "no workload uses it; pass the workload's manifest to the same command")
    for _, _, claim in unbound:
        check_claim(claim)  # the local volume is created when a job first uses it


def missing_claims(job: Json, claims: list[tuple[str, str, Fields]]) -> list[str]:
    """Return the claims that a translated job names, but that are not among `claims`."""
    defined = [name for namespace, name, _ in claims if namespace == job.get("namespace", "default")]
    local = [volume["local"] for volume in job.get("volumes", ()) if "local" in volume]
    return [volume["name"] for volume in local if not volume.get("per_allocation") and volume["name"] not in defined]


def _same_class(one: Fields, other: Fields) -> bool:
    """Compare explicit storage classes. A claim without one gets the cluster's default, which is unknown."""
    storage_class = one.value.get("storageClassName")
    return storage_class is not None and storage_class == other.value.get("storageClassName")


def check_claim(spec: Fields) -> None:
    """Refuse what a local volume cannot provide to a claim."""
    if any(mode not in ("ReadWriteOnce", "ReadWriteOncePod") for mode in spec.get("accessModes", list, [])):
        spec.refuse("accessModes", "a local volume is on one node; use ReadWriteOnce")

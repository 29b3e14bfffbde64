"""Translate the volumes of pods, and bind PersistentVolumeClaims."""

from __future__ import annotations

from scheduler.jobspec.manifest import Fields, Json, select_jobs


def translate_volume(volume: Fields) -> Json:
    """Return the job file's entry for a volume of a pod."""
    translated = volume.take("name", "emptyDir", "hostPath", "configMap", "secret")
    if (claim := volume.child("persistentVolumeClaim")).value:
        translated["local"] = {"name": claim.get("claimName", str, "")}
    match volume.value.get("projected"):
        case {"sources": [{"secret": _} | {"configMap": _}]}:
            translated |= _projection(volume.child("projected"))
    if volume.value.keys() <= {"name", "emptyDir"}:  # the default source
        translated.setdefault("emptyDir", {})
        volume.warn("emptyDir", "is emptied whenever the container restarts")
    return translated


def _projection(projected: Fields) -> Json:
    """Translate a projected volume whose only source is a secret or a config map."""
    (source,) = projected.children("sources")
    kind, name_key = ("secret", "secretName") if "secret" in source.value else ("configMap", "name")
    files = source.child(kind)
    return {
        kind: {name_key: files.get("name", str, "")} | files.take("items", "optional") | projected.take("defaultMode")
    }


def bind_volumes(volumes: list[tuple[str, Fields]], claims: list[tuple[str, str, Fields]], jobs: list[Json]) -> None:
    """Replace claims on hostPath PersistentVolumes by the path. Every other claim stays a local volume."""
    unbound = list(claims)
    for name, spec in volumes:
        spec.take("capacity", "accessModes", "storageClassName")  # they only serve to match claims
        path = spec.take("hostPath")
        matching = [claim for claim in unbound if claim[2].value.get("volumeName") == name]
        rivals = [each for _, each in volumes if _same_class(each, spec)]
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
        mounted = [each for job in select_jobs(jobs, namespace, {}) for each in job.get("volumes", ())]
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


def _same_class(one: Fields, other: Fields) -> bool:
    """Compare explicit storage classes. A claim without one gets the cluster's default, which is unknown."""
    storage_class = one.value.get("storageClassName")
    return storage_class is not None and storage_class == other.value.get("storageClassName")


def check_claim(spec: Fields) -> None:
    """Refuse or warn about what a local volume cannot provide to a claim."""
    if any(mode not in ("ReadWriteOnce", "ReadWriteOncePod") for mode in spec.get("accessModes", list, [])):
        spec.refuse("accessModes", "a local volume is on one node; use ReadWriteOnce")
    if spec.take("resources"):
        spec.warn("resources", "ignored; local volumes share their node's disk and have no size limit")

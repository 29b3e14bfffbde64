"""The annotations that change what Kubernetes does with an object."""

from __future__ import annotations

from typing import Final

from scheduler.jobspec.manifest import Fields

_REFUSED: Final = {
    "container.apparmor.security.beta.kubernetes.io/": "Skerry does not use AppArmor",
    "kubernetes.io/ingress-bandwidth": "Skerry does not limit bandwidth",
    "kubernetes.io/egress-bandwidth": "Skerry does not limit bandwidth",
    "autoscaling.alpha.kubernetes.io/metrics": "use autoscaling/v2",
    "autoscaling.alpha.kubernetes.io/behavior": "use autoscaling/v2",
}
"""By the start of the key. The annotations for seccomp are not listed, because Kubernetes no longer reads them."""


def annotations_of(metadata: Fields) -> dict[str, object]:
    """Return the annotations without marking them as read."""
    annotations = metadata.value.get("annotations")
    return annotations if isinstance(annotations, dict) else {}


def refuse_annotations(metadata: Fields) -> None:
    """Refuse the annotations that Kubernetes acts on and Skerry cannot."""
    for key, value in annotations_of(metadata).items():
        for start, why in _REFUSED.items():
            if key.startswith(start) and value != "unconfined":
                metadata.refuse(f"annotations.{key}", f"not supported; {why}")

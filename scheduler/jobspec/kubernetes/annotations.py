"""The annotations that change what Kubernetes or Helm does with an object."""

from __future__ import annotations

from typing import Final

from scheduler.jobspec.manifest import Fields

_HELM_HOOK: Final = "helm.sh/hook"
_INSTALL_HOOKS: Final = ("pre-install", "post-install")
_REFUSED: Final = {
    "container.apparmor.security.beta.kubernetes.io/": "Skerry does not use AppArmor",
    "kubernetes.io/ingress-bandwidth": "Skerry does not limit bandwidth",
    "kubernetes.io/egress-bandwidth": "Skerry does not limit bandwidth",
    "autoscaling.alpha.kubernetes.io/metrics": "use autoscaling/v2",
    "autoscaling.alpha.kubernetes.io/behavior": "use autoscaling/v2",
}
"""By the start of the key. The annotations for seccomp are not listed, because Kubernetes no longer reads them."""


def _annotations(metadata: Fields) -> dict[str, object]:
    """Return the annotations without marking them as read."""
    annotations = metadata.value.get("annotations")
    return annotations if isinstance(annotations, dict) else {}


def refuse_annotations(metadata: Fields) -> None:
    """Refuse the annotations that Kubernetes acts on and Skerry cannot."""
    for key, value in _annotations(metadata).items():
        for start, why in _REFUSED.items():
            if key.startswith(start) and value != "unconfined":
                metadata.refuse(f"annotations.{key}", f"not supported; {why}")


def is_installed(metadata: Fields) -> bool:
    """Return whether ``helm install`` would create the object, and warn if it is a hook.

    ``helm template`` also prints tests, and the Jobs that clean up when a release is deleted.
    """
    hooks = _annotations(metadata).get(_HELM_HOOK)
    if not isinstance(hooks, str):
        return True
    field = f"annotations.{_HELM_HOOK}"
    if not any(hook.strip() in _INSTALL_HOOKS for hook in hooks.split(",")):
        metadata.warn(field, f"the object is skipped, because Helm creates it only for {hooks[:60]}")
        return False
    metadata.warn(field, "the object is applied together with the others, not before or after them")
    return True

"""Translate a container's ``securityContext`` into fields of the sandboxer's spec."""

from __future__ import annotations

from agents.prestart.hooks import Launch, PrestartFailed
from agents.sandboxer.spec import CAPABILITIES, GROUPS_MAX
from scheduler.model.containers.task import SecurityContext, capability_name


def apply_security_context(launch: Launch) -> None:
    """Set ``user``, ``capabilities`` and ``read_only_root``. A ``user`` from the image is the default.

    Raises:
        PrestartFailed: ``runAsNonRoot`` is set, and the process would run as UID 0.
    """
    context = launch.container.security_context or SecurityContext()
    _set_user(launch, context)
    if context.capabilities is not None:
        dropped = [capability_name(name) for name in context.capabilities.drop]
        added = [capability_name(name) for name in context.capabilities.add]
        # `add` wins over `drop`, so a job can drop ALL and add back what it needs.
        launch.spec["capabilities"] = [
            name for name in CAPABILITIES if name in added or not (name in dropped or "ALL" in dropped)
        ]
    if context.read_only_root_filesystem:
        launch.spec["read_only_root"] = True


def _set_user(launch: Launch, context: SecurityContext) -> None:
    """Combine the image's user and groups with the ones that the job asks for."""
    main = launch.assignment.workload.task.security_context or SecurityContext()
    fs_group = main.fs_group if context.fs_group is None else context.fs_group  # init containers share the volumes
    user = {"uid": 0, "gid": 0, "groups": [], **launch.spec.get("user", {})}
    if context.run_as_user is not None and context.run_as_user != user["uid"]:
        # The image's groups belong to the image's user, so another user does not inherit them.
        user = {"uid": context.run_as_user, "gid": context.run_as_user, "groups": []}
    if context.run_as_group is not None:
        user["gid"] = context.run_as_group
    requested = [*context.supplemental_groups, *launch.added_groups, *([] if fs_group is None else [fs_group])]
    from_image = user["groups"] if context.supplemental_groups_policy == "Merge" else []
    groups = list(dict.fromkeys([*requested, *from_image]))  # if there are too many, the requested ones are kept
    user["groups"] = sorted(groups[:GROUPS_MAX])
    if context.run_as_non_root and user["uid"] == 0:
        raise PrestartFailed("runAsNonRoot is set, but the process would run as root; set securityContext.runAsUser")
    sets_ids = context.run_as_user is not None or context.run_as_group is not None
    if "user" in launch.spec or requested or sets_ids:  # otherwise the sandboxer's default applies
        launch.spec["user"] = user

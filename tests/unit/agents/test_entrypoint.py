"""The container entry point's setup plan, using mountinfo and cgroup files captured from real containers."""

from __future__ import annotations

from agents.entrypoint import SetupPlan, plan

ID = "/docker/4f1c"
V1 = ("cpu", "cpuacct", "cpuset", "memory", "devices", "freezer", "pids")


def v1_mounts(root: str, flags: str = "ro", points: str = "/sys/fs/cgroup/{}") -> str:
    lines = [
        f"{190 + n} 189 0:{29 + n} {root} {points.format(name)} {flags},nosuid,nodev,noexec - cgroup cgroup rw,{name}"
        for n, name in enumerate(V1)
    ]
    return "\n".join(["189 188 0:50 / /sys/fs/cgroup rw,nosuid - tmpfs tmpfs rw,mode=755", *lines])


def v1_membership(path: str, v2: str = "/") -> str:
    return "\n".join([*(f"{n}:{name}:{path}" for n, name in enumerate(V1, 1)), f"0::{v2}"])


def v2_mount(root: str, flags: str = "ro") -> str:
    return f"41 40 0:26 {root} /sys/fs/cgroup {flags},nosuid,nodev,noexec,relatime - cgroup2 cgroup rw,nsdelegate"


def test_in_a_v1_container_the_needed_hierarchies_are_made_writable_and_nothing_is_moved():
    found = plan(v1_mounts(ID), v1_membership(ID))
    needed = ("cpu", "cpuacct", "memory", "freezer", "pids")
    assert found == SetupPlan(tuple(f"/sys/fs/cgroup/{name}" for name in needed), "", "")


def test_v1_container_with_its_own_cgroup_namespace_gets_the_same_setup():
    assert plan(v1_mounts("/"), v1_membership("/")) == plan(v1_mounts(ID), v1_membership(ID))


def test_v1_container_that_sees_all_cgroups_uses_its_own_as_root():
    found = plan(v1_mounts("/", "rw"), v1_membership(ID))
    assert found == SetupPlan((), "", ID.strip("/"))


def test_no_root_if_hierarchies_disagree_on_the_container_cgroup():
    text = v1_membership(ID).replace(f"memory:{ID}", "memory:/elsewhere")
    assert plan(v1_mounts("/", "rw"), text).root == ""


def test_v2_container_moves_its_processes_to_a_leaf():
    assert plan(v2_mount("/"), "0::/\n") == SetupPlan(("/sys/fs/cgroup",), "/sys/fs/cgroup", "")


def test_v2_container_that_sees_all_cgroups_empties_only_its_own():
    found = plan(v2_mount("/"), f"0::{ID}\n")
    assert found == SetupPlan(("/sys/fs/cgroup",), f"/sys/fs/cgroup{ID}", ID.strip("/"))


def test_the_empty_v2_of_a_hybrid_machine_is_left_alone():
    unified = "50 40 0:30 / /sys/fs/cgroup/unified rw,nosuid - cgroup2 cgroup rw"
    assert plan(v1_mounts("/", "rw") + "\n" + unified, v1_membership("/", "/")).cgroup_to_empty == ""


def test_a_writable_mount_is_not_remounted():
    assert plan(v2_mount("/", "rw"), "0::/\n").remount == ()


def test_proc_masks_are_unmounted_innermost_first():
    covers = [
        "70 69 0:41 / /proc rw,nosuid - proc proc rw",
        "46 70 0:41 /sys /proc/sys ro,nosuid - proc proc rw",
        "47 46 0:47 / /proc/sys/fs ro - tmpfs tmpfs ro",
        "51 70 0:42 /null /proc/keys rw,nosuid - tmpfs tmpfs rw,mode=755",
        "52 46 0:43 / /proc/sys/fs/binfmt_misc rw - binfmt_misc binfmt_misc rw",
        "53 73 0:48 / /sys/firmware ro - tmpfs tmpfs ro",
    ]
    assert plan("\n".join(covers), "0::/\n").proc_masks == ("/proc/keys", "/proc/sys/fs", "/proc/sys")


def test_malformed_mountinfo_lines_are_ignored():
    assert plan("\nnonsense\n1 2 3 - \n", "") == SetupPlan((), "", "")

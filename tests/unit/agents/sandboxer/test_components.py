"""Small sandboxer components: spec parsing, protocol, journal format, mounts, the init binary and adoption."""

from __future__ import annotations

import json
import os
import signal
import socket
import struct
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st

from agents.sandboxer import adoption, journal, protocol
from agents.sandboxer.cgroups import detect
from agents.sandboxer.cgroups.base import Limits
from agents.sandboxer.cgroups.detect import NoCgroups
from agents.sandboxer.core import meta_to_record
from agents.sandboxer.drivers import process
from agents.sandboxer.linux import syscalls
from agents.sandboxer.messages import AttemptMeta, BadSpec, parse
from agents.sandboxer.output import Outputs
from cluster.runtime import linux_fds

SPEC: dict[str, Any] = {
    "allocation": "default/web.0",
    "epoch": 5,
    "attempt": 1,
    "job": "default/web",
    "task": {"command": ["sleep", "9"], "env": {"A": "b"}, "activeDeadlineSeconds": 60},
    "agent_env": {"SKERRY_FENCING_TOKEN": "0:5"},
    "cpu_millicores": 100,
    "memory_bytes": 1 << 20,
    "pids": 4,
    "cpu_request_millicores": 50,
    "memory_request_bytes": 1 << 19,
    "on_disconnect": "keep",
    "network": "bridge",
    "address": "10.192.0.2",
}


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("allocation", "../etc"),
        ("allocation", "a_b"),
        ("allocation", "x" * 300),
        ("allocation", 7),
        ("epoch", 0),
        ("epoch", True),
        ("epoch", "5"),
        ("epoch", 1 << 70),
        ("command", []),
        ("command", [""]),
        ("command", "sleep"),
        ("command", ["a\0b"]),
        ("command", ["x" * (200 << 10)]),
        ("command", ["\ud800"]),
        ("env", {"A=B": "c"}),
        ("env", {"": "c"}),
        ("env", {"A": 1}),
        ("env", None),
        ("memory_bytes", -1),
        ("memory_bytes", 1.5),
        ("task", None),
        ("task", {}),
        ("agent_env", {"A": 1}),
        ("terminationGracePeriodSeconds", -1),
        ("terminationGracePeriodSeconds", float("nan")),
        ("activeDeadlineSeconds", -1),
        ("activeDeadlineSeconds", None),
        ("on_disconnect", "maybe"),
    ],
)
def test_a_wrong_field_is_named(field: str, value: object) -> None:
    with pytest.raises(BadSpec, match=field):
        parse({**SPEC, field: value} if field in SPEC else {**SPEC, "task": {**SPEC["task"], field: value}})


@pytest.mark.parametrize(
    ("field", "value"),
    [
        ("allocation", "default/web.0\n"),
        ("capabilities", ["SYS_ADMIN"]),
        ("devices", ["/dev/../etc/shadow"]),
        ("denied_devices", ["/dev/null"] * 513),
        ("user", {"uid": 65_536}),
        ("user", {"groups": [-1]}),
        ("mounts", [{"source": "relative", "target": "/data"}]),
        ("mounts", [{"source": "/data", "target": "/data", "sub_path": "a\0"}]),
        ("agent_env", {"\ud800": "a"}),
        ("hostname", "é" * (64 << 10)),
        ("checks", "x" * (17 << 10)),
        ("address", "10.0.0.256"),
        ("rootfs", "/image"),
        ("layer", "relative"),
        ("io", [1, 2]),
        ("cpus", [4096]),
    ],
    ids=lambda value: ascii(value)[:20],
)
def test_spec_outside_the_limits_is_rejected(field: str, value: object) -> None:
    with pytest.raises(BadSpec, match=field):
        parse({**SPEC, field: value})


@pytest.mark.parametrize("value", [None, [], "spec", 5])
def test_a_specification_is_an_object(value: object) -> None:
    with pytest.raises(BadSpec):
        parse(value)


def test_digest_covers_every_field_and_ignores_their_order() -> None:
    digest = parse(SPEC).meta.digest
    assert parse(dict(reversed(SPEC.items()))).meta.digest == digest
    for field, value in {"epoch": 6, "task": {"command": ["sleep", "8"]}, "agent_env": {}, "pids": 5}.items():
        assert parse({**SPEC, field: value}).meta.digest != digest


JSON = st.dictionaries(st.text(max_size=10), st.integers() | st.text(max_size=20) | st.lists(st.booleans()), max_size=5)


@given(message=JSON)
@example(message={"fds": 0, "memfd": 0, "op": "hello"})
def test_messages_round_trip(message: dict[str, Any]) -> None:
    # The transport reserves these two fields.
    message = {field: value for field, value in message.items() if field not in ("memfd", "fds")}
    left, right = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with left, right:
        protocol.send(left, protocol.encode(message))
        assert protocol.receive(right) == message


@pytest.mark.parametrize("size", [1, protocol.INLINE_BYTES_MAX], ids=["inline", "memfd"])
def test_descriptor_numbers_in_the_json_are_dropped(size: int) -> None:
    """Otherwise a peer could make the receiver use and close the receiver's own descriptors."""
    left, right = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with left, right:
        protocol.send(left, protocol.encode({"fds": [right.fileno()], "text": "x" * size}))
        assert protocol.receive(right) == {"text": "x" * size}


def test_large_message_is_passed_by_memfd_and_leaks_no_descriptor() -> None:
    left, right = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with left, right:
        before = len(os.listdir("/proc/self/fd"))
        message = {"text": "x" * (1 << 20)}
        protocol.send(left, protocol.encode(message))
        assert protocol.receive(right) == message
        assert len(os.listdir("/proc/self/fd")) == before
        with pytest.raises(protocol.ProtocolError):
            protocol.send(left, b"x" * (protocol.MEMFD_BYTES_MAX + 1))


@pytest.mark.parametrize("data", [b"nonsense", b"[]", b'{"memfd": 5}', b"\xff", b"[" * 60_000])
def test_garbage_is_a_protocol_error(data: bytes) -> None:
    left, right = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    with left, right:
        left.send(data)
        with pytest.raises(protocol.ProtocolError):
            protocol.receive(right)


@pytest.mark.parametrize("size", [-1, 0, 10, 1 << 40, "5", None])
def test_memfd_message_with_a_wrong_size_is_refused(size: object) -> None:
    left, right = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    fd = linux_fds.memfd_create("test")
    os.write(fd, b"{}")
    with left, right:
        socket.send_fds(left, [protocol.encode({"memfd": size})], [fd])
        os.close(fd)
        before = len(os.listdir("/proc/self/fd"))
        with pytest.raises(protocol.ProtocolError):
            protocol.receive(right)
        assert len(os.listdir("/proc/self/fd")) == before


RECORDS = st.lists(JSON, max_size=8)


@given(records=RECORDS, cut=st.integers(1, 30))
def test_torn_tail_loses_only_its_own_record(records: list[dict[str, Any]], cut: int) -> None:
    lines = [journal.encode_record(record) for record in records]
    assert journal.parse(b"".join(lines)) == journal.Contents(records, 0)
    if lines:
        torn = b"".join(lines)[: -min(cut, len(lines[-1]))]
        assert journal.parse(torn).records[: len(records) - 1] == records[:-1]
        assert journal.parse(torn).corrupt == 0


@given(records=st.lists(JSON, min_size=2, max_size=6), where=st.data())
def test_corruption_in_the_middle_loses_one_record_and_is_counted(records: list[dict[str, Any]], where: Any) -> None:
    lines = [journal.encode_record(record) for record in records]
    victim = where.draw(st.integers(0, len(lines) - 2))
    at = where.draw(st.integers(0, len(lines[victim]) - 2))
    damaged = bytearray(lines[victim])
    damaged[at] ^= 1
    if damaged[at] == ord("\n"):
        return
    contents = journal.parse(b"".join([*lines[:victim], bytes(damaged), *lines[victim + 1 :]]))
    assert contents.corrupt == 1
    assert contents.records == records[:victim] + records[victim + 1 :]


MOUNTINFO = """\
25 1 254:0 / / rw shared:1 - ext4 /dev/vda rw
30 25 0:26 / /sys/fs/cgroup rw - tmpfs tmpfs rw
31 30 0:27 / /sys/fs/cgroup/cpu,cpuacct rw shared:2 - cgroup cgroup rw,cpu,cpuacct
32 30 0:28 /docker/abc /sys/fs/cgroup/memory rw - cgroup cgroup rw,memory
33 30 0:29 / /sys/fs/my\\040cgroup/pids rw - cgroup cgroup rw,pids
34 30 0:30 / /sys/fs/cgroup/unified rw - cgroup2 cgroup2 rw
"""


def test_cgroup_mounts_are_found_with_co_mounted_controllers() -> None:
    mounts = detect.parse_mounts(MOUNTINFO)
    assert mounts.v2 == "/sys/fs/cgroup/unified"
    assert mounts.v1 == {
        "cpu": "/sys/fs/cgroup/cpu,cpuacct",
        "cpuacct": "/sys/fs/cgroup/cpu,cpuacct",
        "memory": "/sys/fs/cgroup/memory",
        "pids": "/sys/fs/my cgroup/pids",
    }


def test_the_tree_stays_below_its_root() -> None:
    assert detect.tree_name(None, "dev", "a1") == "skerry-dev-a1"
    assert detect.tree_name("/my.slice/", "dev", "a1") == "my.slice/skerry-dev-a1"


@pytest.mark.parametrize("machine", ["x86_64", "aarch64"])
def test_the_init_image_is_a_whole_elf_executable(machine: str) -> None:
    image = process.build_init_elf(machine)
    assert image is not None
    assert image[:4] == b"\x7fELF"
    entry, program_headers = struct.unpack_from("<QQ", image, 24)
    file_size, memory_size = struct.unpack_from("<QQ", image, program_headers + 32)
    assert file_size == memory_size == len(image)
    assert entry == 0x40_0000 + 64 + 56
    assert process.build_init_elf("vax") is None


@pytest.mark.filterwarnings(
    "ignore:.*use of fork:DeprecationWarning"
)  # pytest-xdist has a thread; the child only execs
def test_the_init_image_waits_until_it_is_killed() -> None:
    image = process.create_init_memfd()
    pid = os.fork()
    if pid == 0:
        process.exec_init(image)
    os.close(image)
    pidfd = linux_fds.pidfd_open(pid)
    try:
        while True:
            stat = syscalls.process_stat(pid)
            assert stat is not None
            assert not stat.zombie, "it ended"
            # Only root may read the `exe` link of init, which is not dumpable.
            executed = Path(f"/proc/{pid}/cmdline").read_bytes() != Path("/proc/self/cmdline").read_bytes()
            if executed and stat.state == "S":
                break
    finally:
        linux_fds.pidfd_send_signal(pidfd, signal.SIGKILL)
        os.close(pidfd)
        assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == -signal.SIGKILL


@pytest.mark.parametrize(
    ("said", "means"),
    [(b".", ""), (b"", None), (b'.{"why":"executing: no"}', "executing: no"), (b'{"why":"joining"}', "joining")],
)
def test_exec_report_is_parsed(said: bytes, means: str | None) -> None:
    assert process.parse_exec_report(said) == means


def test_a_truncated_report_is_still_a_failure() -> None:
    assert process.parse_exec_report(b'.{"why":"exec') == "it failed before exec"


def test_oldest_output_is_punched_out_and_offsets_stay_valid(tmp_path: Path) -> None:
    outputs = Outputs(str(tmp_path), 64 << 10)
    first, second = outputs.open("x@1")
    path = str(tmp_path / "x@1" / "stdout")
    os.write(first, b"old\n" + b"x" * (128 << 10))
    outputs.check()
    os.write(first, b"new\n")
    size = os.stat(path).st_size
    assert size == 4 + (128 << 10) + 4
    assert os.stat(path).st_blocks * 512 <= 64 << 10
    data = Path(path).read_bytes().lstrip(b"\0")
    assert data.endswith(b"new\n")
    assert 32 << 10 <= len(data) <= 64 << 10
    outputs.discard("x@1")
    assert not os.path.exists(path)
    os.close(first)
    os.close(second)


CARD = AttemptMeta("default/web.0", 5, 1, "default/web", 1000, "keep", "00ff")
BOOT = "boot-1"


@pytest.fixture
def groups(tmp_path: Path) -> NoCgroups:
    backend = NoCgroups(str(tmp_path / "groups"))
    backend.prepare()
    return backend


@pytest.fixture
def sleeper() -> Iterator[subprocess.Popen[bytes]]:
    with subprocess.Popen(["sleep", "100"], start_new_session=True) as process:
        yield process
        process.kill()


def put(backend: NoCgroups, processes: dict[str, int], boot: str = BOOT) -> None:
    backend.create(protocol.directory_name(*CARD.key), Limits(0, 0, 0), adoption.encode_identity(CARD, boot, processes))


def intent(boot: str = BOOT) -> list[journal.Record]:
    return [{"k": "boot", "b": boot}, {"k": "intent", **meta_to_record(CARD)}]


def ticks(pid: int) -> int:
    stat = syscalls.process_stat(pid)
    assert stat is not None
    return stat.start_ticks


def close(recall: adoption.Recovery) -> None:
    for found in recall.processes.values():
        for fd in (found.pidfd, found.init_pidfd):
            if fd >= 0:
                os.close(fd)


def test_process_of_a_0_3_0_sandboxer_is_adopted(groups: NoCgroups, sleeper: subprocess.Popen[bytes]) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(adoption, "IDENTITY_VERSION", 11)
        put(groups, {"pid": sleeper.pid, "ticks": ticks(sleeper.pid), "t": 9})
    recall = adoption.rebuild(groups, intent(), BOOT)
    assert [survivor.pid for survivor in recall.state.attempts] == [sleeper.pid]
    close(recall)


def test_process_matching_its_record_is_adopted(groups: NoCgroups, sleeper: subprocess.Popen[bytes]) -> None:
    put(groups, {"pid": sleeper.pid, "ticks": ticks(sleeper.pid), "t": 9})
    recall = adoption.rebuild(groups, intent(), BOOT)
    [survivor] = recall.state.attempts
    assert (survivor.status, survivor.pid, survivor.meta) == (None, sleeper.pid, CARD)
    assert recall.processes[CARD.key].pidfd >= 0
    close(recall)


def test_process_with_another_start_time_is_not_adopted(groups: NoCgroups, sleeper: subprocess.Popen[bytes]) -> None:
    put(groups, {"pid": sleeper.pid, "ticks": ticks(sleeper.pid) - 1, "t": 9})
    recall = adoption.rebuild(groups, intent(), BOOT)
    [survivor] = recall.state.attempts
    assert survivor.status is not None
    assert not survivor.status.known
    assert recall.processes[CARD.key].pidfd == -1
    assert sleeper.poll() is None


@pytest.mark.parametrize(
    ("records", "reason", "detail"),
    [
        (intent(), "", adoption.NOT_STARTED),
        ([*intent(), {"k": "started", "a": "default/web.0", "e": 5, "p": 9}], "", adoption.EXIT_UNOBSERVED),
        (intent("another-boot"), "", adoption.REBOOTED),
    ],
)
def test_recovery_of_attempts_without_a_cgroup(
    groups: NoCgroups, records: list[journal.Record], reason: str, detail: str
) -> None:
    recall = adoption.rebuild(groups, records, BOOT)
    [survivor] = recall.state.attempts
    assert survivor.status is not None
    assert (survivor.reason, survivor.status.detail, survivor.status.known) == (reason, detail, False)
    assert recall.state.floors == {"default/web.0": 5}


def test_started_attempt_is_never_recovered_as_unstarted_across_restarts(groups: NoCgroups) -> None:
    records = [*intent(), {"k": "started", "a": "default/web.0", "e": 5, "p": 9}]
    for _ in range(3):
        recall = adoption.rebuild(groups, records, BOOT)
        [survivor] = recall.state.attempts
        assert survivor.status is not None
        assert (survivor.reason, survivor.status.detail) == ("", adoption.EXIT_UNOBSERVED)
        records = recall.records


def test_cgroup_from_another_boot_or_without_identity_is_an_orphan(groups: NoCgroups) -> None:
    put(groups, {"pid": 1, "ticks": 1}, boot="another-boot")
    groups.create("x@1", Limits(0, 0, 0), b"{}")
    recall = adoption.rebuild(groups, [], BOOT)
    assert recall.state.attempts == ()
    assert recall.orphan_cgroups == ("default_web.0@5", "x@1")


def test_recorded_exits_and_fences_survive_compaction_and_forgotten_ones_do_not(groups: NoCgroups) -> None:
    ended = {"code": 3, "signal": None, "reason": "exited", "status_known": True, "detail": ""}
    exited = {"k": "exited", **meta_to_record(CARD), "p": 9, "t": 1, "o": 0, "x": ended}
    gone = {**meta_to_record(CARD), "a": "default/old.0", "e": 8}
    records = [*intent(), exited, {"k": "intent", **gone}, {"k": "exited", **gone, "p": 1, "t": 1, "o": 0, "x": ended}]
    records += [{"k": "forget", "a": "default/old.0", "e": 8}, {"k": "fence", "a": "default/f.0", "e": 3}, {"k": "?"}]
    records.append({"k": "fence", "a": "default/f.0", "e": 1 << 52})
    floors = {"default/web.0": 5, "default/old.0": 8, "default/f.0": 3, f"default/f.0@{1 << 52}": 1 << 52}
    for _ in range(2):  # the compacted journal must give the same state
        recall = adoption.rebuild(groups, records, BOOT)
        [survivor] = recall.state.attempts
        assert survivor.recorded
        assert survivor.status is not None
        assert (survivor.status.code, survivor.reason) == (3, "exited")
        assert recall.state.floors == floors
        records = json.loads(json.dumps(recall.records))

"""A ``systemctl`` for machines without systemd: ``systemctl.py VERB [--now] [UNIT]``.

It honours ExecStart, ExecStop, User, Environment, EnvironmentFile, StateDirectory and Requires of the units in
``/etc/systemd/system``. It has no cgroups, so it signals only the main process, and it ignores ExecStartPost and
the agent's cgroup root.
"""

import os
import select
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path

UNITS = Path("/etc/systemd/system")


def read(unit: str) -> dict[str, str]:
    lines = (UNITS / f"{unit}.service").read_text().splitlines()
    return dict(line.split("=", 1) for line in lines if "=" in line and not line.startswith("#"))


def launch(unit: str, key: str) -> subprocess.Popen[bytes]:
    settings = read(unit)
    variables = [*settings.get("Environment", "").split(), *Path(settings["EnvironmentFile"]).read_text().split()]
    environment = dict(variable.split("=", 1) for variable in variables) | {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin"}
    environment.pop("SKERRY_AGENT_SANDBOX_ROOT", None)
    command, user = shlex.split(settings[key]), settings.get("User", "root")
    if "StateDirectory" in settings:
        (directory := Path("/var/lib", settings["StateDirectory"])).mkdir(parents=True, exist_ok=True)
        shutil.chown(directory, user)
    if user != "root":
        parents = (*Path(__file__).parents, *Path(sys.executable).resolve().parents)
        hidden = any(not parent.stat().st_mode & 0o001 for parent in parents)  # such as a checkout in /root
        read_all = ["--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"] if hidden else []
        command = ["setpriv", f"--reuid={user}", f"--regid={user}", "--clear-groups", *read_all, *command]
    with open(os.environ["JOURNAL"], "ab") as log:
        return subprocess.Popen(
            command, env=environment, cwd="/", stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
        )


def start(unit: str) -> None:
    if required := read(unit).get("Requires"):
        start(required.removesuffix(".service"))
    if not (pid_file := Path(f"/run/{unit}.pid")).exists():
        pid_file.write_text(str(launch(unit, "ExecStart").pid))


def stop(unit: str) -> None:
    for other in UNITS.glob("skerry-*.service"):
        if read(other.stem).get("Requires") == f"{unit}.service":
            stop(other.stem)
    if not (pid_file := Path(f"/run/{unit}.pid")).exists():
        return
    if "ExecStop" in read(unit):
        assert launch(unit, "ExecStop").wait(60) == 0, f"ExecStop of {unit} failed"
    pid = int(pid_file.read_text())
    pid_file.unlink()
    try:
        process = os.pidfd_open(pid)
        os.kill(pid, signal.SIGTERM)
    except ProcessLookupError:  # it has exited by itself
        return
    assert select.select([process], [], [], 60)[0], f"{unit} did not stop"


if __name__ == "__main__":
    verb, name = sys.argv[1], sys.argv[-1]
    assert verb in ("enable", "disable", "stop", "restart", "daemon-reload"), verb
    if verb in ("stop", "restart") or (verb == "disable" and "--now" in sys.argv):
        stop(name)
    if verb == "restart" or (verb == "enable" and "--now" in sys.argv):
        start(name)

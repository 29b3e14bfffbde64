"""Find the pinned builds of Nomad, Kubernetes and etcd, and install missing ones from conda-forge."""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Final

from skerry.errors import UsageError

VERSIONS: Final = {"nomad": "1.11.3", "kubernetes-server": "1.34.3", "etcd": "3.4.16"}
"""By conda-forge package."""
PACKAGES: Final = {
    "nomad": "nomad",
    "kube-apiserver": "kubernetes-server",
    "kube-controller-manager": "kubernetes-server",
    "kube-scheduler": "kubernetes-server",
    "etcd": "etcd",
}
"""By program."""
INSTALL_TIMEOUT_S: Final = 900


def path(program: str) -> Path:
    """Return where a program of `PACKAGES` is installed. PATH is ignored, since it may have any version."""
    package, cache = PACKAGES[program], Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    return cache / "skerry" / "peers" / f"{package}-{VERSIONS[package]}" / "bin" / program


def install(program: str, say: Callable[[str], None]) -> None:
    """Install a program unless it is there. Raises UsageError if micromamba is missing or fails."""
    if path(program).exists():
        return
    package = f"{PACKAGES[program]}={VERSIONS[PACKAGES[program]]}"
    arguments = ["create", "--yes", "--quiet", "--prefix", str(path(program).parents[1])]
    arguments += ["--override-channels", "--channel", "conda-forge", package]
    if (micromamba := shutil.which("micromamba")) is None:
        raise UsageError(
            f"{path(program)} is missing, and so is micromamba",
            hint=f"install micromamba, or run `conda {' '.join(arguments)}`",
        )
    say(f"installing {package} from conda-forge into {path(program).parents[1]}")
    hint = "check that conda-forge is reachable and has this version for your platform"
    try:
        done = subprocess.run(  # noqa: S603  fixed arguments
            [micromamba, *arguments], capture_output=True, text=True, timeout=INSTALL_TIMEOUT_S, check=False
        )
    except subprocess.TimeoutExpired:
        raise UsageError(f"installing {package} took more than {INSTALL_TIMEOUT_S} s", hint=hint) from None
    if done.returncode or not path(program).exists():
        raise UsageError(f"micromamba could not install {package}: {done.stderr.strip()[-1000:]}", hint=hint)

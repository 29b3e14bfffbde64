"""Container images for tests, and a registry that serves them. Nothing is downloaded.

The images are assembled from the files of installed Debian packages (see ``tools/system-packages``)::

    with Registry(tmp_path) as registry:
        redis = registry.push(stock("redis"), "redis:7")  # "127.0.0.1:PORT/redis:7"
        hello = registry.push(busybox(tmp_path / "hello", Cmd=["echo", "hello"]), "hello:1")

``python -m tests.support.images`` serves the images in `STOCK_TAGS` until it is interrupted.
"""

from __future__ import annotations

import argparse
import fcntl
import functools
import gzip
import hashlib
import io
import json
import os
import platform
import re
import shutil
import signal
import subprocess
import sys
import tarfile
import tempfile
import time
import zipfile
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import Any, Self

CACHE = Path(__file__).resolve().parents[2] / "out" / "images"
TAG = "latest"
"""The tag of the image in every layout."""
USER, PASSWORD = "tester", "open-sesame"
_PASSWORD_HASH = "$2b$04$xtRhVnAntF0nt6ub3EzOCeiRSjftfw60l9Y/krTKeBJNQc63IU69e"
ARCHITECTURE = {"x86_64": "amd64", "aarch64": "arm64"}.get(platform.machine(), platform.machine())
PATH = "PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
MEDIA_TYPE = "application/vnd.oci.image."
PYTHON = "/usr/bin/python3"
START_TIMEOUT_S = 30.0
_ACCOUNTS = {"root": 0, "www-data": 33, "nginx": 101, "redis": 998, "postgres": 999, "nobody": 65534}


@dataclass(frozen=True)
class Entry:
    """A file, directory or link in a layer. `data` is a file's contents or a link's target."""

    data: str = ""
    mode: int = 0o644
    owner: int = 0
    type: bytes = tarfile.REGTYPE


Files = Mapping[str, Entry | Path | str]
"""A layer's contents by path. A `Path` copies a file of this machine, and a string is a file's text."""


def directory(mode: int = 0o755, owner: int = 0) -> Entry:
    """Return a directory entry."""
    return Entry("", mode, owner, tarfile.DIRTYPE)


def symlink(target: str) -> Entry:
    """Return a symbolic link entry."""
    return Entry(target, 0o777, type=tarfile.SYMTYPE)


def script(text: str) -> Entry:
    """Return an executable shell script."""
    return Entry(f"#!/bin/sh\nset -e\n{text}", 0o755)


def layer(files: Files) -> tuple[bytes, str]:
    """Return a compressed layer and its diff ID. Absolute paths get their parent directories. Paths are not checked."""
    parents = {
        str(parent): directory()
        for name in files
        for parent in PurePosixPath(name).parents
        if parent.name and name[0] == "/"
    }
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as tar:
        for name, entry in sorted({**parents, **files}.items()):
            info = tarfile.TarInfo(name.lstrip("/"))
            if isinstance(entry, Path):
                data, info.mode, info.mtime = entry.read_bytes(), entry.stat().st_mode, int(entry.stat().st_mtime)
            else:
                item = Entry(entry) if isinstance(entry, str) else entry
                info.mode, info.uid, info.gid, info.type = item.mode, item.owner, item.owner, item.type
                data, info.linkname = (item.data.encode(), "") if info.isreg() else (b"", item.data)
            info.size = len(data)
            tar.addfile(info, io.BytesIO(data))
    return gzip.compress(buffer.getvalue(), 1, mtime=0), "sha256:" + hashlib.sha256(buffer.getvalue()).hexdigest()


def add_blob(layout: Path, kind: str, data: bytes) -> dict[str, Any]:
    """Store a blob in an OCI layout and return its descriptor."""
    digest = hashlib.sha256(data).hexdigest()
    (layout / "blobs/sha256").mkdir(parents=True, exist_ok=True)
    (layout / "blobs/sha256" / digest).write_bytes(data)
    return {"mediaType": MEDIA_TYPE + kind, "digest": f"sha256:{digest}", "size": len(data)}


def add_manifest(layout: Path, layers: Sequence[tuple[bytes, str]], architecture: str, **config: Any) -> dict[str, Any]:
    """Store an image in an OCI layout and return its descriptor. `config` has OCI's names, such as `Cmd`."""
    system = "wasip1" if architecture == "wasm" else "linux"
    image = {
        "architecture": architecture,
        "os": system,
        "config": {**config, "Env": [PATH, *config.get("Env", ())]},
        "rootfs": {"type": "layers", "diff_ids": [diff_id for _, diff_id in layers]},
    }
    manifest = {
        "schemaVersion": 2,
        "mediaType": MEDIA_TYPE + "manifest.v1+json",
        "config": add_blob(layout, "config.v1+json", json.dumps(image).encode()),
        "layers": [add_blob(layout, "layer.v1.tar+gzip", data) for data, _ in layers],
    }
    descriptor = add_blob(layout, "manifest.v1+json", json.dumps(manifest).encode())
    return {**descriptor, "platform": {"architecture": architecture, "os": system}}


def set_tag(layout: Path, descriptor: Mapping[str, Any]) -> Path:
    """Make `descriptor` the layout's only image, and return the layout."""
    tagged = {**descriptor, "annotations": {"org.opencontainers.image.ref.name": TAG}}
    (layout / "oci-layout").write_text('{"imageLayoutVersion": "1.0.0"}')
    (layout / "index.json").write_text(json.dumps({"schemaVersion": 2, "manifests": [tagged]}))
    return layout


def busybox(layout: Path, *layers: Files, **config: Any) -> Path:
    """Write a 1 MB image with BusyBox and further `layers`. Use it as ``oci:LAYOUT:latest``, or push it.

    `config` has OCI's names: `Entrypoint`, `Cmd`, `Env`, `User`, `WorkingDir` and `StopSignal`.
    """
    config = config if "Entrypoint" in config else {"Cmd": ["sh"], **config}
    return set_tag(layout, add_manifest(layout, [_base(), *map(layer, layers)], ARCHITECTURE, **config))


def docker_archive(layout: Path, name: str) -> Path:
    """Convert a layout to what ``docker save NAME`` writes, and return that file."""
    archive = layout.with_suffix(".tar")
    command = ["skopeo", "--insecure-policy", "copy", "--quiet", f"oci:{layout}", f"docker-archive:{archive}:{name}"]
    subprocess.run(command, check=True, timeout=120)
    return archive


@functools.cache
def _base() -> tuple[bytes, str]:
    program = Path(shutil.which("busybox") or "busybox")
    applets = _output(str(program), "--list").split()
    passwd = "".join(f"{n}:x:{uid}:{uid}::{'/home/' if uid else '/'}{n}:/bin/sh\n" for n, uid in _ACCOUNTS.items())
    files: Files = {
        **{f"/bin/{name}": symlink("busybox") for name in applets},
        **{name: directory() for name in ("/dev", "/proc", "/sys", "/run", "/root", "/var/log")},
        "/bin/busybox": program,
        "/usr/bin/env": symlink("/bin/busybox"),
        "/tmp": directory(0o1777),
        "/var/tmp": directory(0o1777),
        "/var/run": symlink("/run"),
        "/etc/passwd": passwd,
        "/etc/group": "".join(f"{name}:x:{gid}:\n" for name, gid in _ACCOUNTS.items()),
    }
    return layer(files)


def _output(*command: str) -> str:
    return subprocess.run(command, capture_output=True, text=True, check=False, timeout=60).stdout


def installed(*paths: str | Path) -> dict[str, Path]:
    """Return the files at and below `paths`, and the shared libraries that they need."""
    files = [file for path in map(Path, paths) for file in (path.rglob("*") if path.is_dir() else [path])]
    unwanted = re.compile(r"/(test|config-3[^/]*|bitcode|man|ensurepip|lib2to3|right|posix)/|llvmjit|\.a$")
    files = [file for file in files if not file.is_dir() and not unwanted.search(str(file))]
    programs = [str(file) for file in files if file.suffix == ".so" or file.stat().st_mode & 0o100]
    libraries = re.findall(r"(/\S+) \(0x", _output("ldd", *programs))
    return {os.path.normpath(file): Path(file) for file in (*files, *libraries)}


def _drop_to(user: str) -> str:
    return f'exec /usr/bin/setpriv --reuid {user} --regid {user} --clear-groups "$0" "$@"'


_NGINX_CONF = """user nginx;
worker_processes 1;
error_log /var/log/nginx/error.log notice;
pid /var/run/nginx.pid;
events {}
http {
    access_log /var/log/nginx/access.log;
    include /etc/nginx/conf.d/*.conf;
}
"""

_REDIS_ENTRYPOINT = f"""case "$1" in -* | *.conf) set -- redis-server "$@" ;; esac
if [ "$1" = redis-server ]; then
    if [ "$(id -u)" = 0 ]; then
        chown -R redis .
        {_drop_to("redis")}
    fi
    set -- "$@" --protected-mode no
fi
exec "$@"
"""

_POSTGRES_ENTRYPOINT = f"""case "$1" in -*) set -- postgres "$@" ;; esac
[ "$1" = postgres ] || exec "$@"
if [ "$(id -u)" = 0 ]; then
    mkdir -p "$PGDATA" /var/run/postgresql
    chown -R postgres "$PGDATA" /var/run/postgresql
    chmod 700 "$PGDATA"
    {_drop_to("postgres")}
fi
if [ ! -s "$PGDATA/PG_VERSION" ]; then
    [ -z "$POSTGRES_PASSWORD_FILE" ] || POSTGRES_PASSWORD=$(cat "$POSTGRES_PASSWORD_FILE")
    : "${{POSTGRES_PASSWORD:?must be set to initialise the database}}" "${{POSTGRES_USER:=postgres}}"
    echo "$POSTGRES_PASSWORD" >/tmp/password
    initdb --username "$POSTGRES_USER" --pwfile /tmp/password --encoding UTF8 --locale C --no-sync
    rm /tmp/password
    echo "host all all all ${{POSTGRES_HOST_AUTH_METHOD:-scram-sha-256}}" >>"$PGDATA/pg_hba.conf"
    printf "listen_addresses = '*'\\njit = off\\n" >>"$PGDATA/postgresql.conf"
    database=${{POSTGRES_DB:-$POSTGRES_USER}}
    [ "$database" = postgres ] || echo "CREATE DATABASE \\"$database\\"" | postgres --single postgres
fi
exec "$@"
"""


def _nginx(layout: Path) -> None:
    files: Files = {
        **installed("/usr/sbin/nginx"),
        "/docker-entrypoint.sh": script('exec "$@"\n'),
        "/etc/nginx/nginx.conf": _NGINX_CONF,
        "/etc/nginx/conf.d/default.conf": "server { listen 80; root /usr/share/nginx/html; }\n",
        "/usr/share/nginx/html/index.html": "<h1>Hello from nginx</h1>\n",
        "/var/lib/nginx": directory(),
        "/var/log/nginx/access.log": symlink("/dev/stdout"),
        "/var/log/nginx/error.log": symlink("/dev/stderr"),
    }
    busybox(
        layout, files, Entrypoint=["/docker-entrypoint.sh"], Cmd=["nginx", "-g", "daemon off;"], StopSignal="SIGQUIT"
    )


def _redis(layout: Path) -> None:
    files: Files = {
        **installed("/usr/bin/redis-server", "/usr/bin/redis-cli", "/usr/bin/setpriv", "/usr/bin/getent"),
        "/usr/local/bin/docker-entrypoint.sh": script(_REDIS_ENTRYPOINT),
        "/data": directory(owner=_ACCOUNTS["redis"]),
    }
    busybox(layout, files, Entrypoint=["docker-entrypoint.sh"], Cmd=["redis-server"], WorkingDir="/data")


def _postgres(layout: Path) -> None:
    home = max(Path("/usr/lib/postgresql").glob("*/bin/initdb")).parents[1]
    names = ("postgres", "initdb", "pg_ctl", "psql", "pg_isready")
    modules = (home / "lib" / f"{name}.so" for name in ("plpgsql", "dict_snowball"))
    shared = (f"/usr/share/postgresql/{home.name}", "/usr/share/zoneinfo/UTC", "/usr/bin/setpriv")
    files: Files = {
        **installed(*(home / "bin" / name for name in names), *modules, *shared),
        **{f"/usr/local/bin/{name}": symlink(str(home / "bin" / name)) for name in names},
        "/usr/local/bin/docker-entrypoint.sh": script(_POSTGRES_ENTRYPOINT),
        "/var/lib/postgresql/data": directory(0o1777, _ACCOUNTS["postgres"]),
        "/run/postgresql": directory(0o3777, _ACCOUNTS["postgres"]),
    }
    environment = ["PGDATA=/var/lib/postgresql/data"]
    busybox(layout, files, Entrypoint=["docker-entrypoint.sh"], Cmd=["postgres"], Env=environment, StopSignal="SIGINT")


def _etcd(layout: Path, *, shell: bool = False) -> None:
    """The official image has no shell since 3.5.7. The programs come from PATH, so any version can be tried."""
    programs = {f"/usr/local/bin/{name}": Path(shutil.which(name) or name) for name in ("etcd", "etcdctl")}
    libraries = {name: file for name, file in installed(*programs.values()).items() if file not in programs.values()}
    files: Files = {
        **({**installed("/bin/dash"), "/bin/sh": symlink("dash"), "/tmp": directory(0o1777)} if shell else {}),
        **libraries,
        **programs,
    }
    set_tag(layout, add_manifest(layout, [layer(files)], ARCHITECTURE, Cmd=["/usr/local/bin/etcd"]))


_MARIADB_ENTRYPOINT = """if [ ! -d /var/lib/mysql/mysql ]; then
    chown nobody /var/lib/mysql
    mariadb-install-db --force --skip-test-db --skip-name-resolve --auth-root-authentication-method=normal
fi
exec "$@"
"""


def _mariadb(layout: Path) -> None:
    tools = (f"/usr/bin/{name}" for name in ("mariadb", "mariadb-install-db", "my_print_defaults"))
    files: Files = {
        **installed("/usr/sbin/mariadbd", *tools, "/usr/share/mysql"),
        "/usr/local/bin/docker-entrypoint.sh": script(_MARIADB_ENTRYPOINT),
        "/etc/my.cnf": "[client-server]\nsocket=/tmp/mysqld.sock\n[mysqld]\nuser=nobody\ndatadir=/var/lib/mysql\n",
        "/var/lib/mysql": directory(),
    }
    busybox(layout, files, Entrypoint=["docker-entrypoint.sh"], Cmd=["mariadbd"])


def _nats(layout: Path) -> None:
    busybox(layout, installed("/usr/sbin/nats-server"), Cmd=["nats-server"])


def _valkey(layout: Path) -> None:
    """conda-forge's programs find their libraries by relative paths, so they keep their directory."""
    server = Path(shutil.which("valkey-server") or "valkey-server").resolve()
    programs = (server, server.with_name("valkey-cli"))
    links = {f"/usr/local/bin/{program.name}": symlink(str(program)) for program in programs}
    busybox(layout, {**links, **installed(*programs)}, Cmd=["valkey-server"])


def _zookeeper(layout: Path) -> None:
    java = Path("/usr/lib/jvm/default-java").resolve()
    runtime = [java / name for name in ("bin/java", "conf", "lib/jvm.cfg", "lib/modules", "lib/tzdb.dat")]
    runtime += [java / "lib/security/default.policy", java / "lib/server/libjvm.so"]
    libraries = ("java", "jimage", "jli", "net", "nio", "extnet", "zip", "management*")
    runtime += [file for name in libraries for file in java.glob(f"lib/lib{name}.so")]
    jars = ("/usr/share/java/zookeeper.jar", "/usr/share/java/slf4j-simple.jar")
    with zipfile.ZipFile(jars[0]) as jar:
        manifest = re.sub(r"\r?\n ", "", jar.read("META-INF/MANIFEST.MF").decode())  # long lines are folded
    dependencies = filter(os.path.exists, re.findall(r"/\S+\.jar", manifest))
    scripts = Path("/usr/share/zookeeper/bin")
    environment = f"JAVA={java}/bin/java\nCLASSPATH={':'.join(jars)}\nZOO_LOG_DIR=/tmp\n"
    files: Files = {
        **installed("/bin/bash", *runtime, *jars, *dependencies),
        **{f"/usr/local/bin/{name}": scripts / name for name in ("zkServer.sh", "zkCli.sh")},
        "/usr/local/bin/zkEnv.sh": environment,
    }
    busybox(layout, files)


def python_files() -> Files:
    """Return the system's Python as a layer."""
    program = Path(PYTHON).resolve()
    links = {f"/usr/local/bin/{name}": symlink(str(program)) for name in ("python", "python3")}
    return {**installed(program, f"/usr/lib/{program.name}"), **links}


def _python(layout: Path) -> None:
    busybox(layout, python_files(), Cmd=["python3"])


STOCK: dict[str, Callable[[Path], object]] = {
    "busybox": busybox,
    "mariadb": _mariadb,
    "nats": _nats,
    "nginx": _nginx,
    "redis": _redis,
    "postgres": _postgres,
    "python": _python,
    "etcd": _etcd,
    "etcd_with_shell": functools.partial(_etcd, shell=True),
    "valkey": _valkey,
    "zookeeper": _zookeeper,
}
STOCK_TAGS = {"busybox": "1", "nginx": "1", "redis": "7", "postgres": "15", "python": "3"}


def stock(name: str) -> Path:
    """Return the OCI layout of an image in `STOCK`. It is built once, even if several processes ask for it."""
    layout = CACHE / f"{name}-{hashlib.sha256(Path(__file__).read_bytes()).hexdigest()[:8]}"
    CACHE.mkdir(parents=True, exist_ok=True)
    with (CACHE / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (layout / "index.json").exists():
            for old in CACHE.glob(f"{name}-*"):
                shutil.rmtree(old)
            STOCK[name](layout)
    return layout


class Registry:
    """Debian's docker-registry on plain HTTP, as a context manager.

    Args:
        directory: Where to keep its files.
        listen: Its address. Port 0 picks a free port, which `address` then contains.
        private: Require `USER` and `PASSWORD`.
        prefix: A command that enters the network namespace to run in, such as ``("ip", "netns", "exec", NAME)``.
    """

    def __init__(
        self, directory: Path, listen: str = "127.0.0.1:0", *, private: bool = False, prefix: Iterable[str] = ()
    ) -> None:
        self.address = listen
        self.storage = directory / "registry"
        self.log = self.storage / "log"
        self._private = private
        self._prefix = tuple(prefix)

    def __enter__(self) -> Self:
        self.storage.mkdir(parents=True, exist_ok=True)
        config: dict[str, Any] = {
            "version": "0.1",
            "storage": {"filesystem": {"rootdirectory": str(self.storage)}},
            "http": {"addr": self.address},
        }
        if self._private:
            (self.storage / "htpasswd").write_text(f"{USER}:{_PASSWORD_HASH}\n")
            config["auth"] = {"htpasswd": {"realm": "tests", "path": str(self.storage / "htpasswd")}}
        (self.storage / "config.yml").write_text(json.dumps(config))
        with self.log.open("wb") as log:
            command = [*self._prefix, "docker-registry", "serve", str(self.storage / "config.yml")]
            self.process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
        deadline = time.monotonic() + START_TIMEOUT_S
        while not (listening := re.search(r'listening on (\S+:\d+)"', self.log.read_text())):
            if self.process.poll() is not None or time.monotonic() > deadline:
                self.__exit__()
                raise RuntimeError(f"the registry did not start: {self.log.read_text()}")
            time.sleep(0.02)
        self.address = listening[1].replace("[::]", "127.0.0.1")
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.wait()

    def push(self, layout: Path, name: str) -> str:
        """Push a layout's image as `name`, such as ``redis:7``, and return the reference to pull it by."""
        options = ["--all", "--preserve-digests", "--quiet", "--dest-tls-verify=false"]
        options += ["--dest-creds", f"{USER}:{PASSWORD}"] if self._private else []
        command = ["skopeo", "--insecure-policy", "copy", *options, f"oci:{layout}:{TAG}"]
        subprocess.run([*self._prefix, *command, f"docker://{self.address}/{name}"], check=True, timeout=120)
        return f"{self.address}/{name}"

    def docker_config(self, password: str = PASSWORD) -> str:
        """Return credentials for this registry, as the contents of a ``.dockerconfigjson``."""
        return json.dumps({"auths": {self.address: {"username": USER, "password": password}}})


def main() -> None:
    """Serve the stock images under their Docker Hub names, so that the registry can act as a mirror."""
    parser = argparse.ArgumentParser(description="Build test images and serve them until interrupted.")
    parser.add_argument("--listen", default="127.0.0.1:5000", metavar="HOST:PORT")
    listen = parser.parse_args().listen
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    with suppress(KeyboardInterrupt), tempfile.TemporaryDirectory() as path, Registry(Path(path), listen) as registry:
        for name, tag in STOCK_TAGS.items():
            registry.push(stock(name), f"library/{name}:{TAG}")
            print(registry.push(stock(name), f"library/{name}:{tag}"), flush=True)
        print(f"To use them as redis:7 and so on: --set images.mirrors=docker.io={registry.address}", flush=True)
        registry.process.wait()


if __name__ == "__main__":
    main()

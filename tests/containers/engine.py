"""A container engine of a test's own: Podman and Docker Compose, with a `docker` command for the manual's lines.

The engine has its own storage, and its own network, mount and process namespaces. It has no route to any other host.
"""

import fcntl
import json
import os
import shlex
import shutil
import subprocess
import sys
import tempfile
import tomllib
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import psutil

from tests.containers.images import ROOT, TARGETS, built_image, has_current_source
from tests.support.commits import packages
from tests.support.peers import require_peer
from tests.support.waiting import wait_until

ADDRESS = "10.213.0.1"
"""The address of the engine's host, at which containers and commands reach the published ports."""
NAMES = ("gw.example.com", "gw2.example.com")
"""They resolve to `ADDRESS` in containers and in `Engine.run`."""
DEADLINE_S = 180

_PACKAGES = "/opt/tidegate/lib/python3.*/site-packages"
CGROUPS = Path("/sys/fs/cgroup")

# Podman's default limits are above those of many machines, and crun refuses a mix of cgroups v1 and v2.
_CONTAINERS_CONF = """
[containers]
default_ulimits = ["nofile=16384:16384", "nproc=16384:16384"]
log_driver = "k8s-file"
http_proxy = false
[network]
network_backend = "netavark"
network_config_dir = "/run/networks"
[engine]
runtime = "runc"
cgroup_manager = "cgroupfs"
events_logger = "file"
volume_path = "{folder}/volumes"
"""
_STORAGE_CONF = """
[storage]
driver = "overlay"
graphroot = "{folder}/store"
runroot = "/run/containers/storage"
[storage.options]
additionalimagestores = {stores}
"""
_START = f"""
mount --bind hosts /etc/hosts
mount --bind resolv.conf /etc/resolv.conf
# Unmounting a container syncs the whole file system of its top layer, which can take a minute on a busy disk.
mkdir store
for folder in /run /dev/shm /var/lib store; do mount -t tmpfs -o mode=755 tmpfs $folder; done
ip link set lo up
ip address add {ADDRESS}/32 dev lo
exec catatonit -- "$@"
"""
_DOCKER = """#!/bin/sh
[ "$1" = compose ] || exec {client} "$@"
shift
exec {compose} "$@"
"""


class Engine:
    """Has the images tidegate-edge, tidegate-sink, tidegate-server and tidegate-postgres."""

    READ_ONLY = ("--read-only", "--read-only-tmpfs=false")
    """The options of `docker run` with which a container can write only to its mounts."""

    def __init__(self, images, **others):
        """`images` is a folder that `build_once` has filled. `others` has such folders by Debian release."""
        self._images = {"bookworm": images, **others}

    def __enter__(self):
        for program in ("podman", "runc", "catatonit", "iptables", "ip"):
            require_peer(program)
        with ExitStack() as stack:
            self._folder = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="tidegate-engine-")))
            self._configure()
            namespaces = ["unshare", "--net", "--mount-proc", "--pid", "--kill-child"]
            command = [*namespaces, "sh", "-ec", _START, "-", *self._prepare_daemon(stack)]
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
            daemon = subprocess.Popen(command, cwd=self._folder, env=self.environment, start_new_session=True, **pipes)
            stack.enter_context(daemon)
            assert daemon.stdout.readline() == b"ready\n", "the engine did not start"
            self._pid = psutil.Process(daemon.pid).children()[0].pid
            self.make_images("bookworm")
            self._stack = stack.pop_all()
        return self

    def __exit__(self, *_):
        self._stack.close()

    def command(self, *words, cwd=None):
        """Return a command line that runs on the engine's host. Start it with `self.environment`."""
        entering = ["nsenter", f"--target={self._pid}", "--net", "--mount", "--pid"]
        return [*entering, "env", f"--chdir={Path(cwd or '.').absolute()}", *map(str, words)]

    def run(self, *words, cwd=None, env=None, check=True, timeout_s=2 * DEADLINE_S, **options):
        """Run a program on the engine's host, and return the completed process. `env` adds variables."""
        options |= {"env": self.environment | (env or {}), "timeout": timeout_s}
        done = subprocess.run(self.command(*words, cwd=cwd), capture_output=True, text=True, check=False, **options)
        assert not (check and done.returncode), f"{words}\n{done.stdout[-4000:]}\n{done.stderr[-4000:]}"
        return done

    def shell(self, script, **options):
        """Like `run`, for lines of the manual."""
        return self.run("bash", "-eo", "pipefail", "-c", script, **options)

    def docker(self, *words, **options):
        """Return the output of a `docker` command."""
        return self.run("docker", *words, **options).stdout.strip()

    def inspect(self, container):
        return json.loads(self.docker("container", "inspect", container))[0]

    def logs(self, container):
        done = self.run("docker", "logs", container)
        return done.stdout + done.stderr

    def is_healthy(self, container):
        """Run a container's health check now."""
        return self.run("podman", "healthcheck", "run", container, check=False).returncode == 0

    def wait_until_healthy(self, container):
        def is_healthy():
            assert self.inspect(container)["State"]["Running"], self.logs(container)
            return self.is_healthy(container)

        wait_until(is_healthy, DEADLINE_S, f"{container} is healthy")

    @contextmanager
    def inside(self):
        """Move this thread to the network of the engine's host. Use `ADDRESS` there, because `NAMES` don't resolve."""
        with Path("/proc/thread-self/ns/net").open() as home, Path(f"/proc/{self._pid}/ns/net").open() as target:
            os.setns(target, os.CLONE_NEWNET)
            try:
                yield
            finally:
                os.setns(home, os.CLONE_NEWNET)

    def make_images(self, debian, targets=TARGETS):
        """Give a release's images the names that `make images` gives. Kept ones also get the changed modules."""
        project = tomllib.loads((ROOT / "pyproject.toml").read_text())
        folders = [str(ROOT / one) for one in project["tool"]["hatch"]["build"]["targets"]["wheel"]["packages"]]
        program = shlex.join([sys.executable, str(Path(__file__).with_name("update_source.py"))])
        for target in targets:
            is_current = target == "postgres" or has_current_source(self._images[debian])
            script = "true" if is_current else f"{program} .{_PACKAGES} {shlex.join(folders)}"
            self.change_image(built_image(target, debian), f"tidegate-{target}", script)

    def use_source(self, tree):
        """Give the image tidegate-server the modules of another checkout, until the next `make_images`."""
        words = [sys.executable, Path(__file__).with_name("update_source.py")]
        script = f"{shlex.join(map(str, words))} .{_PACKAGES} {shlex.join(map(str, packages(tree)))}"
        self.change_image("tidegate-server", "tidegate-server", script)

    def newer_image(self, image, version, tag=None):
        """Make an image that differs only in Tidegate's version number. Without `tag`, it replaces `image`."""
        self.change_image(
            image,
            tag or image,
            f"sed -i 's/^Version: .*/Version: {version}/' .{_PACKAGES}/tidegate-*.dist-info/METADATA",
        )

    def change_image(self, image, tag, script):
        """Make an image by running a script of this machine's programs in the top folder of another image."""
        self.shell(f"""
            container=$(buildah from --pull-never {image})
            top=$(buildah mount "$container")
            (cd "$top"; {script})
            buildah commit --quiet --rm "$container" {tag}
        """)

    def _prepare_daemon(self, stack):
        """Return a command that prints `ready` when the engine answers, and stops it when its input closes."""
        stack.enter_context(_cgroups_removed())
        self._provide_command("podman")
        self.environment["DOCKER_HOST"] = "unix:///run/podman.sock"
        return [sys.executable, Path(__file__).with_name("daemon.py")]

    def _provide_command(self, client):
        compose = shutil.which("docker-compose", path=ROOT / "build/compose/bin") or require_peer("docker-compose")
        (command := self._folder / "bin/docker").parent.mkdir()
        command.write_text(_DOCKER.format(client=client, compose=shlex.quote(compose)))
        command.chmod(0o755)

    def _configure(self):
        folder = self._folder
        (folder / "containers.conf").write_text(_CONTAINERS_CONF.format(folder=folder))
        stores = json.dumps([f"{one}/store" for one in self._images.values()])
        (folder / "storage.conf").write_text(_STORAGE_CONF.format(folder=folder, stores=stores))
        (folder / "hosts").write_text(f"127.0.0.1 localhost\n{ADDRESS} {' '.join(NAMES)}\n")
        (folder / "resolv.conf").write_text(f"nameserver {ADDRESS}\n")
        (folder / "config.json").write_text("{}")
        foreign = ("DOCKER_", "COMPOSE_", "CONTAINER_")
        self.environment = {name: text for name, text in os.environ.items() if not name.startswith(foreign)} | {
            "PATH": f"{folder}/bin:{Path(sys.executable).parent}:{os.environ['PATH']}:/usr/sbin",
            "CONTAINERS_CONF": f"{folder}/containers.conf",
            "CONTAINERS_STORAGE_CONF": f"{folder}/storage.conf",
            "DOCKER_CONFIG": str(folder),
            "DISABLE_HC_SYSTEMD": "true",
            "BUILDAH_FORMAT": "docker",
        }


@contextmanager
def _cgroups_removed():
    """The last engine that stops removes the empty control groups that Podman leaves."""
    with Path(require_peer("podman")).open("rb") as lock:
        fcntl.flock(lock, fcntl.LOCK_SH)
        try:
            yield
        finally:
            with suppress(OSError):
                fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
                for parent in (*CGROUPS.glob("libpod_parent"), *CGROUPS.glob("*/libpod_parent")):
                    for group in (*parent.glob("conmon"), parent):
                        group.rmdir()

"""Docker's own engine in the place of Podman. buildah still makes the images, and the engine loads them."""

import json
import secrets
import shlex
import shutil
from contextlib import contextmanager
from pathlib import Path

from tests.containers.engine import ADDRESS, CGROUPS, Engine
from tests.containers.images import ROOT
from tests.support.peers import require_peer

_SOCKET = "unix:///run/engine.sock"

# The first plugin would create /opt/containerd, and the second is for Kubernetes.
_CONTAINERD = """
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.grpc.v1.cri"]
"""
# Unlike Podman, Docker does not copy the host's /etc/hosts into a container, so dnsmasq serves those names.
_DAEMON = f"""
mkdir -p docker/overlay2
mount -t tmpfs tmpfs docker/overlay2
dnsmasq --conf-file=/dev/null --no-resolv --local=/#/ --bind-interfaces --listen-address={ADDRESS} --pid-file=
containerd --config=containerd.toml --log-level=error >&2 &
DOCKER_TMPDIR=/run dockerd --config-file="$PWD/daemon.json" >&2 &
until docker version >/dev/null 2>&1; do kill -0 $!; sleep 0.2; done
echo ready
cat
docker ps --all --quiet | xargs --no-run-if-empty docker rm --force >/dev/null
kill $!
wait $!
"""


class DockerEngine(Engine):
    """Runs the programs that `.ci/setup release` has unpacked into build/docker/, or else those on the PATH."""

    READ_ONLY = ("--read-only",)

    def is_healthy(self, container):
        check = self.inspect(container)["Config"]["Healthcheck"]
        _, *command = check["Test"]
        limit = ("timeout", check["Timeout"] / 1e9)
        return self.run(*limit, "docker", "exec", container, *command, check=False).returncode == 0

    def change_image(self, image, tag, script):
        super().change_image(image, tag, script)
        self.shell(f"buildah push --quiet {tag} docker-archive:/dev/stdout:{tag} | docker load --quiet")

    def _prepare_daemon(self, stack):
        dockerd = shutil.which("dockerd", path=ROOT / "build/docker/usr/sbin") or require_peer("dockerd")
        programs, folder = Path(dockerd).parents[1], self._folder
        settings = {
            "hosts": [_SOCKET],
            "containerd": "/run/containerd/containerd.sock",
            "data-root": f"{folder}/docker",
            "deprecated-key-path": f"{folder}/key.json",
            "storage-driver": "overlay2",
            "cgroup-parent": stack.enter_context(_own_cgroup()),
            "exec-opts": ["native.cgroupdriver=cgroupfs"],
            "default-ulimits": {"nofile": {"Name": "nofile", "Soft": 16384, "Hard": 16384}},
            "log-level": "error",
        }
        (folder / "daemon.json").write_text(json.dumps(settings))
        (folder / "containerd.toml").write_text(_CONTAINERD)
        self._provide_command(shlex.quote(f"{programs}/bin/docker"))
        self.environment["PATH"] += f":{programs}/sbin:{programs}/bin"
        self.environment["DOCKER_HOST"] = _SOCKET
        return ["sh", "-ec", _DAEMON]


@contextmanager
def _own_cgroup():
    name = f"tidegate-test-{secrets.token_hex(4)}"
    try:
        yield f"/{name}"
    finally:
        for parent in {one.resolve() for one in (*CGROUPS.glob(name), *CGROUPS.glob(f"*/{name}"))}:
            for group in (*filter(Path.is_dir, parent.iterdir()), parent):
                group.rmdir()

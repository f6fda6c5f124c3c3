"""The Dockerfile, built by buildah, and compose.yaml, run in namespaces; no registry or daemon is needed.

The base image is made of Debian's packages, and its pip takes the wheels that this machine's pip has fetched. A service
runs as process 1 in its image, read-only, as the image's user, with an address of its own. The broker is the mosquitto
of this machine.
"""

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import tomllib
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path

import psutil
import pyarrow.parquet
import pytest
import yaml
from paho.mqtt import publish

from tests.support.netns import Network
from tests.support.peers import require_peer
from tests.support.processes import Process, wait_until

ROOT = Path(__file__).parents[2]
COMPOSE = yaml.safe_load((ROOT / "compose.yaml").read_text())
SERVICES = {name: service for name, service in COMPOSE["services"].items() if "" in service["profiles"]}
SERVICES["sink-parquet"] = COMPOSE["services"]["sink-parquet"]
SERVICES["sink-parquet"]["command"].append("--batch-wait-s=1")
EXTRAS = ("edge", "core", "bridge", "sink-postgres", "sink-parquet", "sink-mqtt", "alarms")
PLACES = {name: place for place, name in enumerate(SERVICES, 1)}
DEADLINE_S = 120

pytestmark = [pytest.mark.slow, pytest.mark.peer("buildah"), pytest.mark.timeout(1200)]


def run(*command, **options):
    done = subprocess.run(list(map(str, command)), capture_output=True, text=True, check=False, **options)
    assert done.returncode == 0, f"{command}\n{done.stdout[-3000:]}\n{done.stderr[-3000:]}"
    return done.stdout.strip()


def requirements(*extras):
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    found = set(project["dependencies"])
    for extra in extras:
        for one in project["optional-dependencies"][extra]:
            found |= requirements(*one[len("tidegate[") : -1].split(",")) if one.startswith("tidegate[") else {one}
    return found


def fetch_wheels(directory, machine):
    """For the Python and the C library of Debian 12."""
    platforms = [f"--platform=manylinux{tag}_{machine}" for tag in ("2014", *(f"_2_{n}" for n in range(17, 37)))]
    options = ["--only-binary=:all:", "--python-version=3.11", *platforms, f"--dest={directory}"]
    run(sys.executable, "-m", "pip", "download", *options, "hatchling", *sorted(requirements(*EXTRAS)))


def build(directory):
    """Leaves each target's files in a directory of its name, and what it says of itself beside that."""
    base = directory / "base"
    with ThreadPoolExecutor() as pool:
        fetching = pool.submit(fetch_wheels, directory / "wheels", os.uname().machine)
        options = ["--variant=apt", "--dpkgopt=force-unsafe-io", '--aptopt=Acquire::Languages "none"']
        run("unshare", "--mount", require_peer("mmdebstrap"), *options, "--skip=cleanup/apt/lists", "bookworm", base)
        fetching.result()
    (directory / "wheels").rename(base / "wheels")
    (base / "etc/pip.conf").write_text("[global]\nno-index = true\nfind-links = /wheels\n")
    script = """
        mkdir store; mount -t tmpfs store store; export TMPDIR="$PWD/store"
        b() { buildah --root "$PWD/store/root" --runroot "$PWD/store/run" --storage-driver overlay "$@"; }
        b from --name base scratch; cp -a base/. "$(b mount base)"; rm -r base
        b config --env PATH=/usr/sbin:/usr/bin base; b commit base base
        for target in edge server sink; do
            b build --layers --pull-never --build-arg BASE=localhost/base --target $target --tag $target "$0"
            b inspect --type image $target >$target.json
            cp -a "$(b mount "$(b from --pull-never $target)")" $target
        done
    """
    environment = os.environ | {"BUILDAH_ISOLATION": "chroot", "BUILDAH_FORMAT": "docker"}
    run("unshare", "--mount", "sh", "-ec", script, ROOT, cwd=directory, env=environment)


@pytest.fixture(scope="module")
def images(tmp_path_factory):
    if os.geteuid():
        pytest.skip("building and running images takes root")
    require_peer("buildah")
    directory = tmp_path_factory.mktemp("images")
    build(directory)
    yield directory
    shutil.rmtree(directory)


class Container(Process):
    """A service of compose.yaml; its volumes are in `directory`."""

    def __init__(self, name, images, network, directory):
        service = SERVICES[name]
        image = images / service["build"]["target"]
        self.config = json.loads(image.with_suffix(".json").read_text())["Docker"]["config"]
        for mount_point in ("dev", "proc"):
            (image / mount_point).mkdir(exist_ok=True)
        (image / "etc/hosts").write_text("".join(f"{network.hosts[place]} {host}\n" for host, place in PLACES.items()))
        steps = [f"mount --bind -o ro {image} {image}", f"cd {image}", "mount -t proc proc proc"]
        steps += [f"mount -t tmpfs tmpfs .{path}" for path in ("/dev", *service["tmpfs"])]
        steps += ["mkdir -m 1777 dev/shm", "cp -a /dev/null /dev/urandom dev"]
        for volume, path in (one.split(":") for one in service.get("volumes", ())):
            if not (directory / volume).exists():
                run("cp", "-a", f"{image}{path}", directory / volume)
            steps.append(f"mount --bind {directory / volume} .{path}")
        steps.append("exec " + shlex.join(self._inside(".", self.config["Entrypoint"] + service["command"])))
        command = [*network.wrapper(PLACES[name]), "unshare", "--mount", "--pid", "--fork", "sh", "-ec"]
        super().__init__([*command, "\n".join(steps)], directory / f"{name}.log")
        wait_until(psutil.Process(self.pid).children, DEADLINE_S, f"{name} has a process")
        (self.first,) = psutil.Process(self.pid).children()
        self._image = image

    def _inside(self, root, command):
        chroot = [require_peer("chroot"), f"--userspec={self.config['User']}", str(root)]
        return ["env", "-i", *self.config["Env"], *chroot, *command]

    def execute(self, *command):
        entering = ["nsenter", f"--target={self.first.pid}", "--mount", "--net"]
        return subprocess.run([*entering, *self._inside(self._image, command)], check=False).returncode

    def is_healthy(self):
        assert self.running()
        return self.execute(*self.config["Healthcheck"]["Test"][1:]) == 0

    def send_signal(self, number):
        self.first.send_signal(number)

    def kill(self):
        with suppress(psutil.NoSuchProcess):
            self.first.kill()
        self._popen.wait()


@pytest.mark.arm64
def test_all_that_the_images_need_has_a_wheel_for_arm64(tmp_path):
    fetch_wheels(tmp_path, "aarch64")
    assert list(tmp_path.glob("zstandard-*aarch64*.whl"))


@pytest.mark.long
def test_the_image_of_an_edge_is_within_100_mb(images, record_property):
    size_bytes = int(run("du", "--summarize", "--bytes", images / "edge").split()[0])
    record_property("image_bytes", size_bytes)
    assert size_bytes <= 100e6


@pytest.mark.long
def test_what_an_edge_took_alone_reaches_the_core_from_its_next_container(images, tmp_path, record_property):
    with Network(len(SERVICES)) as network, network.inside(), ExitStack() as stack:

        def up(*names):
            containers = [stack.enter_context(Container(name, images, network, tmp_path)) for name in names]
            for container in containers:
                wait_until(container.is_healthy, DEADLINE_S, f"{container.name} is healthy")
                assert container.first.uids().effective == 1883
            return containers

        readings = list(map(str, range(100)))
        (edge,) = up("edge")
        publish.multiple([("boiler", one, 1) for one in readings], network.hosts[PLACES["edge"]], client_id="boiler")
        edge.send_signal(signal.SIGSTOP)
        wait_until(lambda: edge.first.status() == psutil.STATUS_STOPPED, DEADLINE_S, "the edge hangs")
        assert not edge.is_healthy()
        edge.kill()

        source, target, _ = SERVICES["broker"]["volumes"][0].split(":")
        program, *arguments = (word.replace(target, str(ROOT / source)) for word in SERVICES["broker"]["command"])
        broker = [*network.wrapper(PLACES["broker"]), require_peer(program), *arguments]
        stack.enter_context(Process(broker, tmp_path / "broker.log"))
        core, bridge, edge = up("core", "bridge", "edge")
        published = SERVICES["core"]["ports"][0].rpartition(":")[0]
        kcat = [*network.wrapper(PLACES["core"]), require_peer("kcat"), "-b", published]
        led = re.compile(r'"events".*\n +partition \d+, leader 1')
        wait_until(lambda: led.search(run(*kcat, "-L", "-m", DEADLINE_S)), DEADLINE_S, "the stream is there")
        assert run(*kcat, "-C", "-t", "events", "-c", len(readings), timeout=DEADLINE_S).split() == readings

        (sink,) = up("sink-parquet")
        archive = tmp_path / "archive"

        def archived():
            return sum(pyarrow.parquet.read_metadata(path).num_rows for path in archive.rglob("*.parquet"))

        wait_until(lambda: archived() == len(readings), DEADLINE_S, "the sink has archived the readings")
        assert (
            sink.execute("python", "-c", "import psycopg, paho.mqtt.client, google.protobuf, tidegate_alarms.service")
            == 0
        )

        assert edge.execute("tidegate", "manual", "operate/troubleshooting") == 0
        resident_bytes = edge.first.memory_info().rss
        record_property("resident_bytes", resident_bytes)
        assert resident_bytes <= 60e6
        assert edge.execute("python", "-c", "import ssl; assert ssl.create_default_context().get_ca_certs()") == 0
        assert edge.execute("python", "-c", "import cryptography.x509, wsproto") == 0
        assert [part.terminate(DEADLINE_S) for part in (sink, edge, bridge, core)] == [0, 0, 0, 0]

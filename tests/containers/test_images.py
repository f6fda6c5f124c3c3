"""What the Dockerfile's images contain, and the playground in compose.yaml."""

import json
import platform
import re
from pathlib import Path

import pyarrow.parquet
import pytest
import yaml
from paho.mqtt import publish

from tests.containers.engine import DEADLINE_S
from tests.containers.images import ROOT, built_image, fetch_wheels
from tests.support.carried_python import interpreter
from tests.support.peers import require_peer
from tests.support.waiting import wait_until

SERVICES = yaml.safe_load((ROOT / "compose.yaml").read_text())["services"]


@pytest.mark.arm64
def test_all_that_the_images_need_has_a_wheel_for_arm64(tmp_path):
    fetch_wheels(tmp_path, "aarch64")
    assert list(tmp_path.glob("cryptography-*aarch64*.whl"))


def test_the_image_of_an_edge_is_within_100_mb_and_has_no_code_of_a_server(engine, record_property):
    script = f"""
        cd "$(podman mount "$(podman create {built_image("edge")})")"
        du --summarize --bytes | cut -f1
        ls opt/tidegate/lib/python3.*/site-packages
    """
    size, *packages = engine.shell(script).stdout.split()
    assert {"tidegate_edge", "tidegate_core", "tidegate_tui", "rich"} & set(packages) == {"tidegate_edge"}
    size_bytes = int(size)
    record_property("image_bytes", size_bytes)
    assert 50e6 < size_bytes <= 100e6


@pytest.mark.parametrize(("image", "debian"), [("edge", "13"), ("server", "12")])
def test_an_image_runs_the_pinned_python_and_has_records_for_scanners(engine, image, debian):
    program = """
import json, pathlib, platform, ssl, zoneinfo
assert ssl.create_default_context().get_ca_certs()
zoneinfo.ZoneInfo("Europe/Berlin")
assert "Apache License" in pathlib.Path("/opt/tidegate/share/doc/python/copyright").read_text()
records = [json.loads(file.read_text()) for file in pathlib.Path("/opt/tidegate/conda-meta").iterdir()]
of_debian = [file.name for file in pathlib.Path("/var/lib/dpkg/status.d").iterdir()]
release = platform.freedesktop_os_release()["VERSION_ID"]
print(json.dumps([release, {one["name"]: one["version"] for one in records}, of_debian]))
"""
    printed = engine.docker("run", "--entrypoint=python", f"tidegate-{image}", "-c", program)
    release, of_conda, of_debian = json.loads(printed)
    pins = interpreter.pins({"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()])
    assert (release, of_conda) == (debian, {pin.name: pin.version for pin in pins})
    assert set(of_debian) >= set(interpreter.DEBIAN_PACKAGES)
    assert [name for name in of_debian if "python" in name] == []
    shown = json.loads(engine.docker("run", f"tidegate-{image}", "version", "--json"))
    assert (shown["python"], shown["openssl"]) == (of_conda["python"], of_conda["openssl"])


def test_the_server_image_has_what_the_commands_of_an_operator_need(engine):
    program = """
import importlib, locale, pathlib, pkgutil, subprocess, zoneinfo
import aiohttp, apprise, pyarrow.parquet, textual_serve.server, tidegate_cli.commands, tidegate_tui.app
from tidegate_admin.recovery.backup.database.programs import find_program

for module in pkgutil.iter_modules(tidegate_cli.commands.__path__, "tidegate_cli.commands."):
    importlib.import_module(module.name)
for name in ("psql", "pg_dump", "pg_dumpall", "pg_restore", "initdb", "postgres"):
    subprocess.run(f"{name} --version && {find_program(name)} --version", shell=True, check=True)
for name in ("/backups", "/var/lib/tidegate-ca", "/var/lib/tidegate-grafana", "/var/run/postgresql"):
    assert (pathlib.Path(name).stat().st_uid, list(pathlib.Path(name).iterdir())) == (1883, []), name
subprocess.run("cd /tmp && ls / >listing && tar -cf archive listing && cat listing", shell=True, check=True)
assert locale.setlocale(locale.LC_ALL, "") == "C.UTF-8"
zoneinfo.ZoneInfo("Europe/Berlin")
"""
    restricted = (*engine.READ_ONLY, "--tmpfs=/tmp", "--cap-drop=ALL")
    done = engine.run("docker", "run", *restricted, "--entrypoint=python", "tidegate-server", "-vc", program)
    assert re.findall(r"bytecode is stale.*", done.stderr) == []


def test_a_ready_file_from_before_the_start_of_the_container_does_not_count(engine, tmp_path):
    tmp_path.chmod(0o755)
    waiting = ("--entrypoint=python", "tidegate-edge", "-c", "import signal; signal.pause()")
    engine.docker("run", "--detach", "--name=waiting", f"--volume={tmp_path}:/dev/shm", *waiting)
    for _ in range(2):
        assert not engine.is_healthy("waiting")
        (tmp_path / "ready.json").write_text('{"metrics": null}')
        assert engine.is_healthy("waiting")
        engine.docker("restart", "--time=0", "waiting")


def test_commands_find_contexts_that_are_mounted_in_etc(engine, tmp_path):
    (tmp_path / "contexts.toml").write_text('[contexts.lab]\ncore = "127.0.0.1:9192"\n')
    mount = f"--volume={tmp_path}/contexts.toml:/etc/tidegate/contexts.toml:ro"
    assert "127.0.0.1:9192" in engine.docker("run", mount, "tidegate-sink", "context", "list")


def add_playground_images(engine):
    """Use the names that Compose would give the images. The broker's image has this machine's mosquitto."""
    for name in ("edge", "core", "bridge", "sink-parquet"):
        engine.docker("tag", f"tidegate-{SERVICES[name]['build']['target']}", f"trial-test-{name}")
    program = require_peer("mosquitto")
    script = f"""
        install -D {program} usr/bin/mosquitto
        cp -L --parents $(ldd {program} | grep -o '/[^ ]*') .
        buildah config --user=1883 --env=PATH=/usr/bin "$container"
    """
    engine.change_image("scratch", SERVICES["broker"]["image"], script)


def test_what_an_edge_took_alone_reaches_the_core_from_its_next_container(engine, tmp_path, record_property):
    add_playground_images(engine)
    sooner = {"sink-parquet": {"command": [*SERVICES["sink-parquet"]["command"], "--batch-wait-s=1"]}}
    (tmp_path / "sooner.yaml").write_text(yaml.safe_dump({"services": sooner}))

    def compose(*words):
        files = (f"--file={ROOT}/compose.yaml", f"--file={tmp_path}/sooner.yaml")
        return engine.docker("compose", *files, *words, env={"TIDEGATE_TRIAL": "test"})

    def up(*names):
        compose("up", "--wait", f"--wait-timeout={DEADLINE_S}", *names)

    def state(name):
        return engine.inspect(f"trial-test-{name}-1")["State"]

    def process_status(name):
        text = engine.run("cat", f"/proc/{state(name)['Pid']}/status").stdout
        return {key: values for key, *values in map(str.split, text.replace(":", "").splitlines())}

    readings = list(map(str, range(100)))
    up("edge")
    with engine.inside():
        publish.multiple([("boiler", one, 1) for one in readings], "127.0.0.1", client_id="boiler")
    engine.shell(f"kill -STOP {state('edge')['Pid']}")
    wait_until(lambda: process_status("edge")["State"][0] == "T", DEADLINE_S, "the edge hangs")
    assert not engine.is_healthy("trial-test-edge-1")
    engine.shell("docker kill trial-test-edge-1; docker rm --force trial-test-edge-1")

    up()
    kcat = [require_peer("kcat"), "-b", "127.0.0.1:9092"]
    led = re.compile(r'"events".*\n +partition \d+, leader 1')
    wait_until(lambda: led.search(engine.run(*kcat, "-L", "-m", DEADLINE_S).stdout), DEADLINE_S, "the stream exists")
    assert engine.run(*kcat, "-C", "-t", "events", "-c", len(readings)).stdout.split() == readings

    up("sink-parquet")
    archive = Path(engine.docker("volume", "inspect", "--format={{.Mountpoint}}", "trial-test_archive"))

    def archived():
        return sum(pyarrow.parquet.read_metadata(path).num_rows for path in archive.rglob("*.parquet"))

    wait_until(lambda: archived() == len(readings), DEADLINE_S, "the sink has archived the readings")
    libraries = "psycopg, paho.mqtt.client, google.protobuf, tidegate_alarms.service"
    compose("exec", "sink-parquet", "python", "-c", f"import {libraries}")

    assert compose("exec", "edge", "tidegate", "manual", "operate/troubleshooting")
    resident_bytes = int(process_status("edge")["VmRSS"][0]) * 1024
    record_property("resident_bytes", resident_bytes)
    assert resident_bytes <= 72e6
    compose("exec", "edge", "python", "-c", "import cryptography.x509, wsproto")
    for name in ("sink-parquet", "edge", "bridge", "core"):
        assert engine.is_healthy(f"trial-test-{name}-1")
        assert set(process_status(name)["Uid"]) == {"1883"}
        compose("stop", name)
        assert (state(name)["Running"], state(name)["ExitCode"]) == (False, 0), engine.logs(f"trial-test-{name}-1")

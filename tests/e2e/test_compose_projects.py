"""Which containers, volumes and ports Docker Compose derives from the Compose files and `.env`. It needs no engine."""

import json
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.markdown import manual
from tests.support.peers import require_peer

pytestmark = pytest.mark.peer("docker-compose")

ROOT = Path(__file__).parents[2]
GATEWAY = "deploy/compose"
FORMER_ENV = "TIDEGATE_HOST=gw.example.com\n"
"""All that the README of 0.5.0 wrote into .env."""


def clone(parent):
    top = parent / "tidegate"
    shutil.copytree(ROOT / GATEWAY, top / GATEWAY, ignore=shutil.ignore_patterns(".env", "*.override.yaml"))
    shutil.copy(ROOT / "compose.yaml", top)
    return top


def compose(folder, *words):
    environment = {"PATH": os.environ["PATH"], "HOME": str(folder), "DOCKER_HOST": f"unix://{folder}/no-engine"}
    command = [require_peer("docker-compose"), *words]
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)


def model(folder):
    done = compose(folder, "--profile=*", "config", "--format=json")
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def write_env(folder, page):
    """Run the page's first command that writes .env. The engine is a program that does nothing."""
    line = re.search(r"(?m)(\./new-gateway\.sh .*|^.*> \.env.*)", page.replace("\\\n", "").replace("&&\n", "&&"))[0]
    return shell(folder, f"docker() {{ :; }}\n{line.replace('server$ ', '')}")


def shell(folder, script, **variables):
    environment = {"PATH": os.environ["PATH"], "ENGINE": "true", **variables}
    command = ["sh", "-c", script]
    return subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)


def published_ports(folder):
    """Return the addresses and ports of a gateway without Grafana. An empty address means all addresses."""
    ports = (
        port for name, one in model(folder)["services"].items() if name != "grafana" for port in one.get("ports", ())
    )
    return {f"{port.get('host_ip', '')}:{port.get('published', '')}" for port in ports}


@pytest.mark.parametrize("page", ["README.md", "docs/install/containers.md"])
def test_new_deployments_in_two_clones_share_nothing_and_publish_one_port(page, tmp_path):
    names = ["tidegate"]  # a gateway of 0.5.0
    for top in (clone(tmp_path / "first"), clone(tmp_path / "second")):
        write_env(top, manual("install/container-trial"))
        assert write_env(top / GATEWAY, (ROOT / page).read_text()).returncode == 0
        assert published_ports(top / GATEWAY) == {":8883"}
        assert model(top / GATEWAY)["volumes"]["backups"]["external"]
        for found in (model(top), model(top / GATEWAY)):
            names += [found["name"], *(volume["name"] for volume in found["volumes"].values())]
    assert len(names) == len(set(names))


def test_a_new_gateway_does_not_reach_the_one_whose_folder_was_copied(tmp_path):
    shell(first := clone(tmp_path) / GATEWAY, "./new-gateway.sh gw.example.com")
    done = shell(copy := shutil.copytree(first, tmp_path / "copy"), "./new-gateway.sh gw.example.com")
    assert (done.returncode, (copy / ".env").read_text()) == (2, (first / ".env").read_text())


@pytest.mark.parametrize(
    "command",
    [
        *(f"./new-gateway.sh {words}" for words in ("", "''", "a b", "'a\nB=c'", "'$HOME'", "--help", "https://gw/")),
        *(f"./new-gateway.sh '{host}'" for host in ("gw.example.com:8883", "gw;x", "[2001:db8::1]", "gw,")),
        "COMPOSE_PROJECT_NAME=other ./new-gateway.sh gw.example.com",
        "ENGINE=false ./new-gateway.sh gw.example.com",
    ],
)
def test_a_failed_preparation_writes_nothing(command, tmp_path):
    assert shell(folder := clone(tmp_path) / GATEWAY, command).returncode
    assert not (folder / ".env").exists()


@pytest.mark.parametrize("host", ["192.0.2.7", "2001:db8::7", "gw.example.com,gw2.example.com"])
def test_the_host_reaches_the_setup_from_any_folder(host, tmp_path):
    shell(top := clone(tmp_path), f"{GATEWAY}/new-gateway.sh {host}")
    assert model(top / GATEWAY)["services"]["admin"]["environment"]["TIDEGATE_SETUP_HOST"] == host


@pytest.mark.parametrize(
    ("lines", "ports"),
    [
        ("", {":8883", ":9092", ":9097"}),
        ("TIDEGATE_KAFKA_ADDRESS=127.0.0.1", {":8883", "127.0.0.1:9092", "127.0.0.1:9097"}),
        ("TIDEGATE_READER_PORT=1\nTIDEGATE_BRIDGE_PORTS=8885-8886", {":8883", ":9092", ":1", ":8885", ":8886"}),
    ],
)
def test_an_existing_gateway_keeps_its_ports_and_its_backups(lines, ports, tmp_path):
    (folder := clone(tmp_path) / GATEWAY).joinpath(".env").write_text(f"COMPOSE_PROJECT_NAME=old\n{FORMER_ENV}{lines}")
    assert published_ports(folder) == ports
    assert model(folder)["volumes"]["backups"] == {"name": "old_backups", "external": True}


@pytest.mark.parametrize("folder", [".", GATEWAY])
@pytest.mark.parametrize("command", ["up", "down --volumes", "kill", "exec core true"])
def test_without_a_name_no_command_runs(folder, command, tmp_path):
    (top := clone(tmp_path)).joinpath(GATEWAY, ".env").write_text(FORMER_ENV)
    done = compose(top / folder, *command.split())
    assert (done.returncode != 0, "needs a name" in done.stderr) == (True, True), done.stderr


def test_an_existing_gateway_keeps_its_volumes_and_ports_with_the_line_from_the_error(tmp_path):
    (env := clone(tmp_path) / GATEWAY / ".env").write_text(FORMER_ENV)
    env.write_text(FORMER_ENV + re.search(r"add the line (\S+)", compose(env.parent, "config").stderr)[1])
    volumes = model(env.parent)["volumes"]
    assert all(volumes[name]["name"] == f"tidegate_{name}" for name in ("gateway", "ca", "postgres", "backups"))
    assert published_ports(env.parent) == {":8883", ":9092", ":9097"}


def test_an_existing_trial_keeps_its_volumes_with_the_name_of_its_folder(tmp_path):
    (top := clone(tmp_path)).joinpath(".env").write_text("TIDEGATE_TRIAL=first\nCOMPOSE_PROJECT_NAME=tidegate\n")
    assert all(volume["name"] == f"tidegate_{name}" for name, volume in model(top)["volumes"].items())


@pytest.mark.parametrize("value", ["", "true"])
def test_an_unclear_choice_opens_no_kafka_port(value, tmp_path):
    shell(folder := clone(tmp_path) / GATEWAY, f"./new-gateway.sh gw && echo TIDEGATE_KAFKA_PORTS={value} >> .env")
    done = compose(folder, "config")
    assert (done.returncode != 0, "TIDEGATE_KAFKA_PORTS" in done.stderr) == (True, True), done.stderr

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
    (top / GATEWAY).mkdir(parents=True)
    for name in ("compose.yaml", f"{GATEWAY}/compose.yaml"):
        shutil.copy(ROOT / name, top / name)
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
    """Run the page's first command that writes .env. Return the calls of Docker that it goes on to make."""
    line = re.search(r"(?m)^.*> \.env.*", page.replace("\\\n", "").replace("&&\n", "&&"))[0]
    script = f'docker() {{ echo "$@"; }}\n{line.replace("server$ ", "")}'
    return subprocess.run(["sh", "-c", script], cwd=folder, capture_output=True, text=True, check=False).stdout


def ports_on_all_addresses(folder):
    ports = (port for service in model(folder)["services"].values() for port in service.get("ports", ()))
    return {int(port["published"]) for port in ports if not port.get("host_ip")}


@pytest.mark.parametrize("page", ["README.md", "docs/install/containers.md"])
def test_new_deployments_in_two_clones_share_nothing_and_open_one_port(page, tmp_path):
    names = ["tidegate"]  # a gateway of 0.5.0
    for top in (clone(tmp_path / "first"), clone(tmp_path / "second")):
        write_env(top, manual("install/container-trial"))
        assert "compose up" in write_env(top / GATEWAY, (ROOT / page).read_text())
        assert ports_on_all_addresses(top / GATEWAY) == {8883}
        for found in (model(top), model(top / GATEWAY)):
            names += [found["name"], *(volume["name"] for volume in found["volumes"].values())]
    assert len(names) == len(set(names))


@pytest.mark.parametrize("page", ["README.md", "docs/install/containers.md"])
def test_the_commands_for_a_new_gateway_do_not_reach_the_one_whose_folder_was_copied(page, tmp_path):
    write_env(first := clone(tmp_path) / GATEWAY, text := (ROOT / page).read_text())
    copy = shutil.copytree(first, tmp_path / "copy")
    assert (write_env(copy, text), (copy / ".env").read_text()) == ("", (first / ".env").read_text())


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
    assert ports_on_all_addresses(env.parent) == {8883, 9092, 9097}


def test_an_existing_trial_keeps_its_volumes_with_the_name_of_its_folder(tmp_path):
    (top := clone(tmp_path)).joinpath(".env").write_text("TIDEGATE_TRIAL=first\nCOMPOSE_PROJECT_NAME=tidegate\n")
    assert all(volume["name"] == f"tidegate_{name}" for name, volume in model(top)["volumes"].items())

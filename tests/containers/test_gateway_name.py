"""An upgrade keeps the name of a gateway that was started without one, and gives it to no other folder."""

import shutil
import subprocess

from tests.containers.images import ROOT
from tests.support.commits import V0_5_0


def test_only_the_folder_of_an_existing_gateway_gets_its_name(engine, tmp_path):
    own, copy = tmp_path / "own/compose", tmp_path / "copy/compose"
    released = subprocess.check_output(["git", "-C", ROOT, "show", f"{V0_5_0.commit}:deploy/compose/compose.yaml"])
    for folder in (own, copy):
        folder.mkdir(parents=True)
        (folder / ".env").write_text("TIDEGATE_HOST=gw.example.com")
    (own / "compose.yaml").write_bytes(released)
    engine.docker("compose", "create", "postgres", cwd=own)

    for folder in (own, own, copy):
        shutil.copytree(ROOT / "deploy/compose", folder, dirs_exist_ok=True, ignore=shutil.ignore_patterns(".env"))
        engine.run("sh", folder / "keep-name.sh", "docker")
    assert (own / ".env").read_text().split() == ["TIDEGATE_HOST=gw.example.com", "COMPOSE_PROJECT_NAME=tidegate"]
    assert "needs a name" in engine.run("docker", "compose", "down", "--volumes", cwd=copy, check=False).stderr
    assert "tidegate-postgres-1" in engine.docker("compose", "ps", "--all", cwd=own)

    own.rename(tmp_path / "moved")
    (copy / ".env").unlink()
    (copy.rename(own) / ".env").write_text("TIDEGATE_HOST=other.example.com")
    engine.run("sh", own / "keep-name.sh", "docker")
    assert (own / ".env").read_text() == "TIDEGATE_HOST=other.example.com"

"""Tests a site's installation: the wheel as `packaging/edge_files.py` trims it, with only the edge's libraries."""

import json
import os
import re
import runpy
import shutil
import subprocess
import sys
import sysconfig
import urllib.request
import venv
import zipfile
from importlib.metadata import Distribution, distribution
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from tests.support.device import Device
from tests.support.gateway import Gateway
from tidegate_cli.commands.at_a_site import SITE_COMMANDS

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[1]
EDGE_FILES = runpy.run_path(str(ROOT / "packaging/edge_files.py"))
SERVER_PACKAGES = [f"tidegate_{name}" for name in ("alarms", "bridge", "core", "devtools", "sim", "sinks", "tui")]
ON_A_SERVER = re.compile(
    r"error: run this command on a server, .*doctor edge.*: sudo apt install \S*tidegate-server\S*\n"
)

RESOLVE_IMPORTS = """
import importlib, sys, types

def failures(module):
    for name, value in list(vars(module).items()):
        try:
            if type(value) is types.LazyImportType:
                value.resolve()
        except ImportError:
            yield f"{module.__name__}.{name}"

for module in [importlib.import_module(name) for name in sys.argv[1:]]:
    print(*failures(module))
"""


class Installed:
    """A virtual environment with Tidegate's wheel, and links to the libraries that the edge's package has."""

    def __init__(self, home, wheel):
        venv.create(home, symlinks=True)
        self.python, self.program = home / "bin/python", home / "bin/tidegate"
        self.packages = Path(sysconfig.get_path("purelib", vars={"base": home}))
        with zipfile.ZipFile(wheel) as archive:
            archive.extractall(self.packages)
        (about,) = self.packages.glob("tidegate-*.dist-info")
        (about / "INSTALLER").write_text("tidegate-edge\n")
        self.program.write_text(f"#!{self.python}\nfrom tidegate_cli.commands import main\nmain()\n")
        self.program.chmod(0o755)
        for name in libraries_of(Distribution.at(about), {"edge"}) - EDGE_FILES["UNUSED_LIBRARIES"]:
            library = distribution(name)
            for top in {file.parts[0] for file in library.files} - {"..", "__pycache__"}:
                (self.packages / top).symlink_to(library.locate_file(top))

    def run(self, *words, env=(), **options):
        variables = {name: value for name, value in os.environ.items() if not name.startswith("PYTHON")} | dict(env)
        return subprocess.run(words, env=variables, capture_output=True, text=True, check=False, **options)

    def must(self, *words, **options):
        done = self.run(self.program, *words, **options)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout


def libraries_of(owner, extras):
    found = set()
    for one in map(Requirement, owner.requires or ()):
        if one.marker is None or any(one.marker.evaluate({"extra": extra}) for extra in {"", *extras}):
            if one.name == "tidegate":
                found |= libraries_of(owner, one.extras)
            else:
                found |= {canonicalize_name(one.name), *libraries_of(distribution(one.name), one.extras)}
    return found


@pytest.fixture(scope="module")
def wheel(tmp_path_factory):
    folder = tmp_path_factory.mktemp("wheel")
    subprocess.run([sys.executable, "-m", "uv", "build", "-q", "--wheel", f"--out-dir={folder}", ROOT], check=True)
    return next(folder.glob("*.whl"))


@pytest.fixture(scope="module")
def site(tmp_path_factory, wheel):
    installed = Installed(tmp_path_factory.mktemp("site"), wheel)
    EDGE_FILES["trim_to_edge"](installed.packages)
    return installed


def test_each_import_that_works_without_the_server_components_works_at_a_site(site, wheel, tmp_path):
    whole = Installed(tmp_path, wheel)
    for name in SERVER_PACKAGES:
        assert not (site.packages / name).exists()
        shutil.rmtree(whole.packages / name)
    files = (file.relative_to(site.packages).with_suffix("") for file in site.packages.glob("tidegate*/**/*.py"))
    modules = [
        ".".join(one.parts).removesuffix(".__init__") for one in files if {"shipped", "__main__"}.isdisjoint(one.parts)
    ]
    done = [one.run(one.python, "-c", RESOLVE_IMPORTS, *modules, cwd=tmp_path) for one in (site, whole)]
    assert not (errors := "".join(one.stderr for one in done)), errors
    failing, failing_anyway = (set(one.stdout.split()) for one in done)
    assert failing == failing_anyway
    assert "tidegate_admin.observe.doctor.checks.measure_core" in failing
    assert not [name for name in failing if name.startswith(("tidegate_edge.", "tidegate_broker.", "tidegate_wire."))]


def test_a_site_has_less_than_half_of_the_source(site, wheel):
    with zipfile.ZipFile(wheel) as archive:
        whole_bytes = sum(one.file_size for one in archive.infolist())
    files = [one for one in site.packages.glob("tidegate*/**/*") if one.is_file() and one.suffix != ".pyc"]
    assert sum(one.stat().st_size for one in files) < whole_bytes / 2


def test_each_command_that_the_manual_types_at_a_site_is_there(site):
    manual = "".join(page.read_text() for page in (ROOT / "docs").rglob("*.md"))
    typed = set(re.findall(r"^(?:plant-\d+\$ (?:sudo )?|docker exec edge )tidegate ([a-z-]+ [a-z-]+)", manual, re.M))
    assert {"edge join", "edge restore", "device password-file"} <= typed
    for command in sorted(typed):
        assert site.must(*command.split(), "--help").startswith("Usage: tidegate ")


def test_the_help_and_the_completions_work_at_a_site(site):
    listed = set(re.findall(r"^  ([a-z][a-z-]+)  ", site.must("--help"), re.M))
    assert listed == {command.split()[0] for command in SITE_COMMANDS}
    assert re.findall(r"^  ([a-z][a-z-]+)  ", site.must("device", "--help"), re.M) == ["password-file"]
    assert "`sudo tidegate doctor edge`" in site.run(site.program, "stauts").stderr
    assert "_TIDEGATE_COMPLETE" in site.must("completion", "bash")
    for words, offered in (("edge j", "join"), ("edge --upl", "--uplink"), ("doc", "doctor"), ("core --", "")):
        env = {"_TIDEGATE_COMPLETE": "complete_bash", "COMP_WORDS": f"tidegate {words}"}
        done = site.run(site.program, env=env | {"COMP_CWORD": str(len(words.split()))})
        assert (done.stderr, offered in done.stdout) == ("", True)


def test_the_commands_that_need_no_gateway_work_at_a_site(site, tmp_path):
    site.must("init", "edge", cwd=tmp_path)
    assert "uplink" in site.must("config", "explain", "edge", "--config", "edge.toml", cwd=tmp_path)
    site.must("device", "password-file", "passwords", "pump", "--password-stdin", cwd=tmp_path, input="wet and cold")
    assert (tmp_path / "passwords").read_text().startswith("pump:")
    (tmp_path / "mosquitto.conf").write_text("listener 1999\nallow_anonymous true\n")
    assert ":1999" in site.must("edge", "import", "mosquitto.conf", cwd=tmp_path)
    assert "operate/edge-backup" in site.must("manual", "--search", "back up an edge")
    assert site.run(site.python, "-m", "tidegate", "version", cwd=tmp_path).stdout.startswith("tidegate ")


def test_a_command_of_a_server_reports_in_one_line_where_to_run_it(site, tmp_path):
    absent = ("status --json", "server install --host x", "core --node-id 1", "bridge -h", "sim")
    partly_there = ("sink postgres", "alarms", "init core", "core install", "version --all --core 127.0.0.1:1")
    beside_its_own = ("device add plant-1/pump", "device enrol plant-1/pump", "config apply a.toml", "doctor bridge")
    for command in (*absent, *partly_there, *beside_its_own):
        done = site.run(site.program, *command.split(), cwd=tmp_path, env={"TIDEGATE_ROOT": str(tmp_path)})
        assert (done.returncode, bool(ON_A_SERVER.fullmatch(done.stderr))) == (2, True), (command, done.stderr)


def test_a_site_joins_and_is_checked_and_goes_on_working_while_its_files_are_gone(site, tmp_path):
    with Gateway(tmp_path).install() as gateway:
        machine = gateway.machine("plant-1")
        site.must(*machine.edge_join(gateway.server.token("plant-1")), env=machine.env)
        assert str(site.program.parent) in (machine.root / "etc/systemd/system/tidegate-edge.service").read_text()
        findings = json.loads(site.must("doctor", "edge", "--json", env=machine.env))["findings"]
        assert "running edge" in {one["check"] for one in findings}
        site.must("edge", "backup", tmp_path / "plant-1.db", "--config", machine.etc / "edge.toml", env=machine.env)

        ours = {one: one.with_name(f"gone-{one.name}") for one in site.packages.glob("tidegate*")}
        for folder, gone in ours.items():  # as in the middle of an upgrade
            folder.rename(gone)
            gateway.callback(lambda folder=folder, gone=gone: gone.exists() and gone.rename(folder))
        with Device(machine.ports["devices"], "pump") as device:
            device.connect()
            device.publish_acknowledged([b"21.5"], topic="plant/pump")
        # The first event is the one with which the site has joined.
        assert "21.5" in gateway.server.must("tail", "events", "--from", "earliest", "--count", "2").stdout
        with urllib.request.urlopen(f"http://127.0.0.1:{machine.ports['metrics']}/metrics") as answer:
            assert b"tidegate_edge_connections" in answer.read()

        refused = gateway.server.run("site", "doctor", "plant-1")
        assert "the checks can't be loaded" in refused.stdout + refused.stderr

        for folder, gone in ours.items():
            gone.rename(folder)
        assert "kept events" in gateway.server.must("site", "doctor", "plant-1").stdout

"""A gateway that was set up with pip, by an earlier release and its manual, changes to the packages."""

import sys

import pytest

from tests.machines.gateway import (
    install_from_files,
    install_from_repository,
    install_sink,
    secure_gateway,
    three_machines,
)
from tests.machines.lab import DEBIAN
from tests.machines.manual import follow
from tests.machines.readings import assert_table_is_complete
from tests.machines.roots import cached, run
from tests.support.commits import V0_2_0

pytestmark = [pytest.mark.long, pytest.mark.slow, pytest.mark.peer("systemd-nspawn"), pytest.mark.timeout(2400)]


def fetch_wheels(folder, python):
    """The release's wheel, its dependencies and pip, because the machines reach no package index."""
    source, pip = folder / "source", ("env", "-u", "PIP_CONSTRAINT", sys.executable, "-m", "pip")
    run("cp", "-r", V0_2_0.tree(), source)
    run(*pip, "wheel", "--no-deps", f"--wheel-dir={folder}", source)
    options = (f"--python-version={python}", "--only-binary=:all:", f"--constraint={source}/.ci/constraints.txt")
    run(*pip, "download", *options, f"--dest={folder}", "pip", f"{next(folder.glob('*.whl'))}[server,edge]")
    run("rm", "-r", source)


def install_with_pip(machine, extra):
    python = machine.run("python3 -c 'import platform; print(platform.python_version())'")
    machine.receive(*cached("wheels", (V0_2_0.commit, DEBIAN), lambda folder: fetch_wheels(folder, python)).iterdir())
    machine.run(f"""set -e
        sudo python3 -m venv --without-pip /opt/tidegate
        sudo /opt/tidegate/bin/python $(echo pip-*.whl)/pip install --no-index --find-links . 'tidegate[{extra}]'
        sudo ln -s /opt/tidegate/bin/tidegate /usr/local/bin/tidegate""")


def test_no_reading_is_lost_and_nothing_needs_the_old_installation(packages, tmp_path):
    packages.build("edge", "server")
    with three_machines(tmp_path, packages) as lab:
        install_with_pip(lab["server"], "server")
        install_with_pip(lab["plant-1"], "edge")
        with secure_gateway(lab, "how-to/secured-gateway", tree=V0_2_0.tree()) as pump:
            for name, install in (("server", install_from_files), ("plant-1", install_from_repository)):
                pump.wait_for_more()
                install(lab, name, packages)
                follow(lab, "operate/upgrade", "Change from pip to the package", on=name)
                assert "/opt/tidegate" not in lab[name].run("grep -a '' /proc/[0-9]*/cmdline || true")
            install_sink(lab)
            assert_table_is_complete(lab, pump)
            version = lab["plant-1"].run("tidegate --version").split()[-1]
            assert f"all run {version}" in lab["server"].run("sudo tidegate version --all")
            for name in ("server", "plant-1"):
                lab[name].cut_power()
            lab.boot("server", "plant-1")
            assert_table_is_complete(lab, pump)
            lab["server"].run("sudo tidegate server uninstall")
            (left,) = lab["server"].run("systemctl list-unit-files --no-legend 'tidegate-*'").splitlines()
            assert left.split()[:2] == ["tidegate-join.service", "disabled"]  # it is a file of the package

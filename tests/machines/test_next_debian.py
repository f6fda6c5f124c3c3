"""Tests apt's decisions around an upgrade of Debian, with tiny packages. test_debian_upgrade.py does a whole one."""

import pytest

from tests.machines.sandbox import publish_tiny_packages, sandbox

pytestmark = [pytest.mark.long, pytest.mark.peer("mmdebstrap"), pytest.mark.timeout(900)]


@pytest.fixture(scope="module")
def published(packages):
    for debian in (12, 13):
        publish_tiny_packages(packages, debian, "1.0", "2.0")
    return packages


@pytest.fixture
def site(tmp_path, published):
    with sandbox(tmp_path, published, 12) as site:
        site.add_source()
        site.install("tidegate-edge", "1.0")
        yield site


def test_a_pinned_site_gets_its_own_version_for_the_next_debian(site):
    site.run("sed -i s/bookworm/trixie/ /etc/apt/sources.list.d/tidegate.list; apt-get update")
    assert "Candidate: 1.0-1+deb13" in site.run("apt-cache policy tidegate-edge")
    site.run("apt-get --yes dist-upgrade")  # Debian's own sources are unchanged, so there is no Python 3.13
    assert site.version == "1.0"


def test_the_previous_python_does_not_take_the_edge_along_but_the_edge_can_be_removed(site):
    site.path("/etc/systemd/system/tidegate-edge.service").write_text("ExecStart=/usr/lib/tidegate/bin/tidegate edge\n")
    site.path("/etc/debian_version").write_text("13.1\n")
    for verb in ("remove", "purge"):
        assert "would remove tidegate-edge" in site.run(f"! apt-get --yes {verb} python3.11 2>&1")
    assert site.version == "1.0"
    site.run("apt-get --yes remove tidegate-edge; test ! -e /usr/bin/tidegate")

"""Tests the installer and the packages' scripts with the real apt and dpkg, on systems that are not booted."""

import pytest

from tests.machines.roots import CODENAMES
from tests.machines.sandbox import publish_tiny_packages, sandbox
from tests.machines.upgrades import slow_clock
from tidegate_edge.upgrade import installer

pytestmark = [pytest.mark.packages, pytest.mark.peer("mmdebstrap"), pytest.mark.timeout(900)]

PAGE = b"<html><body>We will be back soon.</body></html>\n"
UPGRADE_ALL = "apt-get update; apt-get --yes upgrade; apt-get --yes dist-upgrade"
SOURCES = installer.SOURCES.parent
only_13 = pytest.mark.parametrize("debian", [13], indirect=True)


@pytest.fixture(scope="module", params=[12, 13])
def debian(request):
    """Debian 12 verifies signatures with gpgv, and Debian 13 with sqv. Their errors differ."""
    return request.param


@pytest.fixture(scope="module")
def packages(packages):
    publish_tiny_packages(packages, "0.9", "1.0", "2.0")
    return packages


@pytest.fixture
def bare(tmp_path, packages, debian):
    with sandbox(tmp_path, packages, debian) as system:
        system.add_source()
        yield system


@pytest.fixture
def site(bare):
    bare.install("tidegate-edge", "1.0")
    return bare


def upgrade(site, version):
    assert site.ask("download", version).phase == "downloaded"
    return site.ask("install", version)


def test_a_rollback_restores_the_files_and_no_apt_upgrade_brings_the_version_back(site):
    site.path("/run/edge-crashes").touch()
    state = upgrade(site, "2.0")
    assert (state.phase, state.reason, site.version) == ("rolled back", "it crashed", "1.0")
    assert site.run("dpkg --audit; dpkg --verify tidegate-edge") == ""
    site.run("""echo 'Unattended-Upgrade::Origins-Pattern { "o=Tidegate"; };' >/etc/apt/apt.conf.d/60origins""")
    site.path("/etc/apt/preferences.d/own").write_text("Package: *\nPin: release o=Tidegate\nPin-Priority: 1001\n")
    site.run(f"{UPGRADE_ALL}; unattended-upgrade")
    assert site.version == "1.0"

    site.run(f"mv {installer.SOURCES} {SOURCES}/by-hand.list; apt-get update; unattended-upgrade")
    assert site.version == "2.0"


@only_13
def test_the_pin_follows_the_installed_version_and_yields_to_a_named_one(site):
    assert (upgrade(site, "2.0").phase, site.version) == ("upgraded", "2.0")
    site.install("tidegate-edge", "0.9")
    site.run(UPGRADE_ALL)
    assert site.version == "0.9"


@only_13
@pytest.mark.parametrize(
    ("opt_out", "opt_in"),
    [
        (f"mv {installer.SOURCES} {SOURCES}/own.list", f"mv {SOURCES}/own.list {installer.SOURCES}"),
        ("ln -s /dev/null /etc/systemd/system/tidegate-upgrade.path", "rm /etc/systemd/system/tidegate-upgrade.path"),
    ],
)
def test_apt_upgrades_only_a_site_that_has_opted_out(site, opt_out, opt_in):
    for change, candidate in ((opt_out, "2.0"), (opt_in, "1.0")):
        assert f"Candidate: {candidate}" in site.run(f"{change}; apt-get update; apt-cache policy tidegate-edge")


@only_13
def test_apt_upgrades_a_server_also_if_it_was_a_site(site):
    site.install("tidegate-server", "1.0")
    assert site.run("find /etc/apt/preferences.d /etc/apt/apt.conf.d -name '*tidegate*'") == ""
    site.run("apt-get update; apt-get install --yes tidegate-server")
    assert site.version == "2.0"


@only_13
def test_the_pin_goes_when_a_release_that_does_not_know_it_is_removed(site):
    site.run("rm /usr/lib/tidegate/bin/pin; apt-get remove --yes tidegate-edge; apt-get update")
    assert site.run("find /etc/apt/preferences.d /etc/apt/apt.conf.d -name '*tidegate*'") == ""


@only_13
def test_modernized_sources_keep_remote_upgrades_and_the_pin(site):
    site.run(f"apt modernize-sources --assume-yes; test ! -e {installer.SOURCES}; {UPGRADE_ALL}")
    assert site.version == "1.0"
    assert (upgrade(site, "2.0").phase, site.version) == ("upgraded", "2.0")


@only_13
@pytest.mark.parametrize("offset", ["-20m", "-400d"])
def test_a_download_waits_for_a_slow_clock(site, offset):
    state = site.ask("download", "2.0", slow_clock(offset))
    assert (state.phase, state.cause) == ("waiting", "clock")
    assert state.reason.startswith("the site's clock is behind")
    assert site.ask("download", "2.0").phase == "downloaded"


def test_a_download_waits_while_a_page_replaces_the_repository(site):
    for site.page, words in (
        (("/", 200, PAGE), "maintenance page"),
        (("/", 200, b""), "maintenance page"),
        (("/", 403, PAGE), "403 Forbidden"),
        (("/", 511, PAGE), "511 Network Authentication Required"),
        (("Packages", 200, PAGE), "maintenance page"),
        ((".deb", 200, PAGE), "maintenance page"),
    ):
        state = site.ask("download", "2.0")
        assert (state.phase, words in state.reason, "not signed" in state.reason) == ("waiting", True, False), state
    site.page = None
    assert site.ask("download", "2.0").phase == "downloaded"


def test_a_changed_or_unsigned_repository_is_refused(site):
    site.run("""echo 'Acquire::AllowInsecureRepositories "true";' >/etc/apt/apt.conf.d/60insecure""")
    index = site.repository / f"dists/{CODENAMES[site.debian]}/InRelease"
    index.write_text((signed := index.read_text()).replace("Label: Tidegate", "Label: Changed"))
    assert site.ask("download", "2.0").phase == "failed"
    index.unlink()
    index.with_name("Release").write_text(signed.partition("\n\n")[2].partition("-----BEGIN")[0])
    state = site.ask("download", "2.0")
    assert (state.phase, state.reason.endswith("is not signed.")) == ("failed", True), state


@only_13
def test_a_version_below_the_minimum_is_refused(site):
    assert "below the site's minimum version 1.0" in site.ask("download", "0.9").reason
    for minimum, version, phase in (("0.9", "0.9", "downloaded"), ("2.1", "2.0", "failed")):
        site.path(installer.SETTINGS).write_text(f'version_min = "{minimum}"')
        assert site.ask("download", version).phase == phase

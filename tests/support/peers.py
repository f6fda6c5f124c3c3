"""Other projects' programs that tests run against; a missing one skips its tests, or fails them where CI needs all."""

import shutil

import pytest

_PACKAGES = (
    "mosquitto mosquitto-clients kcat strace iproute2 nftables xfsprogs e2fsprogs faketime prometheus tmux chromium "
    "zsh fish systemd sqlite3 openssl curl default-jdk-headless maven prometheus-alertmanager"
)
"""Of Debian, with all the programs that tests ask for."""

are_forbidden = False
"""Set by `pytest --quick`, whose tests must pass on a machine that has only Python."""


def require_peer(program: str) -> str:
    """The path of `program`; skips the test where it is missing, fails it with TIDEGATE_REQUIRE_PEERS=1."""
    assert not are_forbidden, f"this test needs {program}: mark it with @pytest.mark.peer({program!r})"
    path = shutil.which(program) or shutil.which(program, path="/usr/sbin:/sbin:/usr/local/sbin")
    if path is None:
        pytest.skip(f"{program} is not installed (Debian: apt-get install {_PACKAGES})")
    return path

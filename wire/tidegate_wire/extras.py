"""Words the command that adds an extra to this installation, whether pip, uv, apt or a container build made it."""

import os
import shlex
import sys
from importlib.util import find_spec
from pathlib import Path
from typing import Final
lazy from importlib import metadata

_ONLY_WITH_PIP: Final = {"amqtt", "frames"}
"""The extras that are not part of `all`, and so are in no Debian package."""
_IMAGES: Final = {
    **dict.fromkeys(("admin", "admin,pki", "bridge", "core", "tui", "web"), "server"),
    **dict.fromkeys(("sdk", "sparkplug", "sink-mqtt", "sink-parquet", "sink-postgres", "alarms"), "sink"),
    "edge": "edge",
}


def install_command(extra: str | None) -> str:
    """Return the shell command that installs an extra's packages. With None, it installs only the base ones."""
    wanted = f"[{extra}]" if extra else ""
    installer = (metadata.distribution("tidegate").read_text("INSTALLER") or "").strip()
    is_packaged = installer.startswith("tidegate-")
    if installer == "container" and extra in _IMAGES:
        return f"docker build --target {_IMAGES[extra]} .  # in a checkout; that image has it"
    if installer == "container" or (is_packaged and extra in _ONLY_WITH_PIP):
        return f"python3 -m venv .venv && .venv/bin/pip install '.{wanted}'  # in a checkout; then use that .venv"
    if is_packaged:
        if any(Path("/etc/apt/sources.list.d").glob("tidegate.*")):
            return "sudo apt install tidegate-server"
        return "sudo apt install ./tidegate-server*.deb"
    return _pip_command(f"tidegate{wanted}", installer)


def _pip_command(requirement: str, installer: str) -> str:
    """Tidegate is in no package index, so the command must run in this environment, and must not upgrade."""
    if sys.platform == "win32":  # cmd.exe knows only double quotes, and PowerShell runs no quoted path without `&`
        python = f'"{sys.executable}"' if " " in sys.executable else sys.executable
        requirement, sudo = f'"{requirement}"', ""
    else:
        needs_root = Path(sys.prefix).stat().st_uid == 0 and (os.geteuid() != 0 or "SUDO_USER" in os.environ)
        python, requirement = shlex.quote(sys.executable), f"'{requirement}'"
        sudo = "sudo " if needs_root else ""
    if find_spec("pip"):
        return f"{sudo}{python} -m pip install {requirement}"
    if installer == "uv":
        return f"{sudo}uv pip install {requirement} --python {python}"
    return f"{sudo}{python} -m ensurepip && {sudo}{python} -m pip install {requirement}"

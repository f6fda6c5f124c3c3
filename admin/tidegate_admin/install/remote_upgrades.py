"""Sets a machine up for `tidegate site upgrade`: the installer's copy, its units and its settings.

The package tidegate-edge runs this when it is installed by hand, and the installer runs it after a successful trial.
"""

import subprocess
from importlib.metadata import distribution
from pathlib import Path
from typing import Final

from tidegate_admin.install import systemd
from tidegate_admin.install.installation import shipped
from tidegate_edge.upgrade import installer
from tidegate_runtime.files import replace_file

_UNITS: Final = ("tidegate-upgrade.service", "tidegate-upgrade.path")
_SETTINGS: Final = """\
# Settings for `tidegate site upgrade`. They can be changed only on this machine.

# The lowest version that the server may ask for.
version_min = "{version}"

# A new version that has not delivered readings as before after this many seconds is rolled back.
trial_s = {trial_s}
"""


def is_edge_package() -> bool:
    """Whether this is the package tidegate-edge. A server is not upgraded over an uplink."""
    return (distribution("tidegate").read_text("INSTALLER") or "").strip() == installer.PACKAGE


def set_up() -> None:
    """Install this version's installer, unless it does not run. No installation may be open.

    Raises:
        RefusedError, OSError, CalledProcessError: the previous installer stays.
    """
    source = Path(installer.__file__)
    # tidegate-upgrade.service chooses the system's Python in the same way, and explains why.
    python = next(filter(Path.exists, [Path("/usr/bin/python3"), *sorted(Path("/usr/bin").glob("python3.1?"))]))
    subprocess.run([python, "-I", source, "--check"], check=True)
    for folder in (installer.HOME, installer.SETTINGS.parent):
        folder.mkdir(exist_ok=True)
    if not installer.SETTINGS.exists():
        text = _SETTINGS.format(version=distribution("tidegate").version, trial_s=installer.TRIAL_S)
        replace_file(installer.SETTINGS, text.encode(), mode=0o644)
    replace_file(installer.PROGRAM, source.read_bytes(), mode=0o644)
    units = [Path("/etc/systemd/system", name) for name in _UNITS]
    if any(unit.is_symlink() for unit in units):  # the operator has masked it
        installer.PROGRAM.unlink()
        return
    for unit in units:
        replace_file(unit, (shipped("systemd") / unit.name).read_bytes(), mode=0o644)
    if Path("/usr/bin/systemctl").exists():
        systemd.systemctl("enable", *_UNITS)
    if systemd.is_booted(Path("/")):
        systemd.systemctl("start", "tidegate-upgrade.path")

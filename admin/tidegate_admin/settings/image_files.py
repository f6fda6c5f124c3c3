"""Chooses between the settings files of a container: the one in /etc/tidegate, and the one installed in its volume.

An installed file replaces the image's. An edge reads both, so that a mounted file still applies after it has joined.
"""

import os
from pathlib import Path
from typing import Final

from tidegate_admin.settings.loading import ConfigFile, read_toml, variable_for
from tidegate_runtime.container_volume import IMAGE_ETC, volume

EDGE_LISTENS: Final = {"listen": "0.0.0.0:1883", "metrics_listen": "0.0.0.0:9101"}


def installed_file(component: str) -> Path | None:
    """Return the component's settings file in the volume, if this is a container that has one."""
    file = root / f"etc/tidegate/{component}.toml" if (root := volume()) else None
    return file if file and os.access(file, os.F_OK) else None


def named_file(component: str) -> Path | None:
    """Return the file that `TIDEGATE_<COMPONENT>_CONFIG` names, if any."""
    path = os.environ.get(variable_for(component, "config"))
    return Path(path) if path else None


def preferring_installed(component: str, file: Path) -> Path:
    """Return the installed file in place of the image's default file. Any other file is the user's choice."""
    is_default = file == IMAGE_ETC / f"{component.partition('-')[0]}.toml"
    return (installed_file(component) if is_default else None) or file


def beneath_installed_edge(installed: Path, given: Path | None) -> list[ConfigFile]:
    """Return what an edge's installed file overrides: the image's defaults, and then the container's own file.

    Raises:
        ConfigError: that file can't be read.
    """
    defaults = ConfigFile(path=Path("image"), values={**EDGE_LISTENS, "data_dir": str(installed.parents[2] / "edge")})
    own = [file for file in (given, named_file("edge")) if file and file != installed]
    return [defaults, *map(read_toml, own[:1])]

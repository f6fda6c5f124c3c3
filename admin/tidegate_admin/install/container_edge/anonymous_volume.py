"""Refuses to start a new site on a volume that the next container will not get."""

import re
from contextlib import suppress
from pathlib import Path
from typing import Final

from tidegate_wire.errors import RefusedError

_ANONYMOUS: Final = re.compile(r"(/[0-9a-f]{64}(/_data)?|/kubernetes\.io~empty-dir/\S+)$")
"""How the source of an anonymous volume or an emptyDir ends in /proc/self/mountinfo."""


def mounts() -> str:
    """Return this process's /proc/self/mountinfo, or nothing if there is no /proc."""
    with suppress(OSError):
        return Path("/proc/self/mountinfo").read_text(encoding="utf-8", errors="replace")
    return ""


def anonymous_volume_of(path: Path, mountinfo: str) -> Path | None:
    """Return the mount point of the anonymous volume that a path is on, or None if it is on another mount."""
    rows = (line.split(" ") for line in mountinfo.splitlines())
    sources = {Path(row[4].replace(r"\040", " ")): row[3] for row in rows if row[4:]}  # a later mount hides an earlier
    point = next((one for one in (path, *path.parents) if one in sources), None)
    return point if point is not None and _ANONYMOUS.search(sources[point]) else None


def check_named_volume(path: Path) -> None:
    """Raise `RefusedError` if the path is on an anonymous volume, which Docker creates if `-v` is left out."""
    if volume := anonymous_volume_of(path.resolve(), mounts()):
        raise RefusedError(
            f"{volume} is an anonymous volume or an emptyDir, so the next container would lack the site's backlog and "
            "key; nothing was changed",
            hint=f"mount a named volume, as in `-v edge:{volume}`, or a persistent volume in Kubernetes; "
            "for a throwaway edge, set TIDEGATE_EDGE_ALLOW_VOLATILE_STORAGE=true",
        )

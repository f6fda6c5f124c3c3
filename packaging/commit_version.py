"""Gives every commit its own version, such as 0.2.0.dev20260314092653+g1a2b3c4d. Run it to print that version.

The number is the commit's time in UTC, so a clone needs neither tags nor history. An sdist carries its version in
PKG-INFO, which hatchling reads instead of calling this file.

`make images` runs this file with the system's Python, so that a host of containers needs no Python 3.15.
"""

import os
import subprocess
import time
from contextlib import suppress
from pathlib import Path

_ROOT = Path(__file__).resolve().parents[1]
_ARCHIVED = "$Format:%H %ct$"
"""`git archive` replaces this with the commit and its time (.gitattributes)."""
_ARCHIVED_SUBJECT = "$Format:%f$"
"""Likewise, the commit's subject, with hyphens in place of spaces and quotes."""

_RELEASE_FILE = "packaging/release"
"""Holds `X.Y.Z.dev` while that release is being developed, and then `X.Y.Z`.

The release is the commit with the subject `Release X.Y.Z`. An archive or a shallow clone has no parent to compare with.
"""


def version() -> str:
    """Return the version of this source tree. TIDEGATE_BUILD_VERSION overrides it."""
    if given := os.environ.get("TIDEGATE_BUILD_VERSION"):
        return given
    release = (_ROOT / _RELEASE_FILE).read_text(encoding="utf-8").strip()
    prefix = release if release.endswith(".dev") else f"{release}.post"
    if history := _git("log", "--topo-order", "--reverse", "--format=%H %ct %P"):
        commit, time_s = _last_commit(history)
        suffix = ".modified" if _git("status", "--porcelain", "--untracked-files=no") else ""
        subject = _git("log", "-1", "--format=%f").strip()
    elif not _ARCHIVED.startswith("$"):
        (commit, time_s), suffix, subject = _last_commit(_ARCHIVED), "", _ARCHIVED_SUBJECT
    else:
        return f"{prefix}0+unknown"
    if prefix != release and not suffix and subject == f"Release-{release}":
        return release
    return f"{prefix}{time.strftime('%Y%m%d%H%M%S', time.gmtime(time_s))}+g{commit[:8]}{suffix}"


def _last_commit(history: str) -> tuple[str, int]:
    """The last commit and its time, which is moved to at least a second after its parents'.

    A rebase makes many commits in one second, and a committer's clock may be wrong.
    """
    times_s: dict[str, int] = {}
    for line in history.splitlines():
        commit, time_s, *parents = line.split()
        times_s[commit] = max([int(time_s), *(times_s[parent] + 1 for parent in parents)])
    return times_s.popitem()


def _git(*words: str) -> str:
    """Git's output, or nothing if git fails or this tree is not itself a checkout."""
    if not (_ROOT / ".git").exists():
        return ""
    # With --git-dir, git also reads another user's checkout, as `sudo pip install .` needs.
    command = ["git", "--no-optional-locks", "--git-dir=.git", "-c", "log.showSignature=false", *words]
    with suppress(OSError, subprocess.CalledProcessError):
        return subprocess.run(command, cwd=_ROOT, capture_output=True, text=True, check=True).stdout
    return ""


if __name__ == "__main__":
    print(version())

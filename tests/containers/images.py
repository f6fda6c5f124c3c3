"""Builds the Dockerfile's images into a folder, without a registry.

The base image is made of Debian's packages, and its pip takes the wheels that this machine's pip has fetched.
"""

import fcntl
import os
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from tests.support.peers import require_peer

ROOT = Path(__file__).parents[2]
TARGETS = ("edge", "sink", "server", "postgres")

_PYTHONS = {"bookworm": "3.11", "trixie": "3.13"}

VARIABLE = "TIDEGATE_TEST_IMAGES"
"""A folder that keeps the images between runs. Each engine then adds the checkout's current source to them."""


def run(*command, **options):
    """Return the output of a command that must succeed."""
    done = subprocess.run(list(map(str, command)), capture_output=True, text=True, check=False, **options)
    assert done.returncode == 0, f"{command}\n{done.stdout[-3000:]}\n{done.stderr[-3000:]}"
    return done.stdout.strip()


def fetch_wheels(directory, machine, debian="bookworm"):
    """Download the images' libraries for the Python of a Debian release, and the C library of Debian 12."""
    libraries = run(sys.executable, ROOT / "packaging/container/requirements.py", ROOT / "pyproject.toml", "all")
    platforms = [f"--platform=manylinux{tag}_{machine}" for tag in ("2014", *(f"_2_{n}" for n in range(17, 37)))]
    options = ["--only-binary=:all:", f"--python-version={_PYTHONS[debian]}", *platforms, f"--dest={directory}"]
    run(sys.executable, "-m", "pip", "download", *options, "hatchling", *libraries.splitlines())


def build_once(folder, debian="bookworm"):
    """Build the images unless the folder has them. Another process that needs them waits."""
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (folder / "complete").exists():
            if "localhost/base" not in _buildah(folder, "images"):
                _build_base(folder, debian)
            commit = _commit()
            _build_targets(folder, debian)
            (folder / "complete").write_text(commit)


def built_image(target, debian="bookworm"):
    """Return an image's name in its folder. An engine can use the folders of several Debian releases."""
    return f"built-{target}" if debian == "bookworm" else f"{debian}-{target}"


def has_current_source(folder):
    """Whether the images are known to be built from the checkout as it is now."""
    built = (folder / "complete").read_text()
    return VARIABLE not in os.environ or (built == _commit() and not built.endswith("-dirty"))


def _commit():
    return run("git", "describe", "--always", "--dirty", cwd=ROOT)


def _buildah(folder, *arguments):
    storage = [f"--root={folder}/store", f"--runroot={folder}/run", "--storage-driver=overlay"]
    environment = os.environ | {"BUILDAH_ISOLATION": "chroot", "BUILDAH_FORMAT": "docker", "TMPDIR": str(folder)}
    # buildah keeps a cache in /var/lib/containers, wherever its storage is.
    isolated = ["unshare", "--mount", "sh", "-ec", 'mount -t tmpfs tmpfs /var/lib; exec "$@"', "-"]
    return run(*isolated, require_peer("buildah"), *storage, *arguments, env=environment)


def _build_base(folder, debian):
    base = folder / "base"
    shutil.rmtree(base, ignore_errors=True)
    with ThreadPoolExecutor() as pool:
        fetching = pool.submit(fetch_wheels, folder / "wheels", os.uname().machine, debian)
        options = ["--variant=apt", "--dpkgopt=force-unsafe-io", '--aptopt=Acquire::Languages "none"']
        run("unshare", "--mount", require_peer("mmdebstrap"), *options, "--skip=cleanup/apt/lists", debian, base)
        fetching.result()
    (base / "etc/pip.conf").write_text("[global]\nno-index = true\nfind-links = /wheels\n")
    container = _buildah(folder, "from", "scratch")
    _buildah(folder, "add", container, base, "/")
    _buildah(folder, "config", "--env=PATH=/usr/sbin:/usr/bin", container)
    _buildah(folder, "commit", "--disable-compression", "--rm", container, "base")
    shutil.rmtree(base)


def _build_targets(folder, debian):
    version = run(sys.executable, ROOT / "packaging/commit_version.py")
    options = ["--layers", "--pull-never", f"--volume={folder}/wheels:/wheels:ro", "--build-arg=BASE=localhost/base"]
    options.append(f"--build-arg=TIDEGATE_BUILD_VERSION={version}")

    def build(target):
        _buildah(folder, "build", *options, f"--target={target}", f"--tag={built_image(target, debian)}", ROOT)

    with ThreadPoolExecutor() as pool:
        list(pool.map(build, ("edge", "postgres")))  # they have no step in common
    build("server")
    build("sink")

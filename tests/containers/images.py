"""Builds the Dockerfile's images into a folder, without a registry.

The base images are made of Debian's packages. In them, pip takes the wheels that this machine's pip has fetched, and
curl trusts the certificate authorities that this machine trusts.
"""

import fcntl
import os
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from tests.support.peers import require_peer

ROOT = Path(__file__).parents[2]
TARGETS = ("edge", "sink", "server", "postgres")

_EDGE_DEBIAN = "trixie"

VARIABLE = "TIDEGATE_TEST_IMAGES"
"""A folder that keeps the images between runs. Each engine then adds the checkout's current source to them."""


def run(*command, **options):
    """Return the output of a command that must succeed."""
    done = subprocess.run(list(map(str, command)), capture_output=True, text=True, check=False, **options)
    assert done.returncode == 0, f"{command}\n{done.stdout[-3000:]}\n{done.stderr[-3000:]}"
    return done.stdout.strip()


def fetch_wheels(directory, machine):
    """Download the images' libraries for the C library of Debian 12."""
    libraries = run(sys.executable, ROOT / "packaging/container/requirements.py", ROOT / "pyproject.toml", "all")
    platforms = [f"--platform=manylinux{tag}_{machine}" for tag in ("2014", *(f"_2_{n}" for n in range(17, 37)))]
    options = ["--only-binary=:all:", *platforms, f"--dest={directory}"]
    run(sys.executable, "-m", "pip", "download", *options, "hatchling", *libraries.splitlines())


def build_once(folder, debian="bookworm", targets=TARGETS):
    """Build the images unless the folder has them. Another process that needs them waits."""
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (folder / "complete").exists():
            with ThreadPoolExecutor() as pool:
                fetching = pool.submit(fetch_wheels, folder / "wheels", os.uname().machine)
                releases = {_EDGE_DEBIAN if target == "edge" else debian for target in targets}
                list(pool.map(partial(_build_base, folder), releases))
                fetching.result()
            commit = _commit()
            _build_targets(folder, debian, targets)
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
    if f"localhost/{debian}-base" in _buildah(folder, "images"):
        return
    base = folder / f"{debian}-base"
    shutil.rmtree(base, ignore_errors=True)
    options = ["--variant=apt", "--dpkgopt=force-unsafe-io", '--aptopt=Acquire::Languages "none"']
    run("unshare", "--mount", require_peer("mmdebstrap"), *options, "--skip=cleanup/apt/lists", debian, base)
    shutil.copy("/etc/ssl/certs/ca-certificates.crt", base / "etc/curl-ca.crt")
    (base / "etc/pip.conf").write_text("[global]\nno-index = true\nfind-links = /wheels\n")
    container = _buildah(folder, "from", f"--name={base.name}", "scratch")
    _buildah(folder, "add", container, base, "/")
    _buildah(folder, "config", "--env=PATH=/usr/sbin:/usr/bin", "--env=CURL_CA_BUNDLE=/etc/curl-ca.crt", container)
    _buildah(folder, "commit", "--disable-compression", "--rm", container, base.name)
    shutil.rmtree(base)


def _build_targets(folder, debian, targets):
    version = run(sys.executable, ROOT / "packaging/commit_version.py")
    options = ["--layers", "--pull-never", f"--volume={folder}/wheels:/wheels:ro"]
    options += [f"--build-arg=BASE=localhost/{debian}-base", f"--build-arg=EDGE_BASE=localhost/{_EDGE_DEBIAN}-base"]
    options.append(f"--build-arg=TIDEGATE_BUILD_VERSION={version}")

    def build(chain):
        for target in (target for target in chain if target in targets):
            _buildah(folder, "build", *options, f"--target={target}", f"--tag={built_image(target, debian)}", ROOT)

    with ThreadPoolExecutor() as pool:
        list(pool.map(build, (["edge"], ["postgres", "server", "sink"])))  # the two have no step in common

"""Builds this checkout's Debian packages and their signed repository, and serves it to a lab."""

import hashlib
import re
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Final

from tests.machines.lab import DEBIAN, TEST_ADDRESS, Lab
from tests.machines.roots import CHECKOUT, cached, run
from tests.support.commits import V0_6_0, Release
from tests.support.peers import require_peer

KEY: Final = "packages@example.com"
INTERPRETER: Final = "tidegate-edge-deps-py"
LIBRARIES: Final = "tidegate-edge-deps-"
"""The name of each package, without its hash."""
_PUBLISH: Final = """
import pathlib, sys, repository
folder, key, *files = sys.argv[1:]
repository.publish(pathlib.Path(folder), list(map(pathlib.Path, files)), key)
"""

Fault = tuple[str, str]
"""A file of the edge's code, and the code that is appended to it."""
CRASHES: Final[Fault] = (
    "tidegate_edge/service.py",
    "async def run(*_, **__):\n    raise RuntimeError('this version crashes')\n",
)
CANNOT_CONNECT: Final[Fault] = (
    "tidegate_edge/uplink/connector.py",
    "async def _fail(*_):\n    raise BrokerUnreachable('this version cannot connect')\nConnector.open = _fail\n",
)
ACCEPTS_NOTHING: Final[Fault] = (
    "tidegate_edge/devices/access.py",
    "DeviceAccess.may_publish = lambda self, client, topic: self._allows(client, Right.WRTIE, topic)\n",
)
STORES_NOTHING: Final[Fault] = ("tidegate_edge/devices/router.py", "Router._find = lambda *_: None\n")


class Packages:
    """The folder that `make packages` writes, with a signing key that lasts as long as the `with` block."""

    def __init__(self, dist: Path) -> None:
        self.dist = dist
        self.repository = dist / "apt"
        self.resumed_bytes = 0
        """The bytes that machines did not have to download again."""
        self.downloads: list[str] = []
        """The name of each package that a machine has requested."""
        self.architecture = run(require_peer("dpkg"), "--print-architecture")

    def __enter__(self) -> Packages:
        require_peer("apt-ftparchive")
        self._keyring = tempfile.TemporaryDirectory()  # the path of the agent's socket must be short
        self.keyring = self._keyring.name
        options = ("--homedir", self.keyring, "--batch", "--passphrase=", "--quick-generate-key")
        run(require_peer("gpg"), *options, KEY, "ed25519", "sign", "never")
        return self

    def __exit__(self, *_: object) -> None:
        subprocess.run(["gpgconf", "--homedir", self.keyring, "--kill", "all"], check=False)
        self._keyring.cleanup()

    def build(self, *roles: str, version: str = "", architecture: str = "", url: str = "") -> None:
        """Build `edge` or `server`, and add them to the repository. `version` replaces that of the commit."""
        targets = [f"{role}:{architecture or self.architecture}" for role in roles]
        self._build(CHECKOUT, version, self.dist, *([f"--apt-url={url}"] if url else []), *targets)

    def publish_release(self, release: Release) -> None:
        """Add an earlier release's packages for the lab's system, which that release's own code builds once."""
        system = f"{DEBIAN}:{self.architecture}" if release <= V0_6_0 else self.architecture

        def build(folder: Path) -> None:
            run("cp", "-r", release.tree(), tree := folder / "source")  # a build writes into its tree
            self._build(tree, release.version, folder, f"edge:{system}", f"server:{system}")
            run("rm", "-r", tree, folder / "apt")

        self._publish(*cached("packages", (release.commit, system), build).glob("*/*.deb"))

    def _build(self, tree: Path, version: str, dist: Path, *words: str) -> None:
        environment = ("env", f"GNUPGHOME={self.keyring}", f"TIDEGATE_BUILD_VERSION={version}")
        options = ("--fast", f"--dist={dist}", f"--signing-key={KEY}")
        # Each tree has constraints of its own.
        run(
            "env",
            "-u",
            "UV_CONSTRAINT",
            *environment,
            sys.executable,
            tree / "packaging/debian/build.py",
            *options,
            *words,
        )

    def publish_edge(self, version: str, fault: Fault | None = None, *, changing: Sequence[str] = ()) -> None:
        """Add another version of `tidegate-edge` to the repository, by repacking the one that was built last.

        `changing` may have `INTERPRETER` and `LIBRARIES`. The version then depends on a new package of that kind.
        """
        (built,) = (file for file in self.files("edge") if file.name.startswith("tidegate-edge_"))
        with tempfile.TemporaryDirectory() as directory:
            tree = Path(directory, "tree")
            run("dpkg-deb", "--raw-extract", built, tree)
            (about,) = tree.glob("usr/lib/tidegate/lib/*/site-packages/tidegate-*.dist-info")
            for file, pattern in ((tree / "DEBIAN/control", "[^-]+"), (about / "METADATA", ".+")):
                file.write_text(re.sub(f"(?m)^Version: {pattern}", f"Version: {version}", file.read_text(), count=1))
            about.rename(about.with_name(f"tidegate-{version}.dist-info"))
            if fault is not None:
                module = about.parent / fault[0]
                module.write_text(module.read_text() + fault[1])
            for prefix in changing:
                (package,) = self.dist.glob(f"debian-{self.architecture}/{prefix}{'?' * 8}_*.deb")
                old, new = package.name.partition("_")[0], prefix + hashlib.sha256(version.encode()).hexdigest()[:8]
                run("dpkg-deb", "--raw-extract", package, other := Path(directory, new))
                for one in (tree, other):
                    _rename(one, old, new)
                self._publish(_pack(other, package.name.replace(old, new)))
            self._publish(_pack(tree, re.sub("_[^-]+", f"_{version}", built.name, count=1)))

    def _publish(self, *files: Path) -> None:
        environment = ("env", f"GNUPGHOME={self.keyring}", f"PYTHONPATH={CHECKOUT}/packaging/debian")
        run(*environment, sys.executable, "-c", _PUBLISH, self.repository, KEY, *files)

    def files(self, role: str, architecture: str = "") -> list[Path]:
        """The package that was built last, and those of its dependencies."""
        return sorted(self.dist.glob(f"debian-{architecture or self.architecture}/tidegate-{role}*.deb"))

    @contextmanager
    def served(self, lab: Lab) -> Iterator[None]:
        """Serve the repository at the test's address, with a static web server."""
        with lab.network.inside():
            server = ThreadingHTTPServer((TEST_ADDRESS, 80), partial(_QuietHandler, self))
        with server:
            threading.Thread(target=server.serve_forever).start()
            try:
                yield
            finally:
                server.shutdown()


def _rename(tree: Path, old: str, new: str) -> None:
    """Replace a package's name in all names, links and files. Programs stay intact, because both are equally long."""
    for path in sorted(tree.rglob("*"), reverse=True):
        if path.is_symlink():
            target = str(path.readlink())
            path.unlink()
            path.symlink_to(target.replace(old, new))
        elif path.is_file():
            path.write_bytes(path.read_bytes().replace(old.encode(), new.encode()))
        elif path.name == old:
            path.rename(path.with_name(new))


def _pack(tree: Path, name: str) -> Path:
    (tree / "DEBIAN/md5sums").unlink()
    run("dpkg-deb", "--root-owner-group", "-Zzstd", "-z1", "--build", tree, package := tree.with_name(name))
    return package


class _QuietHandler(SimpleHTTPRequestHandler):
    def __init__(self, packages: Packages, *arguments) -> None:
        self._packages = packages
        super().__init__(*arguments, directory=packages.repository)

    def do_GET(self) -> None:
        """Like other web servers, serve the rest of a package to a client that has its beginning."""
        if self.path.endswith(".deb"):
            self._packages.downloads.append(Path(self.path).name.partition("_")[0])
        if not (self.path.endswith(".deb") and (rest := re.fullmatch(r"bytes=(\d+)-", self.headers.get("Range", "")))):
            return super().do_GET()
        content, start = Path(self.translate_path(self.path)).read_bytes(), int(rest[1])
        self._packages.resumed_bytes += start
        self.send_response(206 if start < len(content) else 416)
        self.send_header("Content-Range", f"bytes {start}-{len(content) - 1}/{len(content)}")
        self.send_header("Content-Length", str(len(content[start:])))
        self.end_headers()
        return self.wfile.write(content[start:])

    def log_message(self, *_: object) -> None:
        pass

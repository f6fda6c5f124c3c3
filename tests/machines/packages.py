"""Builds this checkout's Debian packages and their signed repository, and serves it to a lab."""

import re
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Final

from tests.machines.lab import DEBIAN, TEST_ADDRESS, Lab
from tests.machines.roots import CHECKOUT, run
from tests.support.peers import require_peer

KEY: Final = "packages@example.com"
_PUBLISH: Final = """
import pathlib, sys, deb, repository
folder, debian, file, key = sys.argv[1:]
repository.publish(pathlib.Path(folder), {deb.DEBIAN[debian][0]: [pathlib.Path(file)]}, key)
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

    def build(
        self,
        *roles: str,
        version: str = "",
        architecture: str = "",
        releases: tuple[int, ...] = (DEBIAN,),
        tree: Path = CHECKOUT,
        url: str = "",
    ) -> None:
        """Build `edge` or `server`, and add them to the repository. `version` replaces that of the commit."""
        targets = [f"{role}:{one}:{architecture or self.architecture}" for role in roles for one in releases]
        environment = ("env", f"GNUPGHOME={self.keyring}", f"TIDEGATE_BUILD_VERSION={version}")
        options = ("--fast", f"--dist={self.dist}", f"--signing-key={KEY}", *([f"--apt-url={url}"] if url else []))
        run(*environment, sys.executable, tree / "packaging/debian/build.py", *options, *targets)

    def publish_edge(self, version: str, fault: Fault | None = None, *, new_libraries: bool = False) -> None:
        """Add another version of `tidegate-edge` to the repository, by repacking the one that was built last."""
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
            if new_libraries:
                (libraries,) = (file for file in self.files("edge") if "-deps-" in file.name)
                old, other = libraries.name.partition("_")[0], Path(directory, "libraries")
                new = f"tidegate-edge-deps-{version.replace('.', 'x')}"
                run("dpkg-deb", "--raw-extract", libraries, other)
                for folder in ("usr/lib", "usr/share/doc"):
                    (other / folder / old).rename(other / folder / new)
                for file in (*other.glob("DEBIAN/*"), tree / "DEBIAN/control", about.parent / "dependencies.pth"):
                    file.write_text(file.read_text().replace(old, new))
                self._publish(other, libraries.name.replace(old, new))
            self._publish(tree, re.sub("_[^-]+", f"_{version}", built.name, count=1))

    def _publish(self, tree: Path, name: str) -> None:
        (tree / "DEBIAN/md5sums").unlink()
        run("dpkg-deb", "--root-owner-group", "-Zzstd", "-z1", "--build", tree, package := tree.with_name(name))
        environment = ("env", f"GNUPGHOME={self.keyring}", f"PYTHONPATH={CHECKOUT}/packaging/debian")
        run(*environment, sys.executable, "-c", _PUBLISH, self.repository, DEBIAN, package, KEY)

    def files(self, role: str, architecture: str = "", debian: int = DEBIAN) -> list[Path]:
        """The package that was built last, and that of its dependencies."""
        return sorted(self.dist.glob(f"debian-{debian}-{architecture or self.architecture}/tidegate-{role}*.deb"))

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


class _QuietHandler(SimpleHTTPRequestHandler):
    def __init__(self, packages: Packages, *arguments) -> None:
        self._packages = packages
        super().__init__(*arguments, directory=packages.repository)

    def do_GET(self) -> None:
        """Like other web servers, serve the rest of a package to a client that has its beginning."""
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

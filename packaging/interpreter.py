"""Makes the Python that the Debian packages and the container images carry.

It is conda-forge's build, with the three libraries of which Debian 12 has no usable version: OpenSSL, expat and
mpdecimal. The other libraries, the trusted certificate authorities, openssl.cnf and the time zones are the system's.
interpreter.lock pins each download by its SHA-256. Nothing that is downloaded runs here, and only the standard library
is used, so any machine can make the interpreter of any architecture.
"""

import argparse
import hashlib
import http.client
import io
import json
import re
import struct
import sys
import tarfile
import tempfile
import urllib.error
import urllib.request
import zipfile
from collections.abc import Iterable, Iterator, Mapping
from compression import zstd
from dataclasses import dataclass
from pathlib import Path, PurePosixPath
from typing import Any, Final, Self

VERSION: Final = "3.15"
PROGRAM: Final = f"bin/python{VERSION}"
"""The interpreter, below its prefix. `bin/python` and `bin/python3` are links to it."""
LIBRARY: Final = f"lib/python{VERSION}"
"""The standard library, below the prefix."""
DEBIAN_PACKAGES: Final = (
    *("libc6", "libgcc-s1", "libbz2-1.0", "libffi8", "liblzma5", "libsqlite3-0", "libuuid1", "libzstd1", "zlib1g"),
    *("ca-certificates", "tzdata"),
)
"""What the interpreter needs of the system. Debian 12 and 13 use the same names."""
LOCK: Final = Path(__file__).with_suffix(".lock")
CACHE: Final = Path(__file__).resolve().parents[1] / "build/interpreter"

_CHANNEL: Final = "https://conda.anaconda.org/conda-forge"
_PLATFORMS: Final = {"amd64": "linux-64", "arm64": "linux-aarch64"}
_MACHINES: Final = {"amd64": "x86_64", "arm64": "aarch64"}
_LAYOUT: Final = 1
"""Raise this when a change to this file's code changes what `lay_out` writes."""
_BUNDLED: Final = {
    "openssl": ("libcrypto.so.3", "libssl.so.3"),
    "libexpat": ("libexpat.so.1",),
    "libmpdec": ("libmpdec.so.4",),
}
_UNUSED: Final = (
    *("**/__pycache__/**", "site-packages/**", "config-*/**", "*.orig", "_sysconfigdata_*_conda_*", "test/**"),
    *("curses/**", "ensurepip/**", "idlelib/**", "pydoc_data/**", "tkinter/**", "turtle.py", "turtledemo/**"),
    *(f"lib-dynload/{name}*" for name in ("_ctypes_test", "_curses", "_test", "_tkinter", "_xxtest", "readline", "xx")),
)
_LINKS: Final = {
    "bin/python": f"python{VERSION}",
    "bin/python3": f"python{VERSION}",
    "ssl/cert.pem": "/etc/ssl/certs/ca-certificates.crt",
    "ssl/certs": "/etc/ssl/certs",
    "ssl/openssl.cnf": "/etc/ssl/openssl.cnf",
    "lib/ossl-modules": "/usr/lib/{machine}-linux-gnu/ossl-modules",  # the providers that openssl.cnf may activate
    "share/zoneinfo": "/usr/share/zoneinfo",
}


class InterpreterError(Exception):
    """The interpreter can't be made. The message says why."""


@dataclass(frozen=True, slots=True)
class Pin:
    """A conda package in the lock."""

    name: str
    version: str
    url: str
    sha256: str

    @classmethod
    def parse(cls, line: str) -> Self:
        """Read a line of the lock, which has conda's explicit form: URL#SHA256."""
        if not (found := re.fullmatch(r"(\S+/([^/]+)-([^/-]+)-[^/-]+\.conda)#([0-9a-f]{64})", line)):
            raise InterpreterError(f"{LOCK} has a line that is not URL#SHA256: {line}")
        return cls(name=found[2], version=found[3], url=found[1], sha256=found[4])


def pins(architecture: str) -> list[Pin]:
    """The packages that make up the interpreter for a Debian architecture."""
    lines = LOCK.read_text(encoding="utf-8").splitlines()
    return [Pin.parse(line) for line in lines if f"/{_PLATFORMS[architecture]}/" in line]


def fingerprint(architecture: str) -> str:
    """A hash that changes whenever `lay_out` would write other files for the same prefix."""
    checksums = [pin.sha256 for pin in pins(architecture)]
    return hashlib.sha256(repr((_LAYOUT, _BUNDLED, _UNUSED, _LINKS, checksums)).encode()).hexdigest()


def licences(architecture: str) -> str:
    """The text of a copyright file, with the name, the version and the licence of each package."""
    sections = []
    for pin in pins(architecture):
        about = _read(fetch(pin), "info")
        texts = [about[name].decode() for name in sorted(about) if name.startswith("info/licenses/")]
        title = f"==== {pin.name} {pin.version} ===="
        sections.append("\n\n".join([title, json.loads(about["info/index.json"])["license"], *texts]) + "\n")
    return "\n".join(sections)


def lay_out(architecture: str, tree: Path, prefix: str) -> Path:
    """Write the interpreter, without bytecode, to `prefix` below `tree`. Return that folder.

    It finds the system's certificate authorities and time zones only when it runs from the absolute path `prefix`.
    """
    if not re.fullmatch(r"(/[\w.+-]+)+", prefix, re.ASCII):
        raise InterpreterError(f"the prefix must be an absolute path of letters, digits and ._+-, but it is {prefix!r}")
    home = tree / prefix.lstrip("/")
    for pin in pins(architecture):
        package = fetch(pin)
        about = _read(package, "info")
        # Vulnerability scanners find a conda package's name and version in this record.
        record = json.loads(about["info/index.json"]) | {"url": pin.url, "sha256": pin.sha256}
        _write(home / "conda-meta" / f"{PurePosixPath(pin.url).stem}.json", json.dumps(record, indent=2).encode())
        listed = json.loads(about["info/paths.json"])["paths"]
        placeholders = {file["_path"]: file["prefix_placeholder"] for file in listed if "prefix_placeholder" in file}
        for name, original in _read(package, "pkg").items():
            if _is_carried(pin.name, name):
                content = _strip(original) if original.startswith(b"\x7fELF") else original
                if name in placeholders:
                    content = _relocate(content, placeholders[name].encode(), prefix.encode())
                _write(home / name, content)
    (home / PROGRAM).chmod(0o755)
    (home / LIBRARY / "site-packages").mkdir()
    for name, target in _LINKS.items():
        (home / name).parent.mkdir(exist_ok=True)
        (home / name).symlink_to(target.format(machine=_MACHINES[architecture]))
    return home


def _write(file: Path, content: bytes) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    file.write_bytes(content)


def fetch(pin: Pin, cache: Path = CACHE) -> bytes:
    """The checked contents of a package. It is downloaded unless the cache has an intact copy."""
    file = cache / f"{pin.sha256}.conda"
    if file.exists() and hashlib.sha256(content := file.read_bytes()).hexdigest() == pin.sha256:
        return content
    content = _download(pin.url)
    if (actual := hashlib.sha256(content).hexdigest()) != pin.sha256:
        raise InterpreterError(
            f"{pin.url} has the SHA-256 {actual}, but {LOCK.name} pins {pin.sha256}. "
            "The download was damaged or replaced, so it is not used."
        )
    cache.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=cache) as directory:
        (complete := Path(directory, file.name)).write_bytes(content)
        complete.replace(file)
    return content


def _download(url: str) -> bytes:
    try:
        with urllib.request.urlopen(url, timeout=60) as response:
            return bytes(response.read())
    except urllib.error.HTTPError as error:
        error.close()
        raise InterpreterError(f"can't download {url}: {error}") from error
    except (OSError, http.client.HTTPException) as error:
        raise InterpreterError(f"can't download {url}: {error}. Check the network, and try again.") from error


def _read(package: bytes, section: str) -> dict[str, bytes]:
    """The files in the section `info` or `pkg` of a conda package. A link to a file counts as a copy of it."""
    with zipfile.ZipFile(io.BytesIO(package)) as outer:
        (name,) = (name for name in outer.namelist() if name.startswith(f"{section}-"))
        unpacked = zstd.decompress(outer.read(name))
    with tarfile.open(fileobj=io.BytesIO(unpacked)) as inner:
        files = {
            member.name: file.read() for member in inner if member.isfile() and (file := inner.extractfile(member))
        }
        links = {one.name: str(PurePosixPath(one.name).parent / one.linkname) for one in inner if one.issym()}
    return files | {name: files[target] for name, target in links.items() if target in files}


def _is_carried(package: str, name: str) -> bool:
    if package != "python":
        return name.removeprefix("lib/") in _BUNDLED[package]
    path = PurePosixPath(name)
    is_unused = any(path.full_match(f"{LIBRARY}/{pattern}") for pattern in _UNUSED)
    return name == PROGRAM or (path.is_relative_to(LIBRARY) and not is_unused)


def _relocate(content: bytes, placeholder: bytes, prefix: bytes) -> bytes:
    """Replace the long path at which conda-forge built a file, as conda does when it installs one.

    In a program, nothing may move, so each C string that becomes shorter is padded with null bytes.
    """
    if len(prefix) > len(placeholder):
        raise InterpreterError(f"the prefix {prefix.decode()} is longer than {len(placeholder)} characters")
    if not content.startswith(b"\x7fELF"):
        return content.replace(placeholder, prefix)
    string = re.escape(placeholder) + rb"[^\0]*"
    return re.sub(string, lambda found: found[0].replace(placeholder, prefix).ljust(len(found[0]), b"\0"), content)


def _strip(elf: bytes) -> bytes:
    """Remove the debugging information and the symbol table from a 64-bit, little-endian ELF file.

    They are four fifths of the interpreter, and binutils' `strip` handles only its own machine's architecture. The
    loader reads only the segments, so the file is truncated after the last one. The table of sections is then appended
    again, because Python's profiler and debugger find a running interpreter's state through it. A section that was
    removed becomes an empty entry, so that the others keep their numbers.
    """
    segments_at, sections_at = struct.unpack_from("<QQ", elf, 0x20)
    segment_size, segments, section_size, sections, names_index = struct.unpack_from("<5H", elf, 0x36)
    end = max(sum(struct.unpack_from("<8xQ16xQ", elf, segments_at + n * segment_size)) for n in range(segments))
    kept, table = bytearray(elf[:end]), bytearray()
    for number in range(sections):
        entry = bytearray(elf[sections_at + number * section_size :][:section_size])
        flags, offset, size = struct.unpack_from("<8xQ8xQQ", entry)
        if number == names_index:
            struct.pack_into("<Q", entry, 0x18, len(kept))
            kept += elf[offset : offset + size]
        is_loaded = flags & 0x2  # SHF_ALLOC
        table += entry if is_loaded or number == names_index else bytes(section_size)
    kept += bytes(-len(kept) % 8)
    struct.pack_into("<Q", kept, 0x28, len(kept))
    return bytes(kept + table)


def newest(builds: Mapping[str, Mapping[str, Any]]) -> list[str]:
    """Choose the newest release of Python `VERSION`, and the newest bundled libraries that it accepts.

    `builds` maps file names to their records in a channel's index. The result is a list of those names.
    """

    def choose(name: str, candidates: Iterable[str]) -> str:
        order = {
            file: (_numbers(builds[file]["version"]), builds[file]["build_number"], builds[file].get("timestamp", 0))
            for file in candidates
        }
        if not order:
            raise InterpreterError(f"conda-forge has no suitable build of {name}")
        return max(order, key=order.__getitem__)

    def matching(pattern: str) -> Iterator[str]:
        return (file for file in builds if re.fullmatch(rf"{pattern}\.conda", file))

    # The pattern leaves out release candidates, and the free-threaded and debug builds.
    python = choose("python", matching(rf"python-{re.escape(VERSION)}\.\d+-h[0-9a-f]+_\d+_cp\d+"))
    chosen = [python]
    for name in _BUNDLED:
        ranges = (re.fullmatch(rf"{name} >=([\d.]+),<([\d.]+)a0", line) for line in builds[python]["depends"])
        if not (accepted := next(filter(None, ranges), None)):
            raise InterpreterError(f"{python} does not state which versions of {name} it accepts")
        lowest, limit = map(_numbers, accepted.groups())
        releases = matching(rf"{name}-[\d.]+-\w+")
        chosen.append(choose(name, (file for file in releases if lowest <= _numbers(builds[file]["version"]) < limit)))
    return chosen


def _numbers(version: str) -> tuple[int, ...]:
    return tuple(map(int, version.split(".")))


def update_lock() -> str:
    """Move the lock to conda-forge's newest builds, and return its text."""
    lines = ["# The Python that Tidegate carries. To update this file, run: python3 packaging/interpreter.py lock"]
    for platform in _PLATFORMS.values():
        builds = json.loads(zstd.decompress(_download(f"{_CHANNEL}/{platform}/repodata.json.zst")))["packages.conda"]
        lines += [f"{_CHANNEL}/{platform}/{file}#{builds[file]['sha256']}" for file in newest(builds)]
    LOCK.write_text(text := "\n".join(lines) + "\n", encoding="utf-8")
    return text


def main() -> None:
    """Run a command."""
    parser = argparse.ArgumentParser(description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("lock", help="move interpreter.lock to conda-forge's newest builds")
    commands.add_parser("depends", help="print the Debian packages that the interpreter needs")
    writing = commands.add_parser("install", help="write the interpreter and its licences to a folder of this machine")
    writing.add_argument("architecture", choices=_PLATFORMS)
    writing.add_argument("prefix", help="the folder's absolute path")
    options = parser.parse_args()
    try:
        if options.command == "lock":
            print(update_lock(), end="")
        elif options.command == "depends":
            print(*DEBIAN_PACKAGES)
        else:
            home = lay_out(options.architecture, Path("/"), options.prefix)
            _write(home / "share/doc/python/copyright", licences(options.architecture).encode())
    except (InterpreterError, OSError) as error:
        sys.exit(f"error: {error}")


if __name__ == "__main__":
    main()

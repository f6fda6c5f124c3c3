"""Provides the key that signs the apt repository: the operator's, or one that the first build generates."""

import os
import re
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from deb import BuildError, run, write
from repository import KEY_NAME, export_key


@contextmanager
def signing_key(chosen: str | None, repository: Path) -> Iterator[str]:
    """Yield the name of a key with which gpg can sign meanwhile. Raises `BuildError` or `OSError`."""
    run("apt-ftparchive", "--version")
    published = repository / KEY_NAME
    if chosen:
        public = export_key(chosen)
        if published.exists() and _fingerprint(published.read_text()) != _fingerprint(public):
            print(f"warning: the signing key changes, so each machine needs the new {published}", file=sys.stderr)
        yield chosen
        return
    run("gpg", "--version")
    file = Path(os.environ.get("XDG_DATA_HOME") or Path.home() / ".local/share", "tidegate/apt-signing.key")
    with _temporary_keyring():
        if not file.exists():
            if traces := [one for one in (published, file.with_suffix(".asc")) if one.exists()]:
                raise _wrong_key(f"{file} is missing", traces)
            _generate(file)
        run("gpg", "--batch", "--import", file)
        key = _fingerprint(file.read_text())
        if published.exists() and _fingerprint(published.read_text()) != key:
            raise _wrong_key(f"{file} is another key", [published])
        yield key


def _wrong_key(problem: str, traces: list[Path]) -> BuildError:
    return BuildError(
        f"your machines trust the key in {traces[0]}, but {problem}.\n"
        "Restore that file from your backup, or name the key in your GnuPG keyring with SIGNING_KEY.\n"
        f"If the key is lost, delete {' and '.join(map(str, traces))}, build again, and give each machine the new key."
    )


@contextmanager
def _temporary_keyring() -> Iterator[None]:
    """Leave the user's keyring alone. The path of the agent's socket must be short, so TMPDIR is not used."""
    before = os.environ.get("GNUPGHOME", "")
    with tempfile.TemporaryDirectory(dir="/tmp", ignore_cleanup_errors=True) as home:
        os.environ["GNUPGHOME"] = home
        try:
            yield
        finally:
            os.environ["GNUPGHOME"] = before
            run("gpgconf", "--homedir", home, "--kill", "gpg-agent")


def _generate(file: Path) -> None:
    """The public half is saved too, so that a later build can tell a lost key from a first use."""
    name = "Tidegate packages"
    run("gpg", "--batch", "--passphrase=", "--quick-generate-key", name, "ed25519", "sign", "never")
    file.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.NamedTemporaryFile(dir=file.parent, buffering=0) as draft:
        draft.write(run("gpg", "--batch", "--armor", "--export-secret-keys").encode())
        os.fsync(draft.fileno())
        os.link(draft.name, file)  # unlike a rename, this never replaces the key of a simultaneous build
    write(file.with_suffix(".asc"), export_key(name))
    print(f"Created the signing key {file}. Back it up, and keep it secret.")
    print("A machine that trusts an earlier key does not accept this one.", flush=True)


def _fingerprint(armored: str) -> str:
    listing = run("gpg", "--batch", "--with-colons", "--show-keys", stdin=armored)
    return next(iter(re.findall(r"(?m)^fpr:+(\w+)", listing)), "")

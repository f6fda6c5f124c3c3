"""Applies the CA rotations that a component has learned to the CAs that it was configured to trust.

A rotation has two steps. The first adds a new CA, site CA and device CA, and the second retires the old three. A
component keeps the steps that it has verified in a file next to its certificate, because it may write there, and may
not write to `tls_authorities`. A step affects only a file that has one of the old CAs.
"""

from __future__ import annotations

import base64
import json
from collections.abc import Iterable, Sequence
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

from tidegate_runtime.files import file_stamp
from tidegate_runtime.tls.certificates import subject_and_key
from tidegate_wire.errors import ConfigError


class Authorities(NamedTuple):
    """One generation of a gateway's CAs, as DER certificates."""

    main: bytes
    sites: bytes
    devices: bytes


class Step(NamedTuple):
    """One step of a rotation. The steps of all rotations are numbered from 1, so an even one retires."""

    number: int
    old: Authorities
    new: Authorities
    signed: str

    @property
    def retires(self) -> bool:
        """Whether the old CAs are no longer trusted after this step."""
        return self.number % 2 == 0

    @classmethod
    def unverified(cls, signed: str) -> Step:
        """Parse a signed step without verifying it. Raises `ValueError` if it is not one."""
        try:
            body = json.loads(base64.urlsafe_b64decode(signed.partition(".")[0] + "=="))
            old, new = (Authorities(*map(base64.b64decode, body[name])) for name in ("old", "new"))
            if body["kind"] != "rotate" or not isinstance(body["step"], int) or not signed.isprintable():
                raise ValueError("it is another statement")
            for der in (*old, *new):
                subject_and_key(der)
        except (KeyError, TypeError, RecursionError) as error:
            raise ValueError("a field is missing or has the wrong type") from error
        return cls(body["step"], old, new, signed)


def steps_file(certificate: Path) -> Path:
    """Return where the component with this certificate keeps its steps."""
    return Path(certificate).with_suffix(".trust")


def read_steps(file: Path | None) -> Sequence[Step]:
    """Return the steps in a file, or none if it does not exist. Raises `ConfigError` if it can't be read."""
    stamp = file and file_stamp(file)
    return _read_steps(file, stamp) if file and stamp else ()


@lru_cache(maxsize=8)
def _read_steps(file: Path, _stamp: object) -> Sequence[Step]:
    try:
        return tuple(map(Step.unverified, file.read_text(encoding="ascii").split()))
    except (OSError, ValueError) as error:
        hint = "restore it; without it, the component trusts the CAs in tls_authorities until it reaches a bridge"
        raise ConfigError(f"the CA rotations in {file} can't be read: {error}", hint=hint) from error


def encode_steps(steps: Iterable[Step]) -> bytes:
    """Return the content of a file of steps."""
    return "".join(f"{step.signed}\n" for step in steps).encode()


def last_number(steps: Sequence[Step]) -> int:
    """Return the number of the newest step, or 0."""
    return steps[-1].number if steps else 0


def trusted_after(configured: Iterable[bytes], steps: Iterable[Step]) -> list[bytes]:
    """Return the CAs that are trusted after the steps. A CA is identified by its name and key."""
    trusted = {subject_and_key(der): der for der in configured}
    for step in steps:
        for old, new in zip(step.old, step.new, strict=True):
            if subject_and_key(old) in trusted:
                trusted.setdefault(subject_and_key(new), new)
                if step.retires:
                    del trusted[subject_and_key(old)]
    return list(trusted.values())


def retired_issuers(steps: Iterable[Step]) -> frozenset[bytes]:
    """Return the names of the retired CAs, as they appear in `Serial.issuer`."""
    return frozenset(subject_and_key(der)[0] for step in steps if step.retires for der in step.old)

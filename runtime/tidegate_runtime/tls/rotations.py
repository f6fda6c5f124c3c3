"""Applies the CA rotations that a component has learned to the CAs that it was configured to trust.

A rotation has two steps. The first adds a new CA, site CA and device CA, and the second retires the old three. A
component keeps the steps that it has verified in a file next to its certificate, because it may write there, and may
not write to `tls_authorities`. A step affects only a file that has one of the old CAs.

The second step may abandon the rotation instead. It then leads from the new CAs back to the old ones. Clients may have
certificates from the abandoned CAs, so those stay trusted until the next retirement.
"""

import base64
import json
from collections.abc import Iterable, Iterator, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Final, NamedTuple

from tidegate_runtime.files import file_stamp
from tidegate_runtime.tls.certificates import subject_and_key
from tidegate_wire.errors import ConfigError

ABANDONED: Final = "abandoned"
"""The name in the statement of a step that abandons a rotation."""
STUCK: Final = -1
"""The progress of a component that has followed an abandoned rotation, and is too old to learn any later step."""


class Authorities(NamedTuple):
    """One generation of a gateway's CAs, as DER certificates."""

    main: bytes
    sites: bytes
    devices: bytes


class Step(NamedTuple):
    """One step of a rotation. The steps of all rotations are numbered from 1, so an even one ends a rotation."""

    number: int
    old: Authorities
    new: Authorities
    signed: str
    abandons: bool = False

    @property
    def introduces(self) -> bool:
        """Whether this step begins a rotation."""
        return self.number % 2 == 1

    @property
    def signing(self) -> Authorities:
        """The CAs that sign this step, and the certificates of servers until the next step."""
        return self.old if self.introduces else self.new

    @property
    def retires(self) -> bool:
        """Whether the old CAs are no longer trusted after this step."""
        return not self.introduces and not self.abandons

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
        return cls(body["step"], old, new, signed, body["step"] % 2 == 0 and body.get("name") == ABANDONED)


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
    for step, replaced in replacements(steps):
        known, added = ([step.new], step.old) if step.abandons else (replaced, step.new)
        for new, *olds in zip(added, *known, strict=True):
            if found := trusted.keys() & map(subject_and_key, olds):
                trusted.setdefault(subject_and_key(new), new)
                if step.retires:
                    trusted = {key: der for key, der in trusted.items() if key not in found}
    return list(trusted.values())


def retired_issuers(steps: Iterable[Step]) -> frozenset[bytes]:
    """Return the names of the retired CAs, as they appear in `Serial.issuer`."""
    retired = (one for step, replaced in replacements(steps) if step.retires for one in replaced)
    return frozenset(subject_and_key(der)[0] for one in retired for der in one)


def replacements(steps: Iterable[Step]) -> Iterator[tuple[Step, list[Authorities]]]:
    """Yield each step with the CAs that it replaces: its old ones, and those abandoned since the last retirement."""
    abandoned: list[Authorities] = []
    for step in steps:
        replaced = [step.old, *abandoned]
        yield step, replaced
        abandoned = replaced if step.abandons else [] if step.retires else abandoned


def is_abandoned(number: object, steps: Iterable[Step]) -> bool:
    """Whether the step with this number has begun a rotation that was abandoned."""
    return any(step.abandons and step.number - 1 == number for step in steps)


def offered_steps(steps: Sequence[Step]) -> list[str]:
    """Return the steps for a client, which takes their count for the number of the last one.

    Version 0.3.0 gets stuck at the first step of an abandoned rotation. A client without steps may begin at any step
    that its CA has signed, so the very first step is withheld if it was abandoned.
    """
    shown = [step for step in steps if step.number > 1 or not is_abandoned(1, steps)]
    return [step.signed for step in (*[*shown[:1]] * (last_number(steps) - len(shown)), *shown)]

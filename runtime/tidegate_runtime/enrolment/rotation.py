"""Verifies the steps of CA rotations. No I/O.

The old CA signs the step that introduces its successor, and the successor signs the step that retires it. Until then,
the old CA may sign a step that abandons the successor. So a retired CA's key can add no step, and a step can travel
over any connection.
"""

from collections.abc import Iterable, Sequence
from contextlib import suppress

from cryptography import x509

from tidegate_runtime.enrolment.signing import DEVICE_CA_NAME, SITE_CA_NAME, Statement
from tidegate_runtime.tls.certificates import subject_and_key
from tidegate_runtime.tls.rotations import Step
from tidegate_wire.errors import RefusedError


def extended(known: Sequence[Step], configured: Sequence[bytes], offered: Iterable[object]) -> list[Step]:
    """Return the known steps, followed by those offered steps that validly continue them.

    `configured` are the CAs in `tls_authorities`. They decide only while no step is known.
    """
    steps = list(known)
    for signed in offered:
        with suppress(ValueError, RefusedError, x509.InvalidVersion):
            step = Step.unverified(str(signed))
            signer = step.signing.main
            if _follows(step, steps[-1]) if steps else _is_main_ca(signer, configured):
                Statement.verified(step.signed, [x509.load_der_x509_certificate(signer)])
                steps.append(step)
    return steps


def _follows(step: Step, last: Step) -> bool:
    if step.number != last.number + 1:
        return False
    if step.abandons:
        return (step.old, step.new) == (last.new, last.old)
    return (step.old, step.new) == (last.old, last.new) if step.retires else step.old == last.new


def _is_main_ca(signer: bytes, configured: Sequence[bytes]) -> bool:
    """An edge also trusts the device CA, but a bridge has that key, and must not be able to introduce a CA."""
    subject = subject_and_key(signer)[0]
    return signer in configured and not any(name.encode() in subject for name in (SITE_CA_NAME, DEVICE_CA_NAME))

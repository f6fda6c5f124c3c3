"""Defines the errors that a backup and the keeping of changes word differently.

IntegrityError
+-- UnrestorableError    a restore could not use the server's files, so they must replace no earlier copy
    +-- LostCaError      the CA's folder is gone
"""

from tidegate_admin.trust.ca.folder import lost_ca_hint
from tidegate_wire.errors import IntegrityError


class UnrestorableError(IntegrityError):
    """A restore could not use the server's files. `reason` says why, and the message adds that no backup was made."""

    def __init__(self, reason: str, *, hint: str) -> None:
        super().__init__(f"no backup was made, because {reason}", hint=hint)
        self.reason = reason


class LostCaError(UnrestorableError):
    """The CA's folder is gone, or has come back empty."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason, hint=lost_ca_hint())

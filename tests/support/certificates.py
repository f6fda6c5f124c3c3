"""Creates CAs and certificates for tests, in the same way as `tidegate pki`."""

from datetime import UTC, datetime, timedelta
from pathlib import Path

from tidegate_admin.trust.ca.authority import issue, make_authority
from tidegate_runtime.tls.identity import TlsIdentity

LOOPBACK = ("127.0.0.1", "localhost")


class Authority:
    """An authority of its own in a directory."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.certificate = make_authority(directory)

    def identity(
        self, name: str, *, hosts: tuple[str, ...] = LOOPBACK, age_days: float = 0, role: str | None = None
    ) -> TlsIdentity:
        """A new identity that trusts this authority; its certificate was made so long ago, for 30 days."""
        starts = datetime.now(UTC) - timedelta(days=age_days)
        issued = issue(self.directory, name, hosts=hosts, days=30, starts=starts, role=role)
        return TlsIdentity(issued.certificate, issued.key, self.certificate)


def tls_options(identity: TlsIdentity) -> list[str]:
    """The identity as options of a `tidegate` command."""
    return [
        *("--tls-certificate", str(identity.certificate)),
        *("--tls-key", str(identity.key)),
        *("--tls-authorities", str(identity.authorities)),
    ]


def identity_settings(identity: TlsIdentity) -> dict[str, Path]:
    return {"tls_certificate": identity.certificate, "tls_key": identity.key, "tls_authorities": identity.authorities}

"""Turns an operator's TLS and login options into a login to a cluster."""

from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from tidegate_admin.trust.contexts.option_names import FILE_OPTIONS
lazy from tidegate_admin.trust.contexts.store import Context
lazy from tidegate_runtime.kafka_client.login import Login
lazy from tidegate_runtime.tls.identity import TlsIdentity

type _Context = Context  # without this alias, a field of that type would load the lazy import


def tls_identity(certificate: Path | None, key: Path | None, authorities: Path | None) -> TlsIdentity | None:
    """Return the command's TLS identity, or None if no TLS option was given.

    Raises:
        ConfigError: some of them are missing, or a file can't be used.
    """
    identity = TlsIdentity.of(certificate, key, authorities)
    if identity is not None:
        identity.client_context()
    return identity


@dataclass(frozen=True, slots=True)
class LoginOptions:
    """The TLS and login options that a command was given."""

    given: Mapping[str, str]
    """The values by option name. None of them is a secret."""
    context_name: str | None = None
    """The value of --context."""
    context: _Context | None = None
    """The context that `find_cluster` has applied, if any."""

    def resolve(self) -> Login:
        """Build the login from the options.

        Raises:
            ConfigError: the options do not fit together, or a file can't be used.
        """
        settings = self.settings
        files = (Path(settings[name]) if name in settings else None for name in FILE_OPTIONS[:3])
        return Login.from_settings(settings, tls_identity(*files))

    @property
    def settings(self) -> dict[str, str]:
        """The options as a bridge's settings.

        With a login, --tls-authorities verifies the core and needs no certificate.
        """
        settings = dict(self.given)
        if "tls_authorities" in settings and not all(name.startswith("tls_") for name in settings):
            if not settings.keys() & {"tls_certificate", "tls_key"}:
                settings["core_authorities"] = settings.pop("tls_authorities")
            # With a properties file, the TLS options may be meant for another cluster.
            elif "client_properties" not in settings:
                settings["core_authorities"] = settings["tls_authorities"]
        return settings

    def words(self) -> list[str]:
        """Return the options as arguments for another command."""
        return [word for name, value in self.given.items() for word in (f"--{name.replace('_', '-')}", value)]

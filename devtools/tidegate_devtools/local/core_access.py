"""Holds the addresses of a core and the login to it, in the forms that each of the local processes needs."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Self

from tidegate_admin.trust.contexts.login import LoginOptions
from tidegate_admin.trust.contexts.option_names import FILE_OPTIONS
from tidegate_runtime.address import Address, AddressError
from tidegate_runtime.kafka_client.login import Login
from tidegate_runtime.tls.identity import TlsIdentity
from tidegate_wire.errors import ConfigError


@dataclass(frozen=True, slots=True)
class CoreAccess:
    """How to reach a core and log in to it."""

    addresses: str
    """HOST:PORT[,HOST:PORT...]"""
    options: Mapping[str, str] = field(default_factory=dict)
    """The TLS and login options of the `tidegate` command, by name. Paths are absolute, and no value is a secret."""

    @classmethod
    def from_options(cls, addresses: str, options: Mapping[str, str]) -> Self:
        """Check what the user gave, and make the paths usable from any directory.

        Raises:
            ConfigError: an address or the login is not valid.
        """
        try:
            Address.parse_list(addresses)
        except AddressError as error:
            raise ConfigError(f"--core: {error}") from error
        paths = {name: str(Path(value).absolute()) for name, value in options.items() if name in FILE_OPTIONS}
        access = cls(addresses, {**options, **paths})
        access.login()
        return access

    def login(self) -> Login:
        """Return the login for a client in this process. Raise ConfigError if one of its files can't be used."""
        return LoginOptions(self.options).resolve()

    def words(self) -> list[str]:
        """Return the arguments for a command such as `tidegate verify`."""
        return ["--core", self.addresses, *LoginOptions(self.options).words()]

    def client_settings(self, directory: Path) -> dict[str, str]:
        """Return the login as settings for a bridge, or for `Login.from_settings`.

        A bridge with `tls_certificate` would require TLS from the local edges too. So a client certificate is passed in
        a properties file, which is written to `directory`. It names the key's file, and does not copy the key.
        """
        login = self.login()
        if not isinstance(login.identity, TlsIdentity):
            return {name: value for name, value in LoginOptions(self.options).settings.items() if "tls_" not in name}
        assert login.believed is not None, "a TlsIdentity names its CAs"
        properties = {
            "security.protocol": "SSL",
            "ssl.endpoint.identification.algorithm": "https" if login.checks_hostname else "none",
            "ssl.ca.pem": login.believed.certificates().replace("\n", "\\n"),
            "ssl.certificate.location": str(login.identity.certificate),
            "ssl.key.location": str(login.identity.key),
        }
        path = directory / "client.properties"
        lines = (f"{name}={value}\n" for name, value in properties.items())
        path.write_text("".join(lines), encoding="utf-8")
        return {"client_properties": str(path)}

    def bridge_options(self, directory: Path) -> list[str]:
        """Return `client_settings` as arguments for `tidegate bridge`."""
        return LoginOptions(self.client_settings(directory)).words()

"""Says where `tidegate server` keeps its files.

/etc/tidegate/pki/          the CA's folder, as `pki init` and `site init` create it; no service reads it
/etc/tidegate/tls/          the certificates and keys of this machine's services, and the operator's
/etc/tidegate/kafka/        a copy of --client-properties, and of the files that it refers to
/etc/tidegate/server.json   the host names, and whether the bridge uses Kafka
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from tidegate_cli.commands.component_command import settings_model
from tidegate_cli.commands.components import ComponentName, component_named
from tidegate_cli.installation import Installation


@dataclass(frozen=True, slots=True)
class ServerLayout:
    """The files of a server, under a root directory."""

    root: Path

    @property
    def pki(self) -> Path:
        """The CA's folder."""
        return self.root / "etc/tidegate/pki"

    @property
    def tls(self) -> Path:
        """The folder with the certificates and keys that this machine uses."""
        return self.root / "etc/tidegate/tls"

    @property
    def site_authority(self) -> Path:
        """The bridge's copy of the site CA."""
        return self.tls / "site-authority.pem"

    @property
    def client_properties(self) -> Path:
        """The login to an existing Kafka cluster."""
        return self.root / "etc/tidegate/kafka/client.properties"

    @property
    def record(self) -> Path:
        """The file that marks the machine on which `server install` created the gateway."""
        return self.root / "etc/tidegate/server.json"

    def tls_settings(self, name: str) -> dict[str, str]:
        """The three TLS settings for the certificate with this name."""
        files = {"tls_certificate": f"{name}.crt", "tls_key": f"{name}.key", "tls_authorities": "authority.crt"}
        return {setting: str(self.tls / file) for setting, file in files.items()}

    def has_service(self, component: str) -> bool:
        """Whether `core` or `bridge` is installed. This does not need the component's extra."""
        return (self.root / "etc/systemd/system" / f"tidegate-{component}.service").exists()

    def installation(self, component: str) -> Installation:
        """The installation of `core` or `bridge`. Raises `ConfigError` if the component's extra is not installed."""
        return Installation(component, settings_model(component_named(ComponentName(component))), self.root)

"""Says where `tidegate server` keeps its files.

/etc/tidegate/pki/          the CA's folder, as `pki init` and `site init` create it; no service reads it
/etc/tidegate/tls/          the certificates and keys of this machine's services, and the operator's
/etc/tidegate/kafka/        a copy of --client-properties, and of the files that it refers to
/etc/tidegate/server.json   the host names, and whether the bridge uses Kafka
"""

from dataclasses import dataclass
from pathlib import Path
from typing import Final

from tidegate_admin.components import ComponentName, component_named
from tidegate_admin.install.installation import Installation
from tidegate_admin.service_names import ServiceName, installed_services
from tidegate_admin.settings.models import settings_model
from tidegate_admin.trust.ca.folder import CA_CERTIFICATE, SITE_CA, CaFolder, KeyPair
from tidegate_runtime.container import is_container
from tidegate_runtime.files import replace_file

OPERATOR_KEY: Final = "etc/tidegate/tls/admin.key"
LEARNED_STATE: Final = ("core-tls", "bridge-tls", "bridge")
"""The folders in /var/lib/tidegate with renewed certificates, learned addresses and the bridge's site list."""


@dataclass(frozen=True, slots=True)
class ServerLayout:
    """The files of a server, under a root directory."""

    root: Path

    @property
    def etc(self) -> Path:
        """The folder of all settings."""
        return self.root / "etc/tidegate"

    @property
    def pki(self) -> Path:
        """The CA's folder."""
        return self.root / "etc/tidegate/pki"

    @property
    def tls(self) -> Path:
        """The folder with the certificates and keys that this machine uses."""
        return self.root / "etc/tidegate/tls"

    @property
    def authorities(self) -> Path:
        """This machine's copy of the CA's certificate."""
        return self.tls / CA_CERTIFICATE

    @property
    def site_authority(self) -> Path:
        """The bridge's copy of the site CA."""
        return self.tls / SITE_CA

    @property
    def client_properties(self) -> Path:
        """The login to an existing Kafka cluster."""
        return self.root / "etc/tidegate/kafka/client.properties"

    @property
    def record(self) -> Path:
        """The file that marks the machine on which `server install` created the gateway."""
        return self.root / "etc/tidegate/server.json"

    def renewed(self, component: str) -> Path:
        """`Installation.renewed`, without the component's extra."""
        return self.root / f"var/lib/tidegate/{component}-tls/certificate.crt"

    def bridge_site_lists(self) -> list[Path]:
        """The bridge's copies of the site list. Their place depends on whether systemd has started the bridge."""
        return sorted(self.root.glob(f"var/lib/tidegate/bridge*/*{CaFolder(self.pki).site_list.name}"))

    def key_pair(self, name: str) -> KeyPair:
        """This machine's files of the certificate with this name."""
        return KeyPair(self.tls / f"{name}.crt", self.tls / f"{name}.key")

    def place_of(self, file: Path) -> Path:
        """Return where a file's content is stored. Only for the operator's key in containers, that is another file.

        The services' containers mount the TLS folder, so that key is a link into the volume of the CA's folder.
        """
        if file == self.root / OPERATOR_KEY and is_container() and self.pki.is_symlink():
            return self.pki.resolve().with_name("operator.key")
        return file

    def write(self, file: Path, content: bytes, *, mode: int) -> None:
        """Replace a file that may be the operator's key. Raises `OSError`."""
        replace_file(place := self.place_of(file), content, mode=mode)
        if place != file:
            file.unlink(missing_ok=True)
            file.symlink_to(place)

    def tls_settings(self, name: str) -> dict[str, str]:
        """The three TLS settings for the certificate with this name."""
        return self.key_pair(name).tls_settings(self.authorities)

    def has_service(self, component: str) -> bool:
        """Whether a component is installed. This does not need the component's extra."""
        return (self.root / "etc/systemd/system" / f"tidegate-{component}.service").exists()

    def installed(self) -> list[str]:
        """The server's installed services, in the order in which they start. An edge is not one of them."""
        return [str(name) for name in installed_services(self.root) if name.component not in ("edge", "sim")]

    def installation(self, component: str) -> Installation:
        """The installation of a service. Raises `ConfigError` if its component's extra is not installed."""
        name = ServiceName.parse(component)
        model = settings_model(component_named(ComponentName(name.component)))
        return Installation(name.component, model, self.root, instance=name.instance)

"""Names the files in the CA's folder. It needs neither the CA's key nor `cryptography`.

authority.crt, authority.key   the CA
site-authority.pem             the site CA, with which bridges sign (and .crt, for devices that verify their edge)
NAME.crt, NAME.key             a certificate from `pki issue`; a server that joined has its key elsewhere
next-authority.pem             during a rotation, the new CA and site CA with their keys
rotations                      the signed steps of all rotations
handout/                       the files that readers and devices need after a rotation
sites.json                     where new sites join, their uplink, and the join listeners of all bridges
site-list.jsonl                every revocation, and every join that a command has read from a cluster
list-order                     a signed request to read the site list; it exists once a reusable token does
labels.json                    the labels of all sites
declarations.json              a copy of what was declared for sites: settings, versions and shared accounts
configurations.json            the configuration that version 0.3.0 had given each site
accounts/SITE.json             a site's device accounts, with password hashes
sites/SITE/DEVICE.crt          a folder for each site that got a token, with the certificates and keys of its devices
sites/SITE/DEVICE.added        a device that got a token instead
sites/SITE/adopted             marks a site that has got the labels of the reusable token with which it joined
sites/SITE/token               the start time and the nonce of the site's newest token
sites/SITE/join-in-doubt       the same, for a token that may have been used before the server was restored
servers/NAME                   the host and the nonce of the newest token for a core node or a bridge
readers/NAME                   marks a reader's name, which no site may get
removed/SITE                   marks a removed site, so that the removal can be repeated
"""

import json
import os
import shutil
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Final, NamedTuple

from tidegate_runtime.files import replace_file
from tidegate_runtime.hints import restore_command
from tidegate_wire.errors import ConfigError
lazy from tidegate_runtime.tls.identity import read_certificate

CA_CERTIFICATE: Final = "authority.crt"
"""The name of the CA's certificate, in this folder and wherever it is copied to."""
SITE_CA: Final = "site-authority.pem"
"""The name of the site CA's certificate and key, in this folder and on a bridge."""

_CA_NAMES: Final = frozenset({Path(CA_CERTIFICATE).stem, Path(SITE_CA).stem})


class KeyPair(NamedTuple):
    """The files of a certificate and its key."""

    certificate: Path
    key: Path

    def tls_settings(self, authorities: Path) -> dict[str, str]:
        """Return the three settings with which a component uses this pair, and trusts the CAs in a file."""
        files = {"tls_certificate": self.certificate, "tls_key": self.key, "tls_authorities": authorities}
        return {setting: str(file.absolute()) for setting, file in files.items()}


class Invitation(NamedTuple):
    """What the folder remembers of a server's token."""

    host: str
    nonce: str


def is_ca_name(name: str) -> bool:
    """Whether the files of a certificate with this name would replace those of a CA."""
    return name in _CA_NAMES


@dataclass(frozen=True, slots=True)
class CaFolder:
    """The folder of a gateway's CA, which need not exist. The methods that write raise `OSError`."""

    path: Path

    @property
    def ca(self) -> KeyPair:
        """The CA. Its certificate is public, and its key must never leave the folder."""
        return _pair(self.path / CA_CERTIFICATE)

    @property
    def site_ca(self) -> KeyPair:
        """The site CA. The key's file also holds the certificate."""
        return KeyPair((self.path / SITE_CA).with_suffix(".crt"), self.path / SITE_CA)

    @property
    def next_ca(self) -> Path:
        """During a rotation, the new CA and site CA with their keys.

        It is on the same drive as the CA's key, unless a restore has written it into this folder.
        """
        restored = self.path.resolve() / "next-authority.pem"
        return restored if os.access(restored, os.F_OK) else self.ca.key.resolve().with_name(restored.name)

    @property
    def rotations(self) -> Path:
        """The signed steps of all rotations."""
        return self.path / "rotations"

    @property
    def handout(self) -> Path:
        """The folder with the files that readers need after a rotation."""
        return self.path / "handout"

    @property
    def device_anchor(self) -> Path:
        """The new site CA for devices that hold only one CA. It works once the rotation is cross-signed."""
        return self.handout / "new-site-authority.crt"

    @property
    def old_device_anchor(self) -> Path:
        """During the overlap, the old site CA alone, in the form that accepts a cross-signed successor."""
        return self.handout / "old-site-authority.crt"

    @property
    def bridge_addresses(self) -> Path:
        """The file of `BridgeAddresses`. It exists once sites can join."""
        return self.path / "sites.json"

    @property
    def site_list(self) -> Path:
        """The folder's copy of the site list."""
        return self.path / "site-list.jsonl"

    @property
    def list_order(self) -> Path:
        """A signed request with which commands learn of new sites, even while the CA's key is off the machine."""
        return self.path / "list-order"

    @property
    def configurations(self) -> Path:
        """The configurations that version 0.3.0 has saved. `Inventory` reads them as declarations."""
        return self.path / "configurations.json"

    @property
    def declarations(self) -> Path:
        """The declarations of `Inventory`."""
        return self.path / "declarations.json"

    @property
    def labels(self) -> Path:
        """The labels of `Inventory`."""
        return self.path / "labels.json"

    @property
    def accounts(self) -> Path:
        """The device accounts of `Inventory`."""
        return self.path / "accounts"

    @property
    def has_files(self) -> bool:
        """Whether the folder exists and is not empty."""
        return any(self.ca.certificate.parent.glob("*"))

    @property
    def has_ca(self) -> bool:
        """Whether the CA's certificate exists, and this user may enter the folder."""
        return os.access(self.ca.certificate, os.F_OK)

    def issued(self, name: str) -> KeyPair:
        """Return the files of the certificate with this name, whether or not they exist."""
        return _pair(self.path / f"{name}.crt")

    def all_files(self) -> list[Path]:
        """Return every file in the folder and below it."""
        return list(filter(Path.is_file, self.path.rglob("*")))

    def issued_names(self) -> list[str]:
        """Return the names that have a certificate here, apart from the CAs and the devices of sites."""
        return sorted(file.stem for file in self.path.glob("*.crt") if not is_ca_name(file.stem))

    def role_of(self, name: str) -> str | None:
        """Return the role of the certificate with this name. None means no role, or no readable certificate."""
        with suppress(ConfigError):
            return read_certificate(self.issued(name).certificate).role
        return None

    def delete_issued(self, name: str) -> None:
        """Delete a certificate and its key, if they exist."""
        for file in self.issued(name):
            file.unlink(missing_ok=True)

    def sites_with_tokens(self) -> list[str]:
        """Return the sites that got a token, or certificates for devices. `Inventory.sites` returns all sites."""
        try:
            return sorted(os.listdir(self.path / "sites"))  # noqa: PTH208 # a path for each site costs ten times as much
        except FileNotFoundError, NotADirectoryError, PermissionError:
            return []

    def sites_in_doubt(self) -> list[str]:
        """Return the sites that have the file `join_in_doubt`."""
        return self._sites_with("join-in-doubt")

    def adopted_sites(self) -> list[str]:
        """Return the sites for which `mark_adopted` was called."""
        return self._sites_with("adopted")

    def _sites_with(self, file: str) -> list[str]:
        sites = str(self.path / "sites")
        return [site for site in self.sites_with_tokens() if os.access(f"{sites}/{site}/{file}", os.F_OK)]

    def has_site(self, site: str) -> bool:
        """Whether the site is one of `sites_with_tokens`."""
        return (self.path / "sites" / site).is_dir()

    def add_site(self, site: str) -> None:
        """Record that a site exists."""
        (self.path / "sites" / site).mkdir(mode=0o700, parents=True, exist_ok=True)

    def newest_token(self, site: str) -> Path:
        """Return the file that describes a site's newest token."""
        return self.path / "sites" / site / "token"

    def join_in_doubt(self, site: str) -> Path:
        """Return the file that describes a token whose use a restore may have lost."""
        return self.path / "sites" / site / "join-in-doubt"

    def mark_adopted(self, site: str) -> None:
        """Record that a site exists, and has got the labels of its reusable token."""
        self.add_site(site)
        (self.path / "sites" / site / "adopted").touch()

    def remove_site(self, site: str) -> None:
        """Delete the certificates and keys of a site and of its devices, and record the removal."""
        (self.path / "removed" / site).mkdir(parents=True, exist_ok=True)
        self.delete_issued(site)
        with suppress(FileNotFoundError):
            shutil.rmtree(self.path / "sites" / site)

    def device(self, site: str, device: str) -> KeyPair:
        """Return the files of a device's certificate, whether or not they exist."""
        return _pair(self.path / "sites" / site / f"{device}.crt")

    def device_certificates(self) -> dict[str, Path]:
        """Return the certificates that were issued here for devices, by SITE/DEVICE."""
        return {f"{file.parent.name}/{file.stem}": file for file in self.path.glob("sites/*/*.crt")}

    def add_device(self, site: str, device: str) -> None:
        """Record that a device got a token."""
        (self.path / "sites" / site / f"{device}.added").touch()

    def has_record_of(self, name: str) -> bool:
        """Whether a certificate or a token was issued for the name, which may be SITE/DEVICE."""
        files = ("{}.crt", "sites/{}", "sites/{}.crt", "sites/{}.added", "servers/{}", "removed/{}")
        return any((self.path / file.format(name)).exists() for file in files)

    def readers(self) -> list[str]:
        """Return the names of the readers."""
        return sorted(file.name for file in self.path.glob("readers/*"))

    def has_reader(self, name: str) -> bool:
        """Whether a reader has this name."""
        return (self.path / "readers" / name).exists()

    def mark_reader(self, name: str, *, exists: bool) -> None:
        """Record that a reader has this name, or no longer has it."""
        file = self.path / "readers" / name
        if exists:
            file.parent.mkdir(mode=0o700, exist_ok=True)
            file.touch()
        else:
            file.unlink(missing_ok=True)

    def invitations(self) -> dict[str, Invitation]:
        """Return the newest token of each server, by the server's name. A damaged record has empty fields."""
        found = {}
        for file in sorted(self.path.glob("servers/*")):
            found[file.name] = Invitation("", "")
            with suppress(OSError, ValueError, KeyError, TypeError):
                fields = json.loads(file.read_bytes())
                found[file.name] = Invitation(fields["host"], fields["nonce"])
        return found

    def save_invitation(self, name: str, invitation: Invitation) -> None:
        """Record a server's token, in place of its earlier one."""
        (self.path / "servers").mkdir(mode=0o700, exist_ok=True)
        replace_file(self.path / "servers" / name, json.dumps(invitation._asdict()).encode(), mode=0o600)


def _pair(certificate: Path) -> KeyPair:
    return KeyPair(certificate, certificate.with_suffix(".key"))


def lost_ca_hint() -> str:
    """Return what to do if the CA's folder is gone."""
    return f"mount its disk or volume; if that is lost, run `{restore_command()} --replace`"

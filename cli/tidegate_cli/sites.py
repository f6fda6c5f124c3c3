"""Both ends of enrolment that people touch: the authority's directory, and the machine that joins.

DIR/site-authority.pem        for bridges: it signs sites' certificates (and .crt, for devices that check their edge)
DIR/sites.json                where sites join, and their uplink
DIR/sites/SITE/DEVICE.crt     a folder for each site that was added, with the certificates and keys of its devices
DIR/sites/SITE/DEVICE.added   a device that was given a token instead
DIR/removed/SITE              so that a removal may be typed again
"""

from __future__ import annotations

import asyncio
import json
import os
import secrets
import shutil
import ssl
import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, Final

from cryptography import x509

from tidegate_cli.pki import AUTHORITY, CLOCK_SLACK, check_name, read_authority, site_authority
from tidegate_runtime.address import Address, AddressError, MqttUrl
from tidegate_runtime.csv_tables import read_rows
from tidegate_runtime.enrolment import EST_PATH, ask
from tidegate_runtime.enrolment.signing import Statement, fingerprint, host_name, new_key, pem, read_key
from tidegate_runtime.files import read_text, replace_file
from tidegate_runtime.tls.certificates import Revocations
from tidegate_runtime.tls.identity import TlsTrust, read_certificate
from tidegate_wire.errors import ConfigError, RefusedError, UnreachableError

_ORDER_S: Final = 3_600
"""How long a bridge acts on an order; as far as clocks may differ."""
_PAUSES_S: Final = (0.5, 1.0, 2.0, 4.0, 8.0)
"""Before a question is asked again: an election in the core is over by then."""
_SITE_COLUMNS: Final = ("site", "sitename", "siteid", "edge", "edgeid")
_DEVICE_COLUMNS: Final = ("device", "devicename", "deviceid", "name")


class SiteOffice:
    """The directory of an authority. All methods raise `TidegateError`s with hints, and `OSError`."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._signer = read_authority(directory)

    def open(self, *, join: str, uplink: str) -> Path:
        """Note where bridges are, and make the site authority unless there is one; returns its file."""
        try:
            url, addresses = MqttUrl.parse(uplink), {"join": str(Address.parse(join)), "uplink": uplink}
        except AddressError as error:
            raise ConfigError(str(error)) from error
        if not url.is_tls or url.password is not None:
            raise ConfigError("--uplink: sites show their certificates, so it is mqtts://HOST:PORT, without a password")
        replace_file(self._directory / "sites.json", json.dumps(addresses).encode(), mode=0o644)
        return site_authority(self._directory)

    def token(self, name: str, *, hosts: Sequence[str], hours: float) -> str:
        """Lets one machine join as `name`. No bridge is asked."""
        check_name(name)
        if (other := self._sites().get(name.casefold(), name)) != name:
            raise ConfigError(f"there is {other}, and names should differ in more than letter case")
        join, uplink = self._addresses()
        token = Statement(
            kind="join",
            name=name,
            starts_s=_starts_s(),
            expires_s=int(time.time() + hours * 3_600),
            hosts=[str(host_name(host).value) for host in hosts],
            join=str(join),
            uplink=uplink,
            authority=fingerprint(self._signer.certificate),
            nonce=secrets.token_hex(8),
        )
        (self._directory / "sites" / name).mkdir(mode=0o700, parents=True, exist_ok=True)
        return self._signer.state(token)

    def device_line(self, name: str, *, hours: float) -> str:
        """The command with which one device has its own key certified as `SITE/DEVICE`. No bridge is asked."""
        asked, _, device = name.partition("/")
        check_name(device)
        site = self._sites().get(asked.casefold())
        if site is None or not (self._directory / "sites" / site).is_dir():
            raise ConfigError(f"{asked!r} is no site that joins by a token", hint="`tidegate site add SITE` makes one")
        token = Statement(
            kind="enrol",
            name=f"{site}/{device}",
            starts_s=_starts_s(),
            expires_s=int(time.time() + hours * 3_600),
            nonce=secrets.token_hex(8),
        )
        (self._directory / "sites" / f"{token.name}.added").touch()
        return (
            f"curl -sS --fail-with-body --retry 5 --cacert {AUTHORITY}.crt --data-binary @{device}.csr -o {device}.crt "
            f"https://{self._addresses()[0]}{EST_PATH}simpleenroll -u {device}:{self._signer.state(token)}"
        )

    def revoke(self, name: str, *, remove: bool, force: bool) -> None:
        """Void all certificates and tokens that were made for `name` until now. To `remove` a site voids those of its
        devices too, and deletes their files here.
        """
        if remove and "/" in name:
            raise ConfigError(f"{name} is a device", hint=f"tidegate site revoke {name}")
        for part in name.split("/", 1):
            check_name(part)
        places = (f"{name}.crt", f"sites/{name}", f"sites/{name}.crt", f"sites/{name}.added", f"removed/{name}")
        if not force and not any((self._directory / place).exists() for place in places):
            raise ConfigError(
                f"{self._directory} knows no {name}",
                hint="`tidegate site list` names the sites; a device is SITE/DEVICE; --force takes any name",
            )
        by_hand = self._directory / f"{name}.crt"
        if remove and by_hand.exists() and (role := read_certificate(by_hand).role) not in (None, "edge"):
            raise ConfigError(f"{name} is no site: its role is {role}", hint=f"tidegate site revoke {name}")
        now_s = _starts_s()
        expires_s = int(time.time()) + _ORDER_S
        self._ask(
            "revoke", Statement(kind="remove" if remove else "revoke", name=name, starts_s=now_s, expires_s=expires_s)
        )
        while _starts_s() == now_s:  # certificates count in seconds, and the next one made here has to be valid
            time.sleep(0.05)
        if remove:
            (self._directory / "removed" / name).mkdir(parents=True, exist_ok=True)
            for file in (by_hand, by_hand.with_suffix(".key")):
                file.unlink(missing_ok=True)
            with suppress(FileNotFoundError):
                shutil.rmtree(self._directory / "sites" / name)

    def states(self) -> dict[str, str]:
        """By name: added, joined, revoked or removed."""
        told = self._ask("list", Statement(kind="list", expires_s=int(time.time()) + _ORDER_S))
        states = {path.name: "added" for path in self._directory.glob("sites/*")}
        states |= dict.fromkeys(told["revoked"], "revoked") | dict.fromkeys(told["removed"], "removed")
        revoked = Revocations()
        revoked.add(told["revoked"])
        states |= {name: "joined" for name, at_s in told["joined"].items() if not revoked.has(name, at_s)}
        return {name: state for name, state in sorted(states.items()) if not name.endswith("/")}

    def issue_devices(self, file: Path, *, days: int, renew: bool) -> dict[Path, bool]:
        """Certificates for a CSV list of sites and devices, or none if it has a mistake; for each whether it is new."""
        now, issued = datetime.now(UTC), {}
        for site, device in self._read_devices(file):
            path = self._directory / "sites" / site / f"{device}.crt"
            issued[path] = renew or not path.exists()
            if issued[path]:
                key, starts, ends = new_key(), now - CLOCK_SLACK, now + timedelta(days=days)
                certificate = self._signer.certify(device, key.public_key(), starts=starts, ends=ends, device_of=site)
                path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
                replace_file(path.with_suffix(".key"), pem(key), mode=0o600)
                replace_file(path, pem(certificate), mode=0o644)
        return issued

    def _read_devices(self, file: Path) -> list[tuple[str, str]]:
        rows = iter(read_rows(file))
        for header in rows:
            site_at, device_at = header.column_of(*_SITE_COLUMNS), header.column_of(*_DEVICE_COLUMNS)
            if site_at is not None and device_at is not None:
                break
        else:
            raise ConfigError(f"{file}: no row names the columns `site` and `device`")
        sites, devices, mistakes = self._sites(), dict[tuple[str, str], None](), []
        for row in rows:
            site, device = sites.get(row.cell(site_at).casefold()), row.cell(device_at)
            if site is None and (row.is_total or row.cells == header.cells):
                continue
            if site is None:
                mistakes.append(f"{file}:{row.line}: {row.cell(site_at)!r} is no site; `tidegate site add` makes one")
                continue
            try:
                check_name(device)
            except ConfigError as error:
                mistakes.append(f"{file}:{row.line}: {error}")
            devices[site, device] = None
        if mistakes or not devices:
            raise ConfigError("\n".join(mistakes[:20]) or f"{file}: names no device", hint="nothing was issued")
        return list(devices)

    def _sites(self) -> dict[str, str]:
        """By their names in small letters; who got a certificate by hand may be an edge too."""
        names = [path.stem for path in self._directory.glob("*.crt")]
        return {name.casefold(): name for name in (*names, *(path.name for path in self._directory.glob("sites/*")))}

    def _addresses(self) -> tuple[Address, str]:
        try:
            noted = json.loads(read_text(self._directory / "sites.json"))
            return Address.parse(noted["join"]), noted["uplink"]
        except (ConfigError, ValueError, KeyError, TypeError) as error:
            raise ConfigError(f"{self._directory} knows no bridge: {error}", hint="tidegate site init") from error

    def _ask(self, what: str, statement: Statement) -> dict[str, Any]:
        context = TlsTrust(self._directory / f"{AUTHORITY}.crt").client_context()
        return _ask(self._addresses()[0], context, {"ask": what, "statement": self._signer.state(statement)})


def site_settings(token: str, directory: Path) -> dict[str, str]:
    """The settings of the edge that `enrol` makes.

    Raises:
        RefusedError: it is no token.
    """
    claimed = Statement.unverified(token)
    if claimed.kind != "join":
        raise RefusedError("this is not the token of a site", hint="`tidegate site add SITE` prints one")
    files = {"tls_certificate": "site.crt", "tls_key": "site.key", "tls_authorities": "authority.crt"}
    paths = {setting: str(directory / name) for setting, name in files.items()}
    return {"id": claimed.name, "uplink": claimed.uplink, "join": claimed.join, **paths}


def enrol(token: str, directory: Path) -> None:
    """Make a key in `directory`, and have it certified. It may be done again after any failure, and touches the files
    of an earlier time only once the new certificate is here.

    Raises:
        RefusedError, UnreachableError: the bridge is not the token's, says no, or does not answer.
        OSError: the directory can't be written.
    """
    claimed = Statement.unverified(token)
    bridge = Address.parse(claimed.join)
    context = _pinned(bridge, claimed.authority)
    authorities = _ask(bridge, context, {"ask": "authorities"})["authorities"].encode()
    nonce = Statement.verified(token, x509.load_pem_x509_certificates(authorities)).nonce
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    pending = directory / f"token-{nonce}.key"
    if not pending.exists():
        replace_file(pending, pem(new_key()), mode=0o600)
    key = read_key(pending)
    answer = _ask(bridge, context, {"ask": "join", "statement": token, "key": pem(key.public_key()).decode()})
    replace_file(directory / "authority.crt", authorities + answer["devices"].encode(), mode=0o644)
    replace_file(directory / "site.key", pem(key), mode=0o600)
    replace_file(directory / "site.crt", answer["certificate"].encode(), mode=0o644)
    for earlier in set(directory.glob("token-*.key")) - {pending}:
        earlier.unlink()
    if os.geteuid() == 0:  # the edge renews the certificate, as whoever owns its data
        owner = directory.parent.stat()
        for path in (directory, *directory.iterdir()):
            os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)


def _pinned(bridge: Address, wanted: str) -> ssl.SSLContext:
    """A context that believes the token's authority alone. To fetch that, nothing is believed, and nothing is told."""
    anybody = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    anybody.check_hostname, anybody.verify_mode = False, ssl.CERT_NONE
    offered = str(_ask(bridge, anybody, {"ask": "authorities"}).get("authorities"))
    with suppress(ValueError):
        for certificate in x509.load_pem_x509_certificates(offered.encode()):
            if fingerprint(certificate) == wanted:
                return ssl.create_default_context(cadata=pem(certificate).decode())
    raise RefusedError(f"{bridge} is of another authority than the token", hint="does its name lead to your bridge?")


def _ask(bridge: Address, context: ssl.SSLContext, question: Mapping[str, object]) -> dict[str, Any]:
    for pause_s in _PAUSES_S:
        with suppress(UnreachableError):
            return asyncio.run(ask(bridge, context, question))
        time.sleep(pause_s)
    return asyncio.run(ask(bridge, context, question))


def _starts_s() -> int:
    """When a certificate begins that is made now."""
    return int(time.time() - CLOCK_SLACK.total_seconds())

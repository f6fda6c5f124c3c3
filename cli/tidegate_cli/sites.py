"""Implements the operator's two sides of enrolment: managing sites in the CA's folder, and joining from an edge.

DIR/site-authority.pem        the site CA, with which bridges sign (and .crt, for devices that verify their edge)
DIR/sites.json                where new sites join, their uplink, and the join listeners of all bridges
DIR/site-list.jsonl           every revocation, and every join that a command has read from a cluster
DIR/sites/SITE/DEVICE.crt     a folder for each site that was added, with the certificates and keys of its devices
DIR/sites/SITE/DEVICE.added   a device that was given a token instead
DIR/removed/SITE              marks a removed site, so that the removal can be repeated
"""

from __future__ import annotations

import os
import secrets
import shlex
import shutil
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from functools import cached_property, partial
from pathlib import Path
from typing import Final

from tidegate_cli.bridge_addresses import BridgeAddresses
from tidegate_cli.bridge_client import PAUSES_S, BridgeClient, join_address, pinned_bridge
from tidegate_cli.inventory.folder import Inventory
from tidegate_cli.inventory.lists import ListedSite, read_devices, read_sites
from tidegate_cli.pki import AUTHORITY, CLOCK_SLACK, check_name, read_authority, site_authority
from tidegate_cli.rollback import Rollback
from tidegate_cli.site_sync import SITE_LIST_FILE, BridgeTooOldError, Difference, SiteListSync, starts_now_s
from tidegate_runtime.address import Address, AddressError, MqttUrl
from tidegate_runtime.enrolment import EST_PATH, SITES_STREAM, SYNC_HINT
from tidegate_runtime.enrolment.signing import Statement, fingerprint, host_name, new_key, pem, read_key, read_pem
from tidegate_runtime.enrolment.site_list import SiteRecord, StoredSiteList
from tidegate_runtime.files import replace_file
from tidegate_runtime.tls.certificates import Revocations
from tidegate_runtime.tls.identity import TlsTrust, read_certificate
from tidegate_wire.errors import ConfigError, RefusedError, TidegateError, UnreachableError

_TOKEN_CHARS_MAX: Final = 6_000
"""A token and a public key have to fit in one request to a bridge."""


class SiteOffice:
    """Manages the sites in a CA's folder. All methods raise `TidegateError` with a hint, or `OSError`."""

    def __init__(
        self,
        directory: Path,
        *,
        bridges: Sequence[str] = (),
        warn: Callable[[str], None] = lambda _text: None,
        pauses_s: Sequence[float] = PAUSES_S,
    ) -> None:
        """With `bridges`, ask only these join listeners. `warn` receives problems that don't stop a command."""
        self._directory = directory
        self._signer = read_authority(directory)
        self._given_bridges, self._warn, self._pauses_s = [*map(join_address, bridges)], warn, pauses_s

    def open(self, *, join: str, uplink: str) -> Path:
        """Add a bridge, at which new sites join from now on. Create the site CA if needed, and return its file."""
        try:
            url = MqttUrl.parse(uplink)
        except AddressError as error:
            raise ConfigError(str(error)) from error
        if not url.is_tls or url.password is not None:
            raise ConfigError(
                "--uplink must be mqtts://HOST:PORT without a password, because sites authenticate with certificates"
            )
        host_name(url.address.host)
        bridges = [join_address(join)]
        with suppress(ConfigError):
            bridges += BridgeAddresses.read(self._directory).joins
        BridgeAddresses(bridges, uplink.strip()).write(self._directory)
        return site_authority(self._directory)

    def token(self, name: str, *, hosts: Sequence[str], hours: float, labels: Mapping[str, str] | None = None) -> str:
        """Create a token with which one machine can join as `name`, and set its labels. No bridge is contacted."""
        _check_site(self._sites(), name, hosts)
        return self._add({name: ListedSite(hosts, labels or {})}, [name], hours)[name]

    def add_listed(
        self, file: Path, *, hosts: Sequence[str], hours: float, labels: Mapping[str, str], renew: bool
    ) -> dict[str, str | None]:
        """Add the sites of a CSV file, and return their tokens. A mistake adds none.

        A site that exists gets its labels, but a token only with `renew`. `labels` win over those in the file.
        """
        known = self._sites()
        sites = {
            name: ListedSite([*row.hosts, *hosts], {**row.labels, **labels})
            for name, row in read_sites(file, partial(_check_site, known), self._warn).items()
        }
        new = [name for name in sites if renew or name.casefold() not in known]
        return dict[str, str | None](dict.fromkeys(sites)) | self._add(sites, new, hours)

    def _add(self, sites: Mapping[str, ListedSite], new: Sequence[str], hours: float) -> dict[str, str]:
        tokens = {name: self._join_token(name, sites[name].hosts, hours) for name in new}
        inventory = Inventory(self._directory)
        with inventory.locked():
            inventory.change_labels({name: site.labels for name, site in sites.items()})
        for name in tokens:
            (self._directory / "sites" / name).mkdir(mode=0o700, parents=True, exist_ok=True)
        if with_accounts := sorted(tokens.keys() & inventory.sites_with_accounts()):
            command = "tidegate device sync" + f" {with_accounts[0]}" * (len(with_accounts) == 1)
            self._warn(f"a new edge has no device accounts; after it has joined, run `{command}`")
        return tokens

    def _join_token(self, name: str, hosts: Sequence[str], hours: float) -> str:
        bridges = BridgeAddresses.read(self._directory)
        token = Statement(
            kind="join",
            name=name,
            starts_s=starts_now_s(),
            expires_s=int(time.time() + hours * 3_600),
            hosts=[str(host_name(host).value) for host in hosts],
            join=str(bridges.joins[0]),
            uplink=bridges.uplink,
            authority=fingerprint(self._signer.certificate),
            nonce=secrets.token_hex(8),
        )
        if len(signed := self._signer.state(token)) > _TOKEN_CHARS_MAX:
            raise ConfigError(f"{len(hosts)} hosts don't fit in a token", hint="give fewer --host options")
        return signed

    def device_line(self, name: str, *, hours: float) -> str:
        """Return the command with which a device gets its own key certified as `SITE/DEVICE`.

        No bridge is contacted.
        """
        asked, _, device = name.partition("/")
        check_name(device)
        site = self._sites().get(asked.casefold())
        if site is None or not (self._directory / "sites" / site).is_dir():
            raise ConfigError(
                f"{asked!r} is not a site that was added with a token", hint="add it with `tidegate site add SITE`"
            )
        token = Statement(
            kind="enrol",
            name=f"{site}/{device}",
            starts_s=starts_now_s(),
            expires_s=int(time.time() + hours * 3_600),
            nonce=secrets.token_hex(8),
        )
        (self._directory / "sites" / f"{token.name}.added").touch()
        url = f"https://{BridgeAddresses.read(self._directory).joins[0]}{EST_PATH}simpleenroll"
        files = ["--cacert", f"{AUTHORITY}.crt", "--data-binary", f"@{device}.csr", "-o", f"{device}.crt"]
        login = f"{device}:{self._signer.state(token)}"
        return shlex.join(["curl", "-sS", "--fail-with-body", "--retry", "5", *files, url, "-u", login])

    def revoke(self, name: str, *, remove: bool, force: bool) -> None:
        """Revoke every certificate and token issued for `name` so far, and sync the cluster with this folder.

        With `remove`, also revoke the site's devices and delete their files from the folder.
        """
        if remove and "/" in name:
            raise ConfigError(f"{name} is a device", hint=f"tidegate site revoke {name}")
        for part in name.split("/", 1):
            check_name(part)
        places = (f"{name}.crt", f"sites/{name}", f"sites/{name}.crt", f"sites/{name}.added", f"removed/{name}")
        is_invited = (self._directory / "servers" / name).exists()
        if not force and not is_invited and not any((self._directory / place).exists() for place in places):
            raise ConfigError(
                f"the CA in {self._directory} has no record of {name}",
                hint="`tidegate site list` shows the sites; write a device as SITE/DEVICE; --force accepts any name",
            )
        by_hand = self._directory / f"{name}.crt"
        if remove and by_hand.exists() and (role := read_certificate(by_hand).role) not in (None, "edge"):
            raise ConfigError(f"{name} is not a site: its role is {role}", hint=f"tidegate site revoke {name}")
        try:
            self._site_list.revoke(name, remove=remove)
        except UnreachableError as error:
            raise UnreachableError(
                f"{name} is not locked out yet, because no bridge has answered:\n{error}",
                hint=f"the revocation is saved in {self._directory}; when a bridge and the core run, "
                "`tidegate site sync` delivers it (--bridge HOST:PORT names another bridge)",
            ) from error
        try:
            if (difference := self.sync()).needs_sync:
                self._warn(f"the cluster's site list was out of date; {difference.describe_repair()}")
        except BridgeTooOldError:
            pass
        except TidegateError as error:
            self._warn(f"the rest of the site list was not compared: {error}; {SYNC_HINT}")
        if remove:
            (self._directory / "removed" / name).mkdir(parents=True, exist_ok=True)
            for file in (by_hand, by_hand.with_suffix(".key")):
                file.unlink(missing_ok=True)
            with suppress(FileNotFoundError):
                shutil.rmtree(self._directory / "sites" / name)
            inventory = Inventory(self._directory)
            with inventory.locked():
                inventory.forget(name)

    def states(self) -> dict[str, str]:
        """Return each name's state: added, joined, revoked or removed.

        Warn if the cluster lacks a record of this folder.
        """
        with suppress(BridgeTooOldError):
            if (difference := self.compare()).needs_sync:
                self._warn(f"{difference.describe()}; run `tidegate site sync`")
        told, remembered = self._site_list.ask("list", "list"), self._site_list.remembered
        revoked = Revocations()
        revoked.add(told["revoked"])
        revoked.add(remembered.revoked.until_s)
        states = {path.name: "added" for path in self._directory.glob("sites/*")}
        states |= dict.fromkeys(revoked.until_s, "revoked")
        states |= dict.fromkeys([*told["removed"], *remembered.removed], "removed")
        joins = [*told["joined"].items(), *remembered.joined.items()]
        states |= {name: "joined" for name, at_s in joins if not revoked.has(name, at_s)}
        return {name: state for name, state in sorted(states.items()) if not name.endswith("/")}

    def compare(self) -> Difference:
        """Remember the cluster's joins and revocations in this folder, and return what the cluster lacks."""
        difference, remembered = self._site_list.compare(), self._site_list.remembered
        try:
            remembered.save()
        except OSError as error:
            self._warn(f"{remembered.path} can't be written, so this folder learns no joins: {error.strerror}")
        if difference.unreadable:
            self._warn(f"{difference.unreadable} records of {SITES_STREAM} can't be read, and are skipped")
        return difference

    def sync(self) -> Difference:
        """Bring the cluster in line with this folder, and return what the cluster lacked."""
        remembered = self._site_list.remembered
        difference = self._site_list.sync()
        if not remembered.records and any(self._directory.glob("sites/*")):
            self._warn(
                "neither this folder nor the cluster lists a join; if sites were revoked before, revoke them again"
            )
        return difference

    def issue_devices(self, file: Path, *, days: int, renew: bool) -> dict[Path, bool]:
        """Issue certificates for a CSV list of devices, and return whether each one is new. A mistake issues none."""
        now, issued = datetime.now(UTC), {}
        sites = [*self._sites().values()]
        for site, device in read_devices(file, sites, lambda name, _: check_name(name), hint="nothing was issued"):
            path = self._directory / "sites" / site / f"{device}.crt"
            issued[path] = renew or not path.exists()
            if issued[path]:
                key, starts, ends = new_key(), now - CLOCK_SLACK, now + timedelta(days=days)
                certificate = self._signer.certify(device, key.public_key(), starts=starts, ends=ends, device_of=site)
                path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
                replace_file(path.with_suffix(".key"), pem(key), mode=0o600)
                replace_file(path, pem(certificate), mode=0o644)
        return issued

    def _sites(self) -> dict[str, str]:
        """Return the site names, keyed by their case-folded form.

        Any certificate from `pki issue` may be an edge's too.
        """
        names = [path.stem for path in self._directory.glob("*.crt")]
        return {name.casefold(): name for name in (*names, *(path.name for path in self._directory.glob("sites/*")))}

    @cached_property
    def _site_list(self) -> SiteListSync:
        remembered = StoredSiteList(self._directory / SITE_LIST_FILE)
        if remembered.damaged_lines:
            self._warn(f"{remembered.damaged_lines} lines of {remembered.path} are damaged, and are skipped")
        bridges = self._given_bridges
        if not bridges:  # an older sites.json has only the last bridge, but each token names the one where it was used
            in_tokens = {SiteRecord.decode(value, None).statement.join for value in remembered.records.values()}
            bridges = [*BridgeAddresses.read(self._directory).joins, *map(Address.parse, sorted(in_tokens - {""}))]
        authorities = self._directory / f"{AUTHORITY}.crt"
        client = BridgeClient(bridges, TlsTrust(authorities).client_context(), self._pauses_s)
        return SiteListSync(remembered, self._signer, read_pem(authorities), client)


def _check_site(known: Mapping[str, str], name: str, hosts: Sequence[str]) -> None:
    check_name(name)
    if (other := known.get(name.casefold(), name)) != name:
        raise ConfigError(f"the site {other} already exists, and names must differ in more than letter case")
    for host in hosts:
        host_name(host)


def site_settings(token: str, directory: Path) -> dict[str, str]:
    """Return the settings of the edge that `enrol` sets up.

    Raises:
        RefusedError: the token is not a site's join token.
    """
    claimed = Statement.unverified(token)
    if claimed.kind != "join":
        raise RefusedError("this is not the token of a site", hint="`tidegate site add SITE` prints one")
    files = {"tls_certificate": "site.crt", "tls_key": "site.key", "tls_authorities": "authority.crt"}
    paths = {setting: str(directory / name) for setting, name in files.items()}
    return {"id": claimed.name, "uplink": claimed.uplink, "join": claimed.join, **paths}


def enrol(token: str, directory: Path) -> None:
    """Generate a key in `directory` and have a bridge certify it.

    This is safe to repeat after any failure. Existing files are replaced only once the new certificate has arrived.

    Raises:
        RefusedError, UnreachableError: the bridge has another CA than the token, refuses, or does not answer.
        OSError: the directory can't be written.
    """
    bridge, authorities = pinned_bridge(token)
    nonce = Statement.unverified(token).nonce
    pending = directory / f"token-{nonce}.key"
    with Rollback(on=RefusedError) as rollback:  # after any other failure, the token may be bound to this key
        rollback.protect(directory, pending)
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        if not pending.exists():
            replace_file(pending, pem(new_key()), mode=0o600)
        key = read_key(pending)
        answer = bridge.ask({"ask": "join", "statement": token, "key": pem(key.public_key()).decode()})
    replace_file(directory / "authority.crt", authorities + answer["devices"].encode(), mode=0o644)
    replace_file(directory / "site.key", pem(key), mode=0o600)
    replace_file(directory / "site.crt", answer["certificate"].encode(), mode=0o644)
    for earlier in set(directory.glob("token-*.key")) - {pending}:
        earlier.unlink()
    if os.geteuid() == 0:  # the edge must be able to renew the certificate as the owner of its data
        owner = directory.parent.stat()
        for path in (directory, *directory.iterdir()):
            os.chown(path, owner.st_uid, owner.st_gid, follow_symlinks=False)

"""Adds, lists and revokes sites and their devices, in the CA's folder and in the cluster's site list."""

import json
import secrets
import shlex
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Final, NamedTuple

from tidegate_admin.fleet.sites.adoption import unreserved_names
from tidegate_admin.fleet.sites.bridge_client import PAUSES_S, BridgeClient, join_address
from tidegate_admin.fleet.sites.labels import Labels, Selector, nearest
from tidegate_admin.fleet.sites.lists import ListedSite, read_devices, read_sites
from tidegate_admin.fleet.sites.sync import Difference, SiteListSync, some_names, starts_now_s
from tidegate_admin.notices import Notice
from tidegate_admin.trust.ca.authority import check_name, issue_for_device, read_authority, site_authority
from tidegate_admin.trust.ca.bridge_addresses import BridgeAddresses
from tidegate_admin.trust.ca.folder import CA_CERTIFICATE, CaFolder
from tidegate_admin.trust.ca.inventory import Inventory
from tidegate_admin.trust.ca.lost_joins import Token, joins_in_doubt, note_token, recovered_join
from tidegate_runtime.address import Address, AddressError, MqttUrl
from tidegate_runtime.enrolment import EST_PATH, LOST_ROTATION, SITES_STREAM, SYNC_HINT
from tidegate_runtime.enrolment.signing import Statement, fingerprint, host_name, read_pem
from tidegate_runtime.enrolment.site_list import SiteList, SiteRecord, StoredSiteList
from tidegate_runtime.enrolment.tokens import GATEWAY_NAME, REPLACES, REQUIRES_LOGIN, REVOKED_TOKEN, revoking_part
from tidegate_runtime.files import replace_file
from tidegate_runtime.hints import as_root
from tidegate_runtime.tls.certificates import Revocations
from tidegate_runtime.tls.identity import TlsTrust, read_certificate
from tidegate_wire import fleet_size
from tidegate_wire.errors import ConfigError, TidegateError, UnreachableError

REJECTED_HINT: Final = "if such a machine is yours, give it a new token from `tidegate site token`"
_AGAIN: Final = (
    "that is revoked once an edge with the new token has been the only one online for a minute; "
    "for a new SD card, `tidegate site replace SITE` also passes on the old edge's settings"
)
_DOUBTS_AT_ONCE: Final = 40
"""Their names have to fit in one request to a bridge."""
_TOKEN_CHARS_MAX: Final = 6_000
"""A token and a public key have to fit in one request to a bridge."""


class SiteEntry(NamedTuple):
    """A name in the site list."""

    state: str
    """One of added, waiting, rejected, joined, revoked and removed."""
    labels: Labels


def describe_rejected(sites: Collection[str]) -> str:
    """Say why these machines no longer wait for approval."""
    return f"{some_names(set(sites))} asked to join with a token that is now revoked, and can't be approved"


class SiteRegistry:
    """Manages the sites in a CA's folder. All methods raise `TidegateError` with a hint, or `OSError`."""

    def __init__(self, directory: Path, *, bridges: Sequence[str] = (), pauses_s: Sequence[float] = PAUSES_S) -> None:
        """With `bridges`, ask only these join listeners."""
        self.notices: list[Notice] = []
        """The problems that have not stopped a method."""
        self._directory, self._folder = directory, CaFolder(directory)
        self._signer = read_authority(directory)
        self._inventory = Inventory(directory)
        self._given_bridges, self._pauses_s = [*map(join_address, bridges)], pauses_s

    def open(self, *, join: str, uplink: str, shared: Address | None = None) -> Path:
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
        bridges, readers_port = [join_address(join)], None
        with suppress(ConfigError):
            known = BridgeAddresses.read(self._directory)
            bridges, readers_port = [*bridges, *known.joins], known.readers_port
        BridgeAddresses(bridges, uplink.strip(), shared, readers_port).write(self._directory)
        return site_authority(self._directory)

    def token(
        self,
        name: str,
        *,
        hosts: Sequence[str],
        hours: float,
        labels: Mapping[str, str] | None = None,
        requires_login: bool = False,
    ) -> str:
        """Create a token with which one machine can join as `name`, and set its labels. No bridge is contacted.

        With `requires_login`, its edge admits no anonymous device, even if the site has no account yet.
        """
        self._check_site(self._taken_names(), name, hosts)
        return self._add({name: ListedSite(hosts, labels or {})}, [name], hours, requires_login=requires_login)[name]

    def add_listed(
        self,
        file: Path,
        *,
        hosts: Sequence[str],
        hours: float,
        labels: Mapping[str, str],
        renew: bool,
        encoding: str = "UTF-8",
    ) -> dict[str, str | None]:
        """Add the sites of a CSV file, and return their tokens. A mistake adds none.

        A site that exists gets its labels, but a token only with `renew`. `labels` win over those in the file.
        """
        known = self._taken_names()
        rows, notices = read_sites(file, partial(self._check_site, known), encoding=encoding)
        self.notices += notices
        sites = {name: ListedSite([*row.hosts, *hosts], {**row.labels, **labels}) for name, row in rows.items()}
        new = [name for name in sites if renew or name.casefold() not in known]
        return dict[str, str | None](dict.fromkeys(sites)) | self._add(sites, new, hours)

    def _check_site(self, known: Mapping[str, str], name: str, hosts: Sequence[str]) -> None:
        check_name(name)
        other = known.get(name.casefold(), name)
        if owner := self._other_owner(other):
            raise ConfigError(
                f"a site can't be named {name}, because rights and revocations would mix it up with {owner}"
            )
        if other != name:
            raise ConfigError(f"the site {other} already exists, and names must differ in more than letter case")
        for host in hosts:
            host_name(host)

    def _other_owner(self, name: str) -> str:
        """Return who else has this name, or may get it. A site that already has it keeps it, unless both exist."""
        folder, certificate = self._folder, self._folder.issued(name).certificate
        role = read_certificate(certificate).role if certificate.exists() else None
        if role not in (None, "edge"):
            return f"the gateway's {role} certificate"
        if name in folder.invitations():
            return "a server of the gateway"
        if folder.has_reader(name):
            return "a reader"
        is_site = role == "edge" or folder.has_site(name)
        return "the gateway's own certificates or logins" if GATEWAY_NAME.fullmatch(name) and not is_site else ""

    def _add(
        self, sites: Mapping[str, ListedSite], new: Sequence[str], hours: float, *, requires_login: bool = False
    ) -> dict[str, str]:
        listed = StoredSiteList(self._folder.site_list)
        self._check_room(sites, listed)
        existing = {*self._taken_names().values(), *listed.joined.keys() - listed.removed}.intersection(new)
        tokens = {
            name: self._join_token(
                name, sites[name].hosts, hours, revokes=name in existing, requires_login=requires_login
            )
            for name in new
        }
        if existing:
            self.notices.append(Notice("note", f"{some_names(existing)} had a token or certificate before; {_AGAIN}"))
        with self._inventory.locked():
            self._inventory.change_labels({name: site.labels for name, site in sites.items()})
        for name, signed in tokens.items():
            note_token(self._folder, name, signed)
        return tokens

    def _check_room(self, names: Collection[str], listed: SiteList) -> None:
        joined = (name for name in listed.joined if "/" not in name and name not in listed.removed)
        known = {*self._inventory.sites(), *joined, *listed.waiting()}
        if (new := [name for name in names if name not in known]) and len(known) + len(new) > fleet_size.SITES_MAX:
            what = f"{new[0] if len(new) == 1 else f'{len(new):,} sites'} can't be added"
            raise ConfigError(fleet_size.describe_full(what, len(known)), hint=fleet_size.SITES_MAX_HINT)

    def _join_token(
        self,
        name: str,
        hosts: Sequence[str],
        hours: float,
        *,
        revokes: bool = False,
        inherits: bool = False,
        requires_login: bool = False,
    ) -> str:
        starts_s, nonce = starts_now_s(), secrets.token_hex(8)
        if inherits:
            nonce += REPLACES
        if revokes:
            nonce += revoking_part(self._signer, name, starts_s)
        token = Statement(
            kind="join",
            name=name,
            starts_s=starts_s,
            expires_s=int(time.time() + hours * 3_600),
            hosts=[str(host_name(host).value) for host in hosts],
            nonce=nonce + REQUIRES_LOGIN if requires_login or self._inventory.requires_login(name) else nonce,
        )
        if len(signed := self._signer.state(self.addressed(token))) > _TOKEN_CHARS_MAX:
            raise ConfigError(f"{len(hosts)} hosts don't fit in a token", hint="give fewer --host options")
        return signed

    def addressed(self, token: Statement) -> Statement:
        """Return a site's token with the addresses of the gateway, and the fingerprint of its CA."""
        bridges, authority = BridgeAddresses.read(self._directory), fingerprint(self._signer.certificate)
        return replace(token, join=str(bridges.site_join), uplink=bridges.site_uplink, authority=authority)

    def open_replacement(self, name: str, *, hosts: Sequence[str], hours: float, inherits: bool = True) -> str:
        """Revoke a site's edge, let one machine with its reusable token take its place, and return a one-time token.

        Whichever of the two is used first counts. The site's devices keep their certificates, and `hosts` default to
        those of the old edge. With `inherits`, the new edge gets the settings with which the old one has joined.
        """
        self._check_site(self._taken_names(), name, hosts)
        self.compare()
        listed = self.site_list.remembered
        if name not in (*self._inventory.sites(), *self._applicants(), *listed.revoked.until_s):
            raise ConfigError(
                f"{name!r} is not a known site{nearest(name, self._inventory.sites())}",
                hint="`tidegate site list` shows the sites, and `tidegate site add SITE` adds one",
            )
        before = listed.joins.get((name, listed.joined.get(name, 0)))
        self.lock_out(name, remove=False)
        signed = self._join_token(name, hosts or (before.statement.hosts if before else ()), hours, inherits=inherits)
        note_token(self._folder, name, signed)
        settings = self._inherited(before) if before and inherits else None
        self.site_list.record(replace(Statement.unverified(signed), kind="replace"), settings)
        self.sync()
        return signed

    def _inherited(self, join: SiteRecord) -> Mapping[str, Any] | None:
        """Return a join's settings, and show them to the operator, because a machine has chosen them."""
        if join.settings is None:
            text = f"the gateway has no record of the options with which {join.name} has joined, so give them again"
            self.notices.append(Notice("note", text))
            return None
        if values := {name: value for name, value in join.settings.items() if value is not None}:
            self.notices.append(Notice("note", f"the new edge gets these settings: {json.dumps(values)}"))
        if others := sorted(join.settings.keys() - values.keys()):
            self._warn(f"these settings have never left the site, so set them there again: {json.dumps(others)}")
        return join.settings

    def check_new_name(self, name: str) -> None:
        """Raise `ConfigError` unless a site may have this name, and no edge has a certificate for it."""
        self._check_site(self._taken_names(), name, ())
        listed = self.site_list.remembered
        has_joined = name in listed.joined and name not in listed.removed
        if has_joined or name in self._applicants() or self._folder.issued(name).certificate.exists():
            raise ConfigError(f"the site {name} already exists", hint="choose another name, or remove that site first")

    def require_logins(self, sites: Sequence[str]) -> None:
        """Have the bridges tell any new edge of these sites to admit no anonymous device."""
        statement = Statement(kind="reserve", nonce=REQUIRES_LOGIN, starts_s=starts_now_s(), expires_s=1)
        self.site_list.deliver([replace(statement, name=site) for site in sites])

    def device_line(self, name: str, *, hours: float) -> str:
        """Return the command with which a device gets its own key certified as `SITE/DEVICE`.

        No bridge is contacted.
        """
        asked, _, device = name.partition("/")
        check_name(device)
        site = self._taken_names().get(asked.casefold())
        if site is None or not self._folder.has_site(site):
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
        self._folder.add_device(site, device)
        url = f"https://{BridgeAddresses.read(self._directory).site_join}{EST_PATH}simpleenroll"
        files = ["--cacert", CA_CERTIFICATE, "--data-binary", f"@{device}.csr", "-o", f"{device}.crt"]
        login = f"{device}:{self._signer.state(token)}"
        return shlex.join(["curl", "-sS", "--fail-with-body", "--retry", "5", *files, url, "-u", login])

    def revoke(self, name: str, *, remove: bool, force: bool) -> None:
        """Revoke every certificate and token issued for `name` so far, and sync the cluster with this folder.

        With `remove`, also revoke the site's devices and delete their files from the folder.
        """
        if remove and "/" in name:
            raise ConfigError(f"{name} is a device", hint=f"tidegate device revoke {name}")
        for part in name.split("/", 1):
            check_name(part)
        if not (force or self._folder.has_record_of(name) or name in self._applicants()):
            raise ConfigError(
                f"the CA in {self._directory} has no record of {name}",
                hint="`tidegate site list` shows the sites; write a device as SITE/DEVICE; --force accepts any name",
            )
        by_hand = self._folder.issued(name).certificate
        if remove and by_hand.exists() and (role := read_certificate(by_hand).role) not in (None, "edge"):
            command = "server remove" if role in ("node", "bridge") else "pki revoke"
            raise ConfigError(f"{name} is not a site: its role is {role}", hint=f"tidegate {command} {name}")
        self.lock_out(name, remove=remove)
        if remove:
            self._folder.remove_site(name)
            with self._inventory.locked():
                self._inventory.forget(name)

    def may_have_edge(self, name: str) -> bool:
        """Whether a machine may have a certificate of this site, and so may have stored events for it."""
        listed, by_hand = self.site_list.remembered, self._folder.issued(name).certificate
        if by_hand.exists():
            return read_certificate(by_hand).role in (None, "edge")
        try:
            self.compare()
        except TidegateError:  # the site may have joined since this folder last learned of the joins
            return listed.is_counted(name) or self._folder.has_site(name)
        return listed.is_counted(name)

    def lock_out(self, name: str, *, remove: bool) -> None:
        """Record and deliver the revocation of any name, without the checks of `revoke`."""
        try:
            self.site_list.revoke(name, remove=remove)
        except UnreachableError as error:
            raise UnreachableError(
                f"{name} is not locked out yet, because no bridge has answered:\n{error}",
                hint=f"the revocation is saved in {self._directory}; when a bridge and the core run, "
                "`tidegate site sync` delivers it (--bridge HOST:PORT names another bridge)",
            ) from error
        try:
            if (difference := self.sync()).needs_sync:
                self._warn(f"the cluster's site list was out of date; {difference.describe_repair()}")
        except TidegateError as error:
            self._warn(f"the rest of the site list was not compared: {error}; {SYNC_HINT}")

    def entries(self, labels: Sequence[str] = ()) -> dict[str, SiteEntry]:
        """Return every name of `states` with its labels. `labels`, as `KEY=VALUE`, select sites."""
        sites = self._inventory.sites()
        chosen = set(Selector.parse(labels).select(sites) if labels else sites)
        states = self.states().items()
        return {name: SiteEntry(state, sites.get(name, {})) for name, state in states if not labels or name in chosen}

    def states(self) -> dict[str, str]:
        """Return each name's state: added, waiting, rejected, joined, revoked or removed.

        Warn if the cluster lacks a record of this folder.
        """
        if (difference := self.compare()).has_lost_rotation:
            self._warn(f"the bridge admits no edge: {LOST_ROTATION}")
        elif difference.needs_sync:
            self._warn(f"{difference.describe()}; run `tidegate site sync`")
        listed, remembered = self.site_list.ask("list", "list"), self.site_list.remembered
        self.warn_of_unlisted(listed.get("unlisted", ()))
        revoked = Revocations()
        revoked.add(listed["revoked"])
        revoked.add(remembered.revoked.until_s)
        states = dict.fromkeys(remembered.rejected(), "rejected") | dict.fromkeys(self._inventory.sites(), "added")
        states |= dict.fromkeys(revoked.until_s, "revoked")
        states |= dict.fromkeys([*listed["removed"], *remembered.removed], "removed")
        states |= dict.fromkeys(remembered.waiting(), "waiting")
        joins = [*listed["joined"].items(), *remembered.joined.items()]
        states |= {name: "joined" for name, at_s in joins if not revoked.has(name, at_s)}
        self.note_rejected([name for name, state in states.items() if state == "rejected"])
        names = (name for name in sorted(states) if not name.endswith("/") and not name.startswith(REVOKED_TOKEN))
        return {name: states[name] for name in names}

    def compare(self) -> Difference:
        """Remember the cluster's joins and revocations in this folder, and return what the cluster lacks."""
        difference, remembered = self.site_list.compare(), self.site_list.remembered
        try:
            self._recover_joins()
            remembered.save()
            self._save_list_order()
        except OSError as error:
            self._warn(f"{remembered.path} can't be written, so this folder learns no joins: {error.strerror}")
        if difference.unreadable:
            self._warn(f"{difference.unreadable} records of {SITES_STREAM} can't be read, and are skipped")
        return difference

    def _recover_joins(self) -> None:
        """List the sites again whose join a restore has lost, once they have shown a bridge their certificate."""
        while (doubts := joins_in_doubt(self._folder, self.site_list.remembered)) and self._sign_joins(doubts):
            pass

    def _sign_joins(self, tokens: Mapping[str, Token]) -> list[str]:
        """Sign the joins of some of these sites again, and return their names."""
        if not (names := sorted(tokens.keys() & set(self.unlisted()))):
            return []
        texts = self.site_list.ask("list", "list", certificates_of=names[:_DOUBTS_AT_ONCE])["certificates"]
        joins = [one for text in texts if (one := recovered_join(self._folder, self._signer, tokens, str(text)))]
        if joins := [one for one in joins if self.site_list.remembered.add(one)]:
            self.site_list.send(joins)
        return [one.name for one in joins]

    def unlisted(self) -> list[str]:
        """Return the sites that have connected with a certificate whose join the site list lacks."""
        return list(self.site_list.ask("list", "list").get("unlisted", ()))

    def keep(self, site: str) -> None:
        """List an unlisted site again, although this folder has no record of its token."""
        self.compare()
        if self._sign_joins({site: Token(0, "")}):
            self._folder.add_site(site)
            self.site_list.remembered.save()
        elif site not in self.site_list.remembered.joined:
            raise ConfigError(
                f"--keep: no site named {site} has connected with a certificate whose join is lost",
                hint="`tidegate site list` warns of such sites while they are online",
            )

    def warn_of_unlisted(self, sites: Collection[str]) -> None:
        """Add a warning if there are any such sites."""
        if sites:
            self._warn(f"a restore has lost the join of {some_names(set(sites))}; {unlisted_hint()}")

    def note_rejected(self, sites: Collection[str]) -> None:
        """Add a note if there are any machines whose token was revoked while they waited."""
        if sites:
            self.notices.append(Notice("note", f"{describe_rejected(sites)}; {REJECTED_HINT}"))

    def rotation_progress(self) -> tuple[int, dict[str, int], list[str]]:
        """Return the bridge's step of a CA rotation, the step that each component has followed, and unlisted sites.

        Those have connected with a certificate whose join the site list lacks.
        """
        listed = self.site_list.ask("list", "list")
        return listed.get("step", 0), listed.get("steps", {}), listed.get("unlisted", [])

    def cluster_records(self) -> list[str]:
        """Return the joins and revocations of this folder and of the cluster, without saving any."""
        self.site_list.compare()
        self._recover_joins()
        return list(self.site_list.remembered.records.values())

    def sync(self, *, is_restored: bool = False) -> Difference:
        """Bring the cluster in line with this folder, and return what the cluster lacked.

        With `is_restored`, the folder itself may be out of date, and the bridges watch for evidence of that.
        """
        remembered = self.site_list.remembered
        for name in unreserved_names(self._directory, remembered):
            self.site_list.record(Statement(kind="reserve", name=name, expires_s=1))
        difference = self.site_list.sync(is_restored=is_restored)
        self._save_list_order()
        if not remembered.records and self._folder.sites_with_tokens():
            self._warn(
                "neither this folder nor the cluster lists a join; if sites were revoked before, revoke them again"
            )
        return difference

    def issue_devices(self, file: Path, *, days: float, renew: bool, encoding: str = "UTF-8") -> dict[Path, bool]:
        """Issue certificates for a CSV list of devices, and return whether each one is new. A mistake issues none."""
        issued, revoked = {}, StoredSiteList(self._folder.site_list).revoked
        sites = self._inventory.possible_sites()
        devices, _ = read_devices(
            file, sites, lambda name, _: check_name(name), hint="nothing was issued", rights=False, encoding=encoding
        )
        for site, device in devices:
            path = self._folder.device(site, device).certificate
            issued[path] = renew or not path.exists()
            if issued[path]:
                issue_for_device(self._signer, self._directory, site, device, days=days, revoked=revoked)
            elif (name := f"{site}/{device}") in revoked.until_s and revoked.has(
                name, int(read_certificate(path).starts.timestamp())
            ):
                self._warn(f"the certificate of {name} is revoked; --renew issues new ones")
        return issued

    def _save_list_order(self) -> None:
        if self.site_list.remembered.tokens:
            order = Statement(kind="list", expires_s=int(self._signer.certificate.not_valid_after_utc.timestamp()))
            replace_file(self._folder.list_order, self._signer.state(order).encode(), mode=0o600)

    def _applicants(self) -> set[str]:
        """Return the names that machines have asked for, and have not got."""
        return {*self.site_list.remembered.waiting(), *self.site_list.remembered.rejected()}

    def _taken_names(self) -> dict[str, str]:
        """Return the names that have a certificate or a token, by their case-folded form."""
        return {name.casefold(): name for name in (*self._folder.issued_names(), *self._folder.sites_with_tokens())}

    def _warn(self, text: str) -> None:
        self.notices.append(Notice("warning", text))

    @cached_property
    def site_list(self) -> SiteListSync:
        """The folder's site list, and the way to the cluster's."""
        remembered = StoredSiteList(self._folder.site_list)
        if remembered.damaged_lines:
            self._warn(f"{remembered.damaged_lines} lines of {remembered.path} are damaged, and are skipped")
        bridges = self._given_bridges
        if not bridges:  # an older sites.json has only the last bridge, but each token names the one where it was used
            in_tokens = map(Address.parse, sorted(remembered.join_addresses))
            bridges = [*BridgeAddresses.read(self._directory).joins, *in_tokens]
        authorities = self._folder.ca.certificate
        client = BridgeClient(bridges, TlsTrust(authorities).client_context(), self._pauses_s)
        return SiteListSync(remembered, self._signer, read_pem(authorities), client)


def unlisted_hint() -> str:
    """Return what to do about sites that have a certificate, but are not in the site list."""
    keep, revoke = as_root("tidegate site sync --keep SITE"), as_root("tidegate site revoke SITE --force")
    return f"for each that you have added, run `{keep}`, and for any other `{revoke}`"

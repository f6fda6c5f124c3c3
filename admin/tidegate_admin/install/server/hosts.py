"""Gives an installed gateway further host names, and moves its addresses to another main name.

The main name is the first in the server's record. No name leaves the certificates, so whoever uses an earlier one keeps
working. Edges learn the main name from the bridge's directory.
"""

import errno
import re
import select
import socket
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import cached_property
from pathlib import Path
from typing import Any, Final

from cryptography import x509

from tidegate_admin.install.preflight import UNCHANGED, check_resolves
from tidegate_admin.install.rollback import Rollback
from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.install.server.record import INNER_HOSTS, ServerRecord
from tidegate_admin.notices import Notice
from tidegate_admin.settings.loading import read_toml
from tidegate_admin.trust.ca.bridge_addresses import BridgeAddresses
from tidegate_admin.trust.ca.folder import CaFolder
from tidegate_admin.trust.ca.rotation import FolderRotation
from tidegate_admin.trust.contexts.store import ContextFile
from tidegate_admin.trust.server.certificates import add_hosts
from tidegate_runtime.address import Address
from tidegate_runtime.enrolment.signing import host_name, read_pem
from tidegate_runtime.enrolment.site_list import SERVERS
from tidegate_runtime.files import replace_file
from tidegate_runtime.hints import as_root
from tidegate_runtime.tls.identity import unverified_context
from tidegate_wire.errors import ConfigError, TidegateError

HOSTS_MAX: Final = 32
HOSTS_CHARS_MAX: Final = 2_000
"""A node sends its next certificate to a bridge, in hex, and that has to fit in one request."""
_PROBE_TIMEOUT_S: Final = 5.0
_MANUAL: Final = "`tidegate manual operate/host-name`"
_ADDRESSES: Final = {"core": ("advertised_listeners", "join"), "bridge": ("advertise", "shared_advertise")}
_CLUSTER_ADDRESS: Final = {"core": "advertise", "bridge": "core"}
"""The settings with the address at which servers reach the node."""


def normalized(hosts: Iterable[str]) -> list[str]:
    """Return the names as a server's record has them, without duplicates."""
    return list(dict.fromkeys(host.strip().strip("[]").removesuffix(".").lower() for host in hosts))


def with_hosts(layout: ServerLayout, record: ServerRecord, hosts: Sequence[str], *, switch: bool) -> ServerRecord:
    """Return the record with these names too. The first becomes the main name if any is new, or with `switch`.

    Up to version 0.4.0, known names changed nothing in any order, and scripts may rely on that.

    Raises:
        ConfigError: a name is invalid, or there are too many.
    """
    if switch and not hosts:
        raise ConfigError("--switch-host needs the name to switch to", hint="give it with --host")
    added = [host for host in hosts if host not in record.hosts]
    if not (added or switch):
        return record
    for host in added:
        host_name(host)
    names = list(dict.fromkeys([hosts[0], *record.hosts, *added]))
    if added and (len(names) > HOSTS_MAX or sum(map(len, names)) > HOSTS_CHARS_MAX):
        raise ConfigError(
            f"a gateway can have {HOSTS_MAX} names, with {HOSTS_CHARS_MAX} characters in all; {UNCHANGED}",
            hint="give fewer names; a wildcard such as *.example.com counts as one",
        )
    if names[0] == record.hosts[0]:
        return replace(record, hosts=names)
    if names[0].startswith("*") or (record.outer_ports and names[0] in INNER_HOSTS):
        raise ConfigError(f"sites can't connect to {names[0]}; {UNCHANGED}", hint="give another name first")
    advertise = _installed_settings(layout, "bridge").get("advertise")
    backup_host = record.backup_host or (Address.parse(advertise).host if advertise else record.hosts[0])
    return replace(record, hosts=names, backup_host=backup_host)


@dataclass(frozen=True)
class HostChange:
    """What an installation does about the server's names. Its methods do nothing if they stay the same."""

    layout: ServerLayout
    before: ServerRecord
    after: ServerRecord

    @property
    def moves(self) -> bool:
        """Whether the main name changes."""
        return self._old != self._new

    def settings(self, component: str) -> dict[str, str]:
        """Return the installed settings that have the former main name, with the new one."""
        if not self.moves:
            return {}
        names = [*_ADDRESSES[component], *([_CLUSTER_ADDRESS[component]] if self._is_alone else [])]
        values = _installed_settings(self.layout, component)
        texts = {name: _as_text(values.get(name, "")) for name in names}
        return {name: moved for name, text in texts.items() if (moved := self._moved(text)) != text}

    def apply(self, settings: Mapping[str, Mapping[str, Any]], rollback: Rollback) -> None:
        """Change the certificates, and the addresses outside the services' `settings`, which are not written yet.

        Raises:
            TidegateError, OSError: the main name does not lead here, or the CA can't sign.
        """
        if self.before.hosts == self.after.hosts:
            return
        for component, values in settings.items():
            key = Path(values["tls_key"] or "")
            own = self.layout.key_pair(key.stem)
            if key != own.key or values["tls_certificate"] not in (own.certificate, self.layout.renewed(component)):
                raise ConfigError(
                    f"the {component} uses a certificate that `server install` did not issue; {UNCHANGED}",
                    hint=f"replace {values['tls_certificate']} yourself; see `tidegate manual operate/certificates`",
                )
            if self.moves and not self.after.outer_ports:
                listen = values["join_listen" if component == "bridge" else "listen"]
                self._check_leads_here(Address.parse(listen), own.certificate)
            add_hosts(self.layout, key.stem, self.after.certified_names, rollback)
        if self.moves:
            self._move_tokens(rollback)
            self._move_clients(rollback)

    def restart_readers(self) -> list[Notice]:
        """Restart the sinks and the alarm service whose login has moved. One that fails undoes nothing."""
        notices = []
        for name in self.layout.installed():
            try:
                if self._login(name) in self._logins and (service := self.layout.installation(name)).is_managed:
                    service.start()
            except TidegateError as error:
                notices.append(Notice("warning", f"tidegate-{name} has not started again: {error}"))
        return notices

    def notices(self, given: Sequence[str]) -> list[Notice]:
        """Say what has happened to the `given` names, and what to do next."""
        old, new, notes = self._old, self._new, []
        if added := [host for host in self.after.hosts if host not in self.before.hosts]:
            notes.append(f"the certificates now also have {', '.join(added)}; no site has to join again")
        if not self.moves:
            if other := next((host for host in (*given[:1], *added) if host != new and "*" not in host), None):
                how = f"run `{as_root('tidegate server install')} --host {other} --switch-host`"
                how = f"put {other} first in TIDEGATE_HOST" if self.after.outer_ports else how
                notes.append(f"new sites and readers still get {new}; to change that, {how}")
            return [Notice("note", text) for text in notes]
        uplink = BridgeAddresses.read(self.layout.pki).site_uplink
        notes += [
            f"the main name is now {new}, and new sites connect to {uplink}",
            f'to move the existing sites, set uplink = "{uplink}" in their desired configuration',
            f"{old} keeps working; before you give it up, see {_MANUAL}",
        ]
        warnings = []
        if not self.after.uses_kafka:
            notes.append(f"the core directs existing readers to {new} too, so they have to be able to reach it")
        if not self._is_alone:
            warnings.append(f"the added nodes and bridges still reach this server at {old}, so keep that name for them")
        if self.after.outer_ports:
            warnings.append(f"a container can't check that {new} leads here; if it does not, give {old} first again")
        return [*(Notice("note", text) for text in notes), *(Notice("warning", text) for text in warnings)]

    @property
    def _old(self) -> str:
        return self.before.hosts[0]

    @property
    def _new(self) -> str:
        return self.after.hosts[0]

    @cached_property
    def _is_alone(self) -> bool:
        """Whether no server has joined. Others may not resolve the new name, so then the node keeps its address."""
        layout, folder = self.layout, CaFolder(self.layout.pki)
        if not folder.has_ca:
            raise ConfigError(
                f"another main name needs the CA's folder, and it is not at {layout.pki}; {UNCHANGED}",
                hint="mount its drive or copy it back for this command",
            )
        servers = (name for name in FolderRotation(layout.pki).valid_names() if folder.role_of(name) in SERVERS)
        has_voters = bool(_installed_settings(layout, "core").get("voters"))
        return not has_voters and all(layout.key_pair(name).key.exists() for name in servers)

    def _moved(self, text: str) -> str:
        """Replace the former main name in a URL or a list of addresses."""
        old, new = (str(Address(host, 0)).removesuffix("0") for host in (self._old, self._new))
        return re.sub(rf"(?i)(?<![\w.-]){re.escape(old)}(?=\d)", new, text)

    def _check_leads_here(self, listen: Address, certificate: Path) -> None:
        if not _leads_to(target := Address(self._new, listen.port), listen, certificate):
            raise ConfigError(
                f"a connection to {target} ({', '.join(check_resolves(self._new))}) does not arrive at this server, "
                f"which listens on {listen}; {UNCHANGED}",
                hint=f"check the name; behind NAT, add the line `127.0.0.1 {self._new}` to /etc/hosts; to only add it "
                f"to the certificates, give --host {self._old} first",
            )

    def _move_tokens(self, rollback: Rollback) -> None:
        """The address of a load balancer stays."""
        known = BridgeAddresses.read(self.layout.pki)
        joins = [Address.parse(self._moved(str(one))) for one in known.joins]
        shared = Address.parse(self._moved(str(known.shared))) if known.shared else None
        rollback.protect(CaFolder(self.layout.pki).bridge_addresses)
        replace(known, joins=joins, uplink=self._moved(known.uplink), shared=shared).write(self.layout.pki)

    def _move_clients(self, rollback: Rollback) -> None:
        for login, content in self._logins.items():
            rollback.protect(login)
            replace_file(login, content, mode=0o600)
        file = ContextFile.of_machine(self.layout.root)
        rollback.protect(file.path)
        for context in file.read().contexts.values():
            if (core := self._at_moved_node(context.core)) != context.core:
                file.save(replace(context, core=core), use=False)

    def _login(self, service: str) -> Path:
        return self.layout.etc / f"{service}.properties"

    @cached_property
    def _logins(self) -> dict[Path, bytes]:
        """The new content of each login that `COMPONENT install` has made, if it changes."""
        changed = {}
        for file in filter(Path.exists, map(self._login, self.layout.installed() if self.moves else ())):
            text = file.read_bytes().decode("latin-1")
            moved = re.sub(r"(?m)(?<=^bootstrap\.servers=)\S+", lambda found: self._at_moved_node(found[0]), text)
            if moved != text:
                changed[file] = moved.encode("latin-1")
        return changed

    def _at_moved_node(self, addresses: str) -> str:
        """Move only the node's addresses. Apache Kafka may run on the same host, with a certificate of its own."""
        own = {entry.rpartition("=")[2] for text in self.settings("core").values() for entry in text.split(",")}
        return ",".join(moved if (moved := self._moved(one)) in own else one for one in addresses.split(","))


def _installed_settings(layout: ServerLayout, component: str) -> Mapping[str, Any]:
    file = layout.etc / f"{component}.toml"
    return read_toml(file).values if file.exists() else {}


def _as_text(value: object) -> str:
    return ",".join(map(str, value)) if isinstance(value, list) else str(value)


def _leads_to(target: Address, listen: Address, certificate: Path) -> bool:
    """Whether a connection to `target` arrives at `listen`. A service that runs there is recognized by its key."""
    family = socket.AF_INET6 if ":" in listen.host else socket.AF_INET
    with suppress(OSError, ValueError):
        try:
            listener = socket.create_server((listen.host, listen.port), family=family)
        except OSError as error:
            return error.errno == errno.EADDRINUSE and _presents(target, certificate)
        with listener, socket.create_connection((target.host, target.port), _PROBE_TIMEOUT_S):
            return bool(select.select([listener], [], [], _PROBE_TIMEOUT_S)[0])
    return False


def _presents(target: Address, certificate: Path) -> bool:
    with (
        socket.create_connection((target.host, target.port), _PROBE_TIMEOUT_S) as plain,
        unverified_context().wrap_socket(plain) as secured,
    ):
        shown = x509.load_der_x509_certificate(secured.getpeercert(binary_form=True) or b"")
    return shown.public_key() == read_pem(certificate)[0].public_key()

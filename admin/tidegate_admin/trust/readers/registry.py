"""Adds and removes a reader's credentials and ACLs in a cluster.

A reader gets a password if the cluster offers a login. Otherwise it gets a certificate from the gateway's CA.
"""

import asyncio
import os
import secrets
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from tidegate.alarms import ALARMS_GROUP
from tidegate.kafka_admin import KafkaAdmin
from tidegate.kafka_admin.access import list_acls, list_users, remove_acls, remove_user, set_password
from tidegate.kafka_admin.errors import ApiMissing, CoreUnreachable, LoginRefused
from tidegate_admin.fleet.sites.discovery import learn_sites, reserve_names
from tidegate_admin.fleet.sites.registry import SiteRegistry
from tidegate_admin.install.rollback import Rollback
from tidegate_admin.install.server.settings import INNER_CORE, READERS_LISTENER, SERVICES_LISTENER
from tidegate_admin.notices import Notice
from tidegate_admin.trust.ca import authority as pki
from tidegate_admin.trust.ca.folder import CaFolder
from tidegate_admin.trust.readers.erasure_rights import earlier_erasures
from tidegate_admin.trust.readers.exclusions import (
    REPAIR_HINT,
    excess_rights,
    exclusions,
    owns_sink_groups,
    shared_groups,
)
from tidegate_admin.trust.readers.exposure import Exposure, exposures
from tidegate_admin.trust.readers.grants import change_acls, copy_mappings, find_exposures, narrow, share_mappings
from tidegate_admin.trust.readers.properties import ReaderLogin, companion_paths, group_prefix, reader_files
from tidegate_admin.trust.readers.rights import ALL_SITES, Reader, pattern_of, principal, readers_in
from tidegate_runtime.enrolment.site_list import StoredSiteList
from tidegate_runtime.enrolment.tokens import GATEWAY_NAME
from tidegate_runtime.files import replace_file
from tidegate_runtime.kafka_client.client_files import GROUP_PREFIX_KEY, ClientProperties
from tidegate_runtime.kafka_client.login import Login
from tidegate_runtime.tls.certificates import pem_blocks
from tidegate_wire.errors import ConfigError, RefusedError, TidegateError
from tidegate_wire.kafka.acls import Acl, AclFilter, Operation, Permission, ResourceType
from tidegate_wire.mappings import MAPPINGS_STREAM

CERTIFICATE_DAYS: Final = 365
_LOGIN_ATTEMPTS: Final = 20
"""Half a second apart. A new password needs a moment to reach every node."""


class ReaderRegistry:
    """Manages the readers of one cluster. All methods raise `TidegateError` with a hint, or `OSError`."""

    def __init__(self, admin: KafkaAdmin, operator: Login, *, core: str, ca_dirs: Sequence[Path]) -> None:
        """Of `ca_dirs`, the folder whose CA the operator trusts for this cluster is used."""
        self.notices: list[Notice] = []
        """The problems that have not stopped a method."""
        self._admin, self._operator, self._core = admin, operator, core
        self._authorities = operator.believed.certificates() if operator.is_tls and operator.believed else ""
        self._ca_dir = next(filter(self._trusts, ca_dirs), None)

    async def readers(self) -> list[Reader]:
        """All readers, by name. Warns of wildcards that cover too much."""
        acls = await list_acls(self._admin, AclFilter())
        for problem in excess_rights(acls):
            self._warn(f"{problem}; {REPAIR_HINT}")
        return list(readers_in(acls).values())

    async def narrow(self, name: str) -> list[str]:
        """Take away a login's rights to read about other customers, or to read secrets. Return those streams."""
        acls = await list_acls(self._admin, AclFilter(principal=principal(name)))
        if not acls:
            raise RefusedError(f"there is no reader {name!r}", hint="`tidegate reader list` shows the readers")
        wide = {acl for acl in acls if acl.permission is Permission.ALLOW and pattern_of(acl) == ALL_SITES}
        found = next(iter(exposures(set(acls) - wide, None)), Exposure(name, frozenset(), has_secrets=False))
        if (found := found._replace(acls=found.acls if found.has_secrets else found.acls | wide)).acls:
            await narrow(self._admin, found)
        return found.streams

    async def repair(self) -> list[str]:
        """Narrow old wildcards, and complete the copies of the mappings. Return what readers could read until now."""
        acls = await list_acls(self._admin, AclFilter())
        await change_acls(self._admin, denies=exclusions(acls).difference(acls))
        if MAPPINGS_STREAM in (await self._admin.describe_cluster()).topics:  # a wildcard may have covered it
            self.notices += await share_mappings(self._admin, searches_all=True)
        for name in readers_in(acls):
            self._note_name(name, is_taken=True)
        for name, group, owner in sorted(shared_groups(acls)):
            self._warn(f"{name} was given the group {group}, which reaches those of {owner}; see `tidegate acl remove`")
        return excess_rights(acls)

    async def missing_streams(self, streams: Sequence[str]) -> list[str]:
        """The streams that don't exist. Prefixes are left out."""
        existing = (await self._admin.describe_cluster()).topics
        return [stream for stream in streams if not stream.endswith("*") and stream not in existing]

    async def _users(self) -> set[str]:
        with suppress(ApiMissing):
            return set(await list_users(self._admin))
        return set()

    async def add(
        self, name: str, acls: Sequence[Acl], output: Path, *, renew: bool, is_here: bool = False
    ) -> list[Path]:
        """Add the ACLs, and return the files with new credentials. A reader keeps its credentials unless `renew`.

        One that `is_here` runs beside this command, and so gets the inner address of a gateway in containers.
        """
        pki.check_name(name)
        everyones = await list_acls(self._admin, AclFilter())
        denies = exclusions([*everyones, *acls])  # an interrupted attempt may have added only these
        before = [acl for acl in everyones if acl.principal == principal(name) and acl not in denies]
        has_password = name in await self._users()
        has_credentials = has_password or self._has_certificate(name)
        if name == self._operator.name() or ((before or has_credentials) and name not in readers_in(before)):
            raise RefusedError(
                f"the name {name} belongs to a user or certificate that is not a reader",
                hint=f"choose another name, or change its rights with `tidegate acl add {name}`",
            )
        if not before and await asyncio.to_thread(self._is_site, name):
            raise RefusedError(
                f"the name {name} belongs to a site, whose edge would get the reader's rights",
                hint="choose another name",
            )
        if not before and (name == ALARMS_GROUP or (self._ca_dir and GATEWAY_NAME.fullmatch(name))):
            raise RefusedError(
                f"the name {name} is reserved for the gateway's own certificates or logins", hint="choose another name"
            )
        if not before and owns_sink_groups(name):
            raise RefusedError(
                f"with the groups {group_prefix(name)}*, the reader {name} could change the offsets of sinks",
                hint="choose a name that does not begin with tidegate-sink",
            )
        if shared := shared_groups([*everyones, *acls]) - shared_groups(everyones):
            user, group, owner = min(shared)
            raise RefusedError(
                f"with the group {group}, the reader {user} could change the offsets of the reader {owner}",
                hint="choose another name or group; each reader owns the groups NAME and NAME-*",
            )
        await self._check_exposure(name, before, acls)
        if not before:
            acls = [*acls, *await earlier_erasures(self._admin, name, acls)]
        if has_credentials and not renew:
            await self._grant(name, everyones, acls)
            return []
        login = await self._way_to_log_in(name)
        inner = ",".join(await self._listeners(SERVICES_LISTENER)) if self._core == INNER_CORE else ""
        if inner and is_here:
            login = replace(login, servers=inner)
        _check_output(output, replaces=renew or _is_earlier_file(output, login))
        try:
            # This comes first, so that the name counts as a reader's if the command is interrupted.
            await self._grant(name, everyones, acls)
            paths = await self._issue(login, output)
            await self._try_out(output, acls, inner)
        except TidegateError, OSError:
            if not before:
                with suppress(TidegateError):
                    await self._take_away(name)
            raise
        return paths

    async def _check_exposure(self, name: str, before: Collection[Acl], acls: Collection[Acl]) -> None:
        """Refuse new rights by which a reader would learn of the sites in streams that it may not read."""
        for found in await find_exposures(self._admin, [*before, *acls]):
            if not found.has_secrets and (new := found._replace(acls=found.acls.difference(before)).streams):
                raise RefusedError(
                    f"with {', '.join(new)}, {name} would learn of the sites in streams that it may not read",
                    hint="if the reader is your own, and not a customer's, add --all-sites",
                )

    async def _grant(self, name: str, before: Collection[Acl], acls: Sequence[Acl]) -> None:
        """Add a reader's ACLs with its exclusions, and with those that keep other readers out of its groups."""
        needed = exclusions([*before, *acls])
        denies = {acl for acl in needed if acl.principal == principal(name)} | (needed - exclusions(before))
        denies.difference_update(before)
        await change_acls(self._admin, denies=denies, acls=acls, outdated=exclusions(before) - needed)
        self._note_name(name, is_taken=True)
        for found in exposures([acl for acl in (*before, *acls) if acl.principal == principal(name)], None):
            if found.has_secrets:  # the alarm service is installed again, and so no longer needs them
                await narrow(self._admin, found)
        if MAPPINGS_STREAM in (await self._admin.describe_cluster()).topics:
            self.notices += await share_mappings(self._admin)
        if self._ca_dir:
            self.notices += await asyncio.to_thread(reserve_names, self._ca_dir)
        if any(acl.resource is ResourceType.TOPIC for acl in denies) and any(
            a.principal == principal(name) for a in before
        ):
            self._warn(f"the wildcards of {name} leave out internal streams; name each one that it needs with --stream")
        for other in sorted({acl.principal for acl in denies} - {principal(name)}):
            self._warn(f"{other.removeprefix(principal(''))} may no longer use the groups {name} and {name}-*")

    def _is_site(self, name: str) -> bool:
        """A site may have joined with a reusable token since the last command, or may wait for approval."""
        if self._ca_dir is None:
            return False
        self.notices += learn_sites(self._ca_dir)
        folder = CaFolder(self._ca_dir)
        return folder.has_site(name) or name in StoredSiteList(folder.site_list).waiting()

    def _note_name(self, name: str, *, is_taken: bool) -> None:
        """Record a reader's name in the CA's folder, where `site add` checks it without asking the cluster."""
        if self._ca_dir is None or "/" in name:
            return
        try:
            CaFolder(self._ca_dir).mark_reader(name, exists=is_taken)
        except OSError as error:
            self._warn(f"{error.filename} can't be changed: {error.strerror}; give no site the reader's name {name}")

    async def remove(self, name: str) -> None:
        """Delete a reader's password and ACLs, and revoke its certificate."""
        if name not in readers_in(await list_acls(self._admin, AclFilter(principal=principal(name)))):
            raise RefusedError(f"there is no reader {name!r}", hint="`tidegate reader list` shows the readers")
        if name == self._operator.name():
            raise RefusedError(f"{name} is the login that this command uses")
        if not await self._take_away(name):
            self._warn(f"{name} had no password; if it has a certificate, run `tidegate pki revoke {name}` at the CA")

    async def _take_away(self, name: str) -> bool:
        """Return whether any credentials were found."""
        if has_password := name in await self._users():
            await remove_user(self._admin, name)
        before = await list_acls(self._admin, AclFilter())
        await remove_acls(self._admin, [AclFilter(principal=principal(name))])
        left = [acl for acl in before if acl.principal != principal(name)]
        await change_acls(self._admin, outdated=exclusions(before).intersection(left) - exclusions(left))
        self._note_name(name, is_taken=False)
        await copy_mappings(self._admin, left)
        if has_certificate := self._has_certificate(name):
            await asyncio.to_thread(self._revoke, name)
        return has_password or has_certificate

    def _revoke(self, name: str) -> None:
        """A certificate that can't be revoked stays in the CA's folder, as a record that it is still valid."""
        assert self._ca_dir is not None
        try:
            SiteRegistry(self._ca_dir).revoke(name, remove=False, force=False)
        except TidegateError as error:
            self._warn(f"the certificate of {name} is not revoked: {error}; see `tidegate manual install/by-hand`")
        else:
            CaFolder(self._ca_dir).delete_issued(name)

    async def _way_to_log_in(self, name: str) -> ReaderLogin:
        operator = self._operator
        login = ReaderLogin(
            name=name,
            servers=self._core,
            protocol=operator.protocol,
            authorities_pem=self._authorities,
            checks_hostname=operator.checks_hostname,
        )
        with_password = replace(login, mechanism="SCRAM-SHA-512", password=secrets.token_hex(16))
        if operator.is_tls and (servers := await self._listeners(READERS_LISTENER)):
            return replace(with_password, servers=",".join(servers), protocol="SASL_SSL")
        if operator.mechanism:
            is_scram = operator.mechanism.startswith("SCRAM")
            return replace(with_password, mechanism=operator.mechanism) if is_scram else with_password
        if not operator.is_tls:
            raise ConfigError(
                f"the cluster at {self._core} accepts clients without a login, so a reader needs no credentials",
                hint="give a consumer only that address; `tidegate server install` sets up a gateway with logins",
            )
        if self._ca_dir is None:
            raise ConfigError(
                f"the cluster has no listener `{READERS_LISTENER}` for passwords, and its CA's folder is not here",
                hint="name the folder with --dir, so that the reader can get a certificate",
            )
        pki.read_authority(self._ca_dir)
        return login

    async def _listeners(self, name: str) -> list[str]:
        """The address of each node's listener with this name. Only the built-in core has one."""
        addresses = []
        for node in sorted((await self._admin.describe_cluster()).nodes):
            with suppress(CoreUnreachable, RefusedError):
                settings = await self._admin.describe_settings(node, "advertised.listeners", "tidegate.version")
                entries = settings.get("advertised.listeners", "").split(",") if "tidegate.version" in settings else ()
                addresses += [one.partition("://")[2] for one in entries if one.startswith(f"{name}://")]
        return addresses

    async def _issue(self, login: ReaderLogin, output: Path) -> list[Path]:
        if self._has_certificate(login.name):
            await asyncio.to_thread(self._revoke, login.name)
        if not login.password:
            assert self._ca_dir is not None
            is_left = self._has_certificate(login.name)
            issued = pki.issue(self._ca_dir, login.name, days=CERTIFICATE_DAYS, renew=is_left, role="reader")
            login = replace(login, identity_pem=issued.key.read_text() + issued.certificate.read_text())
        files = reader_files(login, output)
        with Rollback() as rollback:
            rollback.protect(*files)
            for path, content in files.items():
                _write_for_caller(path, content)
            if login.password:
                await set_password(self._admin, login.name, login.password)
        return list(files)

    async def _try_out(self, output: Path, acls: Sequence[Acl], inner: str) -> None:
        """Log in with the new file, as a consumer will."""
        login = Login.from_properties(output)
        for attempts_left in reversed(range(_LOGIN_ATTEMPTS)):
            try:
                async with KafkaAdmin(inner or login.core, login=login) as reader:
                    allowed = await reader.allowed([acls[0].name])
            except CoreUnreachable as error:
                self._warn(f"the new login could not be tried from this machine: {error}")
                return
            except LoginRefused as error:
                if not attempts_left:
                    for path in (output, *companion_paths(output)):
                        path.unlink(missing_ok=True)
                    hint = f"check that the cluster offers {login.mechanism or 'certificate'} logins at {login.core}"
                    raise RefusedError(f"the cluster rejects the new reader: {error}", hint=hint) from error
                await asyncio.sleep(0.5)
            else:
                if Operation.ALTER in allowed.cluster or any(Operation.WRITE in one for one in allowed.topics.values()):
                    self._warn("the cluster lets this reader do more than read: `tidegate manual operate/open-cluster`")
                return

    def _warn(self, text: str) -> None:
        self.notices.append(Notice("warning", text))

    def _has_certificate(self, name: str) -> bool:
        return self._ca_dir is not None and CaFolder(self._ca_dir).issued(name).certificate.exists()

    def _trusts(self, ca_dir: Path) -> bool:
        with suppress(OSError, ValueError):
            own = pem_blocks(CaFolder(ca_dir).ca.certificate.read_bytes())
            return not set(own).isdisjoint(pem_blocks(self._authorities.encode()))
        return False


def _check_output(output: Path, *, replaces: bool) -> None:
    if output.is_dir() or not os.access(output.parent, os.W_OK):
        raise ConfigError(f"{output} can't be written", hint="give --output a file in a folder that you may write to")
    companion_paths(output)
    if output.exists() and not replaces:
        raise ConfigError(f"{output} already exists", hint="move it away, or give another file with --output")


def _is_earlier_file(output: Path, login: ReaderLogin) -> bool:
    """Whether the file was written for a reader of this name and cluster, which has since been removed."""
    with suppress(ConfigError):
        earlier = ClientProperties.read(output)
        is_same_cluster = not set(earlier.get("bootstrap.servers").split(",")).isdisjoint(login.servers.split(","))
        return is_same_cluster and earlier.get(GROUP_PREFIX_KEY) == group_prefix(login.name)
    return False


def _write_for_caller(path: Path, content: str) -> None:
    """A file belongs to the user who called sudo, and only that user can read a secret in it."""
    replace_file(path, content.encode(), mode=0o644 if path.suffix == ".crt" else 0o600)
    user, group = os.environ.get("SUDO_UID", ""), os.environ.get("SUDO_GID", "")
    if os.geteuid() == 0 and user.isdecimal() and group.isdecimal():
        os.chown(path, int(user), int(group), follow_symlinks=False)

"""Implements `tidegate pki rotate`: it changes the CA's folder, this server's files and the cluster's site list."""

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Final, Literal, NamedTuple

from tidegate_admin.fleet.sites.bridge_client import PAUSES_S
from tidegate_admin.fleet.sites.registry import SiteRegistry, unlisted_hint
from tidegate_admin.fleet.sites.sync import some_names, starts_now_s
from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.notices import Notice
from tidegate_admin.trust.ca.authority import read_authority
from tidegate_admin.trust.ca.folder import CaFolder
from tidegate_admin.trust.ca.inventory import Inventory
from tidegate_admin.trust.ca.lost_joins import joins_in_doubt
from tidegate_admin.trust.ca.rotation import FolderRotation, State
from tidegate_runtime.enrolment.cross_signing import PROGRESS_SUFFIX
from tidegate_runtime.enrolment.signing import Statement, read_pem, to_der
from tidegate_runtime.enrolment.site_list import JOINS, SERVERS, SiteRecord, StoredSiteList
from tidegate_runtime.enrolment.tokens import REVOKED_TOKEN, token_id
from tidegate_runtime.files import replace_file
from tidegate_runtime.hints import by_platform, no_service_manager
from tidegate_runtime.tls.certificates import Certificate, pem_block, pem_blocks
from tidegate_runtime.tls.identity import read_certificate
from tidegate_runtime.tls.rotations import STUCK, is_abandoned
from tidegate_wire.errors import ConfigError, RefusedError, TidegateError, UnreachableError

REPORTS_S: Final = 12.0
"""How long a new rotation waits for the nodes, bridges and sites that are online."""
_RESTART_PAUSES_S: Final = (1.0,) * 10 + (4.0,) * 20
"""After a retirement, the nodes have to fetch their certificates and elect leaders before a bridge can answer."""
_CA_FILE_BYTES_MAX: Final = 64 * 1024
_STUCK_HINT: Final = "upgrade them first, a site with `tidegate site upgrade`, or revoke them"

Kind = Literal["node", "bridge", "site", "device", "devices of", "listed device", "reader", "operator", "certificate"]
"""A bridge sees the progress of the first five. The others get their files by hand."""


class Dependent(NamedTuple):
    """Somebody who needs the old CA, or may need it."""

    kind: Kind
    name: str


@dataclass(frozen=True, slots=True)
class Report:
    """Where a rotation stands."""

    state: State
    ca: Certificate
    """The CA that signs. During the overlap, that is still the old one."""
    dependents: Sequence[Dependent] = ()


class Rotation:
    """Replaces a gateway's CA. Each method may be interrupted and repeated, and raises `TidegateError` or `OSError`."""

    def __init__(
        self, directory: Path, layout: ServerLayout, on_instruction: Callable[[str], object] = lambda _: None
    ) -> None:
        """`on_instruction` gets a text that the operator has to see at once, because a method may wait for it."""
        self._on_instruction = on_instruction
        self.notices: list[Notice] = []
        """The problems that have not stopped a method."""
        self._directory, self._folder, self._layout = directory, CaFolder(directory), layout
        self._rotation = FolderRotation(directory)
        self._rotation.check_key()

    @property
    def state(self) -> State:
        """Where the rotation stands."""
        return self._rotation.state

    @property
    def has_retired(self) -> bool:
        """Whether the newest rotation is complete."""
        return self.state is State.NONE and any(step.retires for step in self._rotation.steps[-1:])

    def introduce(self, *, cross_sign: bool = False) -> Report:
        """Add a new CA beside the old one, unless that has been done, and report who has followed.

        With `cross_sign`, edges also get certificates that devices can verify with either site CA's key.
        """
        with Inventory(self._directory).locked():
            if is_new := self.state is State.NONE:
                self._rotation.begin()
            self._rotation.update_files()
            if cross_sign:
                self._rotation.cross_sign()
            is_here = self._install()
            if cross_sign and not is_here:
                self._on_instruction(self._copy_hint)
            deadline_s = time.monotonic() + (REPORTS_S if is_new and is_here else 0)
            while True:
                report = self.report()
                waiting = {one.kind for one in report.dependents}
                if self.notices or not waiting & {"node", "bridge", "site"} or time.monotonic() > deadline_s:
                    break
                time.sleep(0.5)
            if is_here and "node" not in waiting:
                self._copy_pairs(servers=False)
            return report

    def retire(self, *, is_stolen: bool = False) -> None:
        """Retire the old CA. If it `is_stolen`, so is a new one in the same folder, and yet another replaces both."""
        with Inventory(self._directory).locked():
            if self.state is not State.RETIRING:
                self._learn_joins(is_stolen=is_stolen)
            if self.state is State.OVERLAP and is_stolen and self._problem_with_new_key():
                self._rotation.abandon()
                self._rotation.update_files()
                self._warn("the new CA's key is lost, so its rotation is abandoned, and that CA is retired too")
            if self.state is State.OVERLAP:
                self._rotation.update_files()
                self._rotation.retire(is_stolen=False)
            if is_stolen:
                if self.state is State.RETIRING:
                    self._rotation.update_files()
                self._rotation.begin()
                self._rotation.retire(is_stolen=True)
            self._rotation.update_files()
            is_here = self._install()
            if self._folder.bridge_addresses.exists():
                self._sync(_RESTART_PAUSES_S if is_here else PAUSES_S)
            self._rotation.finish()

    def check_can_abandon(self) -> None:
        """Check that a rotation is in its overlap, or that the newest one was abandoned, which may be repeated."""
        if self.state is State.RETIRING or self._rotation.has_new_key:
            hint = "finish the rotation with `tidegate pki rotate --retire`"
            raise RefusedError("the old CA is retired already, so nothing was abandoned", hint=hint)
        if self.state is State.NONE and not any(step.abandons for step in self._rotation.steps[-1:]):
            raise ConfigError(
                "no rotation is under way, so nothing was abandoned", hint="`tidegate pki rotate` begins one"
            )

    def abandon(self) -> None:
        """Give up the new CA. It stays trusted until the next retirement, so that nobody is locked out."""
        with Inventory(self._directory).locked():
            self.check_can_abandon()
            if self.state is State.OVERLAP:
                if self._has_lost_retirement():
                    raise RefusedError(
                        "the old CA was retired after the backup that this server is from, and sites no longer trust "
                        "it; nothing was abandoned",
                        hint="restore a newer backup, or get the new CA's key and run `tidegate pki rotate --retire`",
                    )
                self._rotation.abandon()
            self._rotation.update_files()
            if not self._install() and self._folder.bridge_addresses.exists():
                self._on_instruction(self._copy_hint)

    def _has_lost_retirement(self) -> bool:
        """Whether a component has shown the bridge a retirement. Without a bridge, a rotation can be abandoned too."""
        with suppress(TidegateError):
            site_list = SiteRegistry(self._directory, pauses_s=PAUSES_S[:2]).site_list
            return bool(site_list.ask("list", "list").get("lacks_retirement"))
        return False

    def _problem_with_new_key(self) -> ConfigError | None:
        try:
            self._rotation.check_new_key()
        except ConfigError as error:
            return error
        return None

    def report(self) -> Report:
        """Return the state, and during the overlap who depends on the old CA. If no bridge answers, all are listed."""
        ca = read_certificate(self._folder.ca.certificate)
        if self.state is not State.OVERLAP:
            return Report(self.state, ca)
        step, followed, unlisted = len(self._rotation.steps), dict[str, int](), list[str]()
        if self._folder.bridge_addresses.exists():
            try:
                (registry := SiteRegistry(self._directory)).compare()
                bridge_step, followed, unlisted = registry.rotation_progress()
                if bridge_step != step:
                    self._warn(f"the bridge does not have the new CA yet; {self._copy_hint}")
            except TidegateError as error:
                self._warn(f"everybody is listed, and recent joins may be missing, because of this: {error}")
        if unlisted:
            self._warn(f"{_locks_out(unlisted)}; {unlisted_hint()}")
        if problem := self._problem_with_new_key():
            self._warn(f"{problem}; {problem.hint}")
        if stuck := self._at_steps(followed, lambda one: one == STUCK):
            self._warn(f"{_are_stuck(stuck)}; {_STUCK_HINT}")
        if silent := self._at_steps(followed, lambda one: is_abandoned(one, self._rotation.steps)):
            self._warn(
                f"{some_names(silent)} followed the abandoned rotation, and have not reported since; retiring the old "
                "CA locks out those that run version 0.3.0"
            )
        dependents = {*self._dependents({name for name in followed if followed[name] == step})}
        in_doubt = joins_in_doubt(self._folder, StoredSiteList(self._folder.site_list))
        dependents |= {Dependent("site", name) for name in (*unlisted, *in_doubt)}
        return Report(self.state, ca, sorted(dependents))

    def _at_steps(self, followed: Mapping[str, int], is_wanted: Callable[[int], bool]) -> set[str]:
        """Return the nodes, bridges and sites that are at such a step, and are not revoked."""
        listed = StoredSiteList(self._folder.site_list)
        names = (name for name, step in followed.items() if is_wanted(step) and "/" not in name)
        return {name for name in names if not listed.is_revoked(name)}

    def _dependents(self, followed: set[str]) -> Iterator[Dependent]:
        folder, listed = self._folder, StoredSiteList(self._folder.site_list)
        for name in listed.joined.keys() - followed:
            if not listed.is_revoked(name):
                yield Dependent("device" if "/" in name else "site", name)
        if self._rotation.is_cross_signed:
            for (name, starts_s), join in listed.joins.items():
                is_current = starts_s == listed.joined.get(name) and not listed.is_revoked(name)
                if is_current and join.statement.hosts and name + PROGRESS_SUFFIX not in followed:
                    yield Dependent("devices of", name)
        new = Certificate.decode(self._rotation.steps[-1].new.main).serial.issuer
        for name, file in folder.device_certificates().items():
            one = read_certificate(file)
            if one.serial.issuer != new and not listed.revoked.has(name, one.starts.timestamp()):
                yield Dependent("listed device", name)
        yield from (Dependent("reader", name) for name in folder.readers())
        kinds: Mapping[str | None, Kind] = {"node": "node", "bridge": "bridge", "admin": "operator"}
        for name in self._rotation.valid_names():
            role = folder.role_of(name)
            if not folder.has_reader(name) and not (role in SERVERS and name in followed):
                yield Dependent(kinds.get(role, "certificate"), name)

    def _learn_joins(self, *, is_stolen: bool) -> None:
        """Only what the folder has is carried over. The bridge's own copy helps if the cluster does not answer."""
        before = StoredSiteList(self._folder.site_list)
        records = [one for file in self._layout.bridge_site_lists() for one in StoredSiteList(file).records.values()]
        authorities = read_pem(self._folder.ca.certificate)
        if self._folder.bridge_addresses.exists():
            try:
                registry = SiteRegistry(self._directory, pauses_s=PAUSES_S[:2])
                records += registry.cluster_records()
                _, followed, unlisted = registry.rotation_progress()
            except TidegateError as error:
                if not records:
                    self._warn(f"a site whose join this folder has not recorded needs a new token, because: {error}")
            else:
                if unlisted and not is_stolen:
                    raise RefusedError(f"{_locks_out(unlisted)}; nothing was retired", hint=unlisted_hint())
                if not is_stolen and (stuck := self._at_steps(followed, lambda one: one == STUCK)):
                    raise RefusedError(f"{_are_stuck(stuck)}; nothing was retired", hint=_STUCK_HINT)
        for value in records:
            with suppress(RefusedError):
                record = SiteRecord.decode(value, authorities)
                statement = record.statement
                if is_stolen and statement.kind in JOINS and not self._folder.has_record_of(statement.name):
                    self._warn(f"{statement.name} is locked out, because this folder has made no token for it")
                else:
                    before.add(record)
        if is_stolen:
            self._revoke_tokens(before)
        before.save()

    def _revoke_tokens(self, listed: StoredSiteList) -> None:
        """A stolen bridge has seen the reusable tokens, and a stolen CA can sign more."""
        for token in listed.valid_tokens(0):
            revocation = Statement(
                kind="revoke", name=REVOKED_TOKEN + token_id(token), starts_s=starts_now_s(), expires_s=1
            )
            listed.add(SiteRecord(revocation, read_authority(self._directory).state(revocation)))
        if listed.tokens:
            self._warn(
                "all reusable tokens are revoked. The sites that have used one keep working, so check them in "
                "`tidegate site token list --json`, and revoke those that are not yours"
            )

    def _sync(self, pauses_s: Sequence[float]) -> None:
        try:
            SiteRegistry(self._directory, pauses_s=pauses_s).sync()
        except TidegateError as error:
            first = "restart the bridge and the core, and check that they run" if self._is_here() else self._copy_hint
            raise UnreachableError(
                f"the old CA is retired in {self._directory}, but the cluster has not followed yet: {error}",
                hint=f"{first}; then run `tidegate pki rotate --retire` again. Sites keep their events meanwhile",
            ) from error

    @property
    def _copy_hint(self) -> str:
        return f"copy {self._folder.site_ca.key} over the site_authority of each bridge that has it, and restart those"

    def _is_here(self) -> bool:
        """Whether this machine is the first server of the folder's gateway."""
        own, steps = self._layout.site_authority, self._rotation.steps
        return own.exists() and any(to_der(read_pem(own)[0]) in (*step.old, *step.new) for step in steps)

    def _install(self) -> bool:
        """On the first server, replace the services' files and restart them. Return whether this is that server."""
        layout, step = self._layout, self._rotation.steps[-1]
        if not self._is_here():
            return False
        done = layout.tls / "rotation-step"
        mark = step.signed.encode() + (b" cross-signed" if self._rotation.is_cross_signed else b"")
        if done.exists() and done.read_bytes() == mark:
            return True
        replace_file(layout.site_authority, self._folder.site_ca.key.read_bytes(), mode=0o600)
        self._replace_ca_files()
        if step.retires:
            self._copy_pairs(servers=True)
        bridge = layout.installation("bridge")
        readers = [name for name in layout.installed() if name not in ("core", "bridge")]
        # The bridge comes first, because the other nodes need it before this one can be part of a majority.
        servers = ["bridge", "core"] if step.retires else ["bridge"]
        for component in [*servers, *readers]:
            if bridge.is_managed and layout.has_service(component):
                try:
                    replace(bridge, component=component).start()
                except TidegateError as error:
                    if component not in readers:
                        raise
                    self._warn(f"tidegate-{component} has not started again: {error}")
        if not bridge.is_managed:
            reason = by_platform(packages="systemd is not running", container=no_service_manager())
            self._on_instruction(f"{reason}, so restart this machine's Tidegate services now")
        replace_file(done, mark, mode=0o644)
        return True

    def _replace_ca_files(self) -> None:
        """Update each copy of the CA's certificate in /etc/tidegate. Whatever else such a file has is kept."""
        steps = self._rotation.steps
        ours = {der for step in steps for der in (step.old.main, step.new.main)}
        current = [der for der in pem_blocks(self._folder.ca.certificate.read_bytes()) if der in ours]
        for file in self._layout.tls.parent.rglob("*"):
            if not file.is_file() or file.stat().st_size > _CA_FILE_BYTES_MAX:
                continue
            if file.resolve().is_relative_to(self._directory.resolve()) or file.suffix == ".properties":
                continue
            rest = content = file.read_bytes()
            for der in ours:
                rest = rest.replace(pem_block(der, "CERTIFICATE"), b"")
            if rest != content and b"PRIVATE KEY" not in content:
                replace_file(file, b"".join(pem_block(der, "CERTIFICATE") for der in current) + rest, mode=0o644)

    def _copy_pairs(self, *, servers: bool) -> None:
        """Copy the new certificates of the operator, and with `servers` those of this machine's services."""
        layout = self._layout
        for name in self._rotation.valid_names():
            own, issued, role = layout.key_pair(name), self._folder.issued(name), self._folder.role_of(name)
            if not own.key.exists() or (role in SERVERS and not servers):
                continue
            if issued.key.exists():
                layout.write(own.key, issued.key.read_bytes(), mode=0o600)
            replace_file(own.certificate, issued.certificate.read_bytes(), mode=0o644)
            if role in SERVERS:
                component = "core" if role == "node" else "bridge"
                renewed = replace(layout.installation("bridge"), component=component).renewed
                if renewed.exists() and read_certificate(renewed).name == name:
                    replace_file(renewed, issued.certificate.read_bytes(), mode=0o644)

    def _warn(self, text: str) -> None:
        if (notice := Notice("warning", " ".join(text.split()))) not in self.notices:
            self.notices.append(notice)


def _are_stuck(names: set[str]) -> str:
    return f"the version of {some_names(names)} can't follow a rotation after an abandoned one"


def _locks_out(sites: list[str]) -> str:
    return f"a restore has lost the join of {some_names(set(sites))}, so retiring the old CA would lock them out"

"""Implements `tidegate server add`: it names a new core node or bridge, and makes its token."""

import re
import time
from collections.abc import Collection, Sequence
from pathlib import Path
from typing import Final, Literal

from tidegate_admin.fleet.sites.bridge_client import BridgeClient
from tidegate_admin.fleet.sites.sync import ORDER_S, starts_now_s
from tidegate_admin.install.preflight import check_resolves
from tidegate_admin.install.server.record import ServerRecord
from tidegate_admin.trust.ca.authority import earliest_start, read_authority
from tidegate_admin.trust.ca.bridge_addresses import BridgeAddresses
from tidegate_admin.trust.ca.folder import CaFolder, Invitation
from tidegate_admin.trust.server.token import ServerToken
from tidegate_runtime.address import Address
from tidegate_runtime.enrolment.signing import Statement, fingerprint, host_name
from tidegate_runtime.enrolment.site_list import StoredSiteList
from tidegate_runtime.tls.identity import TlsTrust
from tidegate_wire.errors import ConfigError, RefusedError

HOSTS_MAX: Final = 8
"""A token and an application have to fit in one request to a bridge."""


def invite(directory: Path, role: Literal["node", "bridge"], hosts: Sequence[str], *, hours: float) -> ServerToken:
    """Make a token. It replaces an unused token for the same role and host.

    Raises:
        TidegateError: a host does not resolve, no bridge answers, or the gateway can't have this role.
        OSError: the CA's folder can't be written.
    """
    hosts = list(dict.fromkeys(host.strip().strip("[]").removesuffix(".").lower() for host in hosts))
    if len(hosts) > HOSTS_MAX or sum(map(len, hosts)) > 1_000:
        raise ConfigError(f"{len(hosts)} hosts don't fit in a token", hint="give fewer --host options")
    if ServerRecord.of_containers(directory.with_name("server.json")):
        raise RefusedError(
            "a gateway in containers has one node and one bridge, which know each other only by their inner names",
            hint="for replicas, use your own Kafka (`tidegate manual operate/move`), or install with the packages",
        )
    check_resolves(hosts[0])
    authority, bridges = read_authority(directory), bridges_of(directory)
    order = authority.state(Statement(kind="list", expires_s=int(time.time()) + ORDER_S))
    gateway = bridges.ask({"ask": "gateway", "statement": order})
    if role == "node" and (gateway["needs_login"] or not gateway["is_built_in"]):
        raise RefusedError(
            "this gateway's bridges use a Kafka cluster that Tidegate does not manage, so it takes no core node",
            hint="grow that cluster with its own tools; `tidegate server add bridge` adds a bridge",
        )
    taken = [f"core-{node}" for node in gateway["nodes"]] if role == "node" else ["bridge-1"]
    name = _choose_name(directory, "core" if role == "node" else "bridge", hosts[0], taken)
    earliest = earliest_start(authority, StoredSiteList(CaFolder(directory).site_list).revoked, name)
    readers_port = BridgeAddresses.read(directory).readers_port if role == "node" else None
    statement = Statement(
        kind=role,
        name=name,
        starts_s=int(earliest.timestamp()) if role == "bridge" else starts_now_s(),  # sites verify only bridges
        expires_s=int(time.time() + hours * 3_600),
        hosts=[str(host_name(host).value) for host in hosts],
        join=str(bridges.preferred),
        # Where readers reach a node. An earlier version would reject a token with a field of its own for that.
        uplink=str(Address(hosts[0], readers_port)) if readers_port else "",
        authority=fingerprint(authority.certificate),
    )
    token = ServerToken.make(authority, statement)
    CaFolder(directory).save_invitation(statement.name, Invitation(hosts[0], token.statement.nonce))
    return token


def bridges_of(directory: Path) -> BridgeClient:
    """Return a client of the bridges that a CA's folder knows."""
    return BridgeClient(
        BridgeAddresses.read(directory).joins, TlsTrust(CaFolder(directory).ca.certificate).client_context()
    )


def is_newest(directory: Path, token: ServerToken) -> bool:
    """Whether no later token has replaced this one."""
    newest = CaFolder(directory).invitations().get(token.statement.name)
    return newest is not None and newest.nonce == token.statement.nonce


def _choose_name(directory: Path, prefix: str, host: str, taken: Collection[str]) -> str:
    """A name that has had a certificate is never used again, because a node's id is part of its name."""
    folder = CaFolder(directory)
    invited, used = folder.invitations(), {*taken, *folder.issued_names(), *folder.sites_with_tokens()}
    for name, invitation in invited.items():
        if name.startswith(f"{prefix}-") and name not in used and invitation.host == host:
            return name
    numbers = (re.fullmatch(rf"{prefix}-([0-9]{{1,9}})", name, re.IGNORECASE) for name in (*used, *invited))
    return f"{prefix}-{max((int(number[1]) for number in numbers if number), default=0) + 1}"

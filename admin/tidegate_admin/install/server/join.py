"""Implements `tidegate server join`, which installs a further core node or bridge.

Everything that can be checked is checked before the token is used up. If a later step fails, it is all undone.
"""

import asyncio
import socket
import time
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec

from tidegate.kafka_admin import KafkaAdmin, nodes
from tidegate.kafka_admin.health import Health, check_health
from tidegate_admin.fleet.sites.bridge_client import BridgeClient, pinned_bridge
from tidegate_admin.install.installation import Installation
from tidegate_admin.install.preflight import UNCHANGED, check_host, check_ports, check_resolves, listen_addresses
from tidegate_admin.install.rollback import Rollback
from tidegate_admin.install.server.context import provide_context
from tidegate_admin.install.server.install import obstacle_to_edges
from tidegate_admin.install.server.kafka import check_kafka, copy_properties
from tidegate_admin.install.server.layout import ServerLayout
from tidegate_admin.install.server.progress import NodeGrowing, OnProgress
from tidegate_admin.install.server.settings import FORMER_READERS_PORT, bridge_settings, node_settings, public_address
from tidegate_admin.recovery.lost_data import forget_cluster
from tidegate_admin.trust.contexts.store import ContextFile
from tidegate_admin.trust.server.token import ServerToken
from tidegate_runtime.address import Address
from tidegate_runtime.enrolment import NEW_SERVER_TOKEN
from tidegate_runtime.enrolment.signing import fingerprint, new_key, pem, read_trusted
from tidegate_runtime.files import replace_file
from tidegate_runtime.hints import log_hint
from tidegate_runtime.tls.identity import TlsIdentity, read_certificate
from tidegate_runtime.tls.rotations import Step, read_steps, steps_file
from tidegate_wire.errors import ConfigError, RefusedError, TidegateError, UnreachableError

SIGNER_TIMEOUT_S: Final = 30.0
_CONNECT_TIMEOUT_S: Final = 10.0
_POLL_S: Final = 0.25


class Joining:
    """One machine's joining. Its methods raise `TidegateError` with a hint, or `OSError`."""

    def __init__(self, layout: ServerLayout, token: ServerToken) -> None:
        self._layout, self._token = layout, token
        self._name, self._host = token.statement.name, token.statement.hosts[0]
        self._is_node = token.statement.kind == "node"
        self.service: Installation = layout.installation("core" if self._is_node else "bridge")
        self._authorities = layout.authorities

    def install(self, given: Mapping[str, str], client_properties: Path | None) -> None:
        """Get a certificate, and install and start the service. If this token has done that before, only restart it."""
        if self._is_node and client_properties is not None:
            raise ConfigError(f"this token is for a core node, which takes no --client-properties; {UNCHANGED}")
        with Rollback() as rollback:
            if has_joined := self._has_joined():
                text = self.service.settings_with(given, {})
                check_ports(self.service, text)
            else:
                text = self._enrol(given, client_properties, rollback)
                forget_cluster(self._layout, self.service.component, self.service.parse(text), rollback)
            try:
                self._start(text, rollback)
            except TidegateError as error:
                if not has_joined:  # the rollback deletes the key that the token is bound to
                    error.hint = "; ".join(filter(None, [error.hint, f"this token is used up, and {NEW_SERVER_TOKEN}"]))
                raise

    def _start(self, settings_text: str, rollback: Rollback) -> None:
        rollback.install(self.service, settings_text)
        rollback.protect(ContextFile.of_machine(self._layout.root).path)
        provide_context(self.service)
        if not self.service.is_managed:
            return
        rollback.start(self.service)
        if self._is_node:
            return
        join = public_address(self._host, dict(self.service.settings())["join_listen"], "join_listen")
        if obstacle := obstacle_to_edges(self._layout, join):
            raise UnreachableError(f"the bridge admits no edge: {obstacle}", hint=log_hint("bridge", lines=40))

    def _has_joined(self) -> bool:
        certificate = Path(self._layout.tls_settings(self._name)["tls_certificate"])
        if not self.service.config.exists():
            return False
        if certificate.exists() and read_certificate(certificate).starts.timestamp() == self._token.statement.starts_s:
            return True
        raise RefusedError(
            f"this machine already has a {self.service.component}: its settings are in {self.service.config}; "
            + UNCHANGED,
            hint=f"the token is for {self._host}; to replace this machine's {self.service.component}, see "
            "`tidegate manual install/software`",
        )

    def _enrol(self, given: Mapping[str, str], client_properties: Path | None, rollback: Rollback) -> str:
        """Check the token and this machine, write the key and the certificates, and return the settings."""
        check_resolves(Address.parse(self._token.statement.join).host)
        bridge, authorities = pinned_bridge(self._token.signed)
        self._check_same_gateway(authorities)
        gateway = bridge.ask({"ask": "gateway", "statement": self._token.signed})
        if client_properties is not None:
            check_kafka(client_properties)
            copy_properties(client_properties, self._layout.client_properties, rollback)
        elif gateway["needs_login"]:
            raise ConfigError(
                f"this gateway's bridges log in to a Kafka cluster, and this one has no login yet; {UNCHANGED}",
                hint="run the same command with --client-properties FILE",
            )
        else:
            _check_core_is_reachable(gateway["nodes"].values())

        def settings_text(join: str) -> str:
            return self.service.settings_with(given, self._settings(gateway, given, join, client_properties))

        address = self._check_addresses(bridge, settings_text(self._token.statement.join))
        key = new_key()
        reply = self._apply(bridge, key, address)
        self._write_files(key, reply, rollback)
        return settings_text(reply["join"])

    def _steps(self) -> Sequence[Step]:
        """Return the CA rotations that this machine's other service has learned."""
        other = replace(self.service, component="bridge" if self._is_node else "core")
        return read_steps(steps_file(other.renewed))

    def _check_same_gateway(self, authorities: bytes) -> None:
        offered = x509.load_pem_x509_certificates(authorities)
        if self._authorities.exists() and set(read_trusted(self._authorities, self._steps())).isdisjoint(offered):
            raise RefusedError(
                f"this machine belongs to another gateway: {self._authorities} has another CA; {UNCHANGED}",
                hint=f"if that is a leftover, move {self._layout.tls} away",
            )

    def _settings(
        self, gateway: Mapping[str, Any], given: Mapping[str, str], join: str, client_properties: Path | None
    ) -> dict[str, str]:
        layout, name, host = self._layout, self._name, self._host
        if self._is_node:
            node_id = name.rpartition("-")[2]
            if node_id in gateway["nodes"]:
                raise RefusedError(f"the cluster already has a node {node_id}; {UNCHANGED}", hint=NEW_SERVER_TOKEN)
            voters = ",".join(f"{node}@{address}" for node, address in gateway["nodes"].items())
            readers = self._token.statement.uplink
            readers_port = Address.parse(readers).port if readers else FORMER_READERS_PORT
            node = node_settings(
                layout, name, host, node_id=int(node_id), join=join, readers_port=readers_port, given=given
            )
            return node | {"voters": voters}
        core = None if client_properties else ",".join(gateway["nodes"].values())
        own = bridge_settings(layout, name, host, core=core, given=given)
        if port := gateway.get("shared_port"):
            own["shared_listen"] = str(Address(Address.parse(own["listen"]).host, port))
        return {**gateway["bridge_settings"], **own, "site_authority": str(self._site_certificate), "join": join}

    @property
    def _site_certificate(self) -> Path:
        return self._layout.site_authority.with_suffix(".crt")

    def _check_addresses(self, bridge: BridgeClient, settings_text: str) -> Address:
        """Check the ports and the host name, and return the address at which the operator's commands reach them."""
        setting = "listen" if self._is_node else "join_listen"
        listen = listen_addresses(self.service, settings_text)[setting]
        check_ports(self.service, settings_text)
        check_host(self._host, listen.port)
        address = public_address(self._host, listen, setting)
        if self._is_node:  # a node that the others can't reach would stall the partitions that it leads
            family = socket.AF_INET6 if ":" in listen.host else socket.AF_INET
            with socket.create_server((listen.host, listen.port), family=family):
                answer = bridge.ask({"ask": "gateway", "statement": self._token.signed, "port": listen.port})
            if reason := answer["unreachable"]:
                raise UnreachableError(
                    f"the bridge at {bridge.preferred} can't connect to {address}: {reason}; {UNCHANGED}",
                    hint=f"open TCP port {address.port} for the gateway's other machines, then run this command again",
                )
        return address

    def _apply(self, bridge: BridgeClient, key: ec.EllipticCurvePrivateKey, address: Address) -> Mapping[str, Any]:
        """Send the public key to the signer, and return the signer's reply."""
        public = key.public_key()
        application = self._token.seal("application", {"key": pem(public).decode(), "address": str(address)})
        question = {"ask": "apply", "statement": self._token.signed, "key": fingerprint(public)}
        deadline_s = time.monotonic() + SIGNER_TIMEOUT_S
        while not (message := bridge.ask(question | {"application": application}).get("reply")):
            if time.monotonic() > deadline_s:
                raise UnreachableError(
                    f"the machine with the CA's folder has not signed this machine's certificate; {UNCHANGED}",
                    hint="that machine must stay online, and must not restart, between `server add` and this command; "
                    f"only the newest token for a host works; {NEW_SERVER_TOKEN}",
                )
            time.sleep(_POLL_S)
        reply = self._token.unseal("reply", str(message))
        if reply is None or reply["key"] != fingerprint(public):
            raise RefusedError(f"the bridge has changed the signer's reply; {UNCHANGED}", hint=NEW_SERVER_TOKEN)
        return reply

    def _write_files(self, key: ec.EllipticCurvePrivateKey, reply: Mapping[str, Any], rollback: Rollback) -> None:
        paths = {setting: Path(path) for setting, path in self._layout.tls_settings(self._name).items()}
        files = {paths["tls_key"]: pem(key), paths["tls_certificate"]: reply["certificate"].encode()}
        if not self._authorities.exists() or self._steps():
            files[self._authorities] = reply["authorities"].encode()
        if not self._is_node:
            files[self._site_certificate] = reply["site_authority"].encode()
        rollback.protect(*files)
        self._layout.tls.mkdir(parents=True, exist_ok=True)
        for path, content in files.items():
            replace_file(path, content, mode=0o600 if path == paths["tls_key"] else 0o644)

    def is_node_running(self) -> bool:
        """Whether the node accepts connections."""
        try:
            _check_core_is_reachable([dict(self.service.settings())["advertise"]])
        except UnreachableError:
            return False
        return True

    def put_node_to_work(self, on_progress: OnProgress) -> Health:
        """Give the running node its vote and its replicas, and return the cluster's health."""
        settings = dict(self.service.settings())
        identity = TlsIdentity(settings["tls_certificate"], settings["tls_key"], settings["tls_authorities"])
        core = ",".join([settings["advertise"], *(voter.partition("@")[2] for voter in settings["voters"])])

        async def grow() -> Health:
            async with KafkaAdmin(core, request_timeout_ms=30_000, tls=identity) as admin:
                shown = ""
                async for line in nodes.grow(admin, settings["node_id"]):
                    if line != shown:
                        on_progress(NodeGrowing(line))
                    shown = line
                return await check_health(admin)

        try:
            return asyncio.run(grow())
        except TidegateError as error:
            error.hint = "the node stays in the cluster; when `tidegate cluster health` is healthy, run this again"
            raise


def describe_growth(health: Health) -> str:
    """Say in one line what the cluster survives now that a node has joined."""
    voters = sum(one.votes for one in health.nodes)
    if voters >= nodes.COPIES and not health.fragile:
        return f"the cluster has {len(health.nodes)} nodes and {voters} voters, and every partition has three replicas"
    if silent := [str(one.node) for one in health.nodes if not one.answers]:
        return f"warning: node {', '.join(silent)} does not answer; start it or drain it, then run this command again"
    return f"the cluster has {len(health.nodes)} nodes; add a third one now, so that it survives the failure of a node"


def _check_core_is_reachable(addresses: Iterable[str]) -> None:
    for address in map(Address.parse, addresses):
        check_resolves(address.host)
        try:
            socket.create_connection((address.host, address.port), _CONNECT_TIMEOUT_S).close()
        except OSError as error:
            raise UnreachableError(
                f"this machine can't connect to the core node at {address}: {error.strerror or error}; {UNCHANGED}",
                hint=f"open TCP port {address.port} there for this machine, then run this command again",
            ) from error

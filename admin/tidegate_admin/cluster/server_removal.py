"""Takes a core node or a bridge out of a gateway: it moves its work away, revokes its certificate, and forgets it.

Each step can be repeated, so an interrupted removal is finished by running it again.
"""

import asyncio
import re
import time
from collections.abc import AsyncIterator, Collection, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Final

from tidegate.kafka_admin import KafkaAdmin
from tidegate.kafka_admin.health import check_health
from tidegate.site_state import BridgeRecord
from tidegate_admin.cluster.nodes import drain_node
from tidegate_admin.fleet.sites.registry import SiteRegistry
from tidegate_admin.install.bridges.plan import is_further_bridge
from tidegate_admin.notices import Notice
from tidegate_admin.observe.state.forget import forget_bridges, read_bridges
from tidegate_admin.observe.state.poller import wall_ms
from tidegate_admin.trust.ca.bridge_addresses import BridgeAddresses
from tidegate_admin.trust.ca.folder import CaFolder
from tidegate_admin.trust.contexts.store import ContextFile
from tidegate_runtime.enrolment.site_list import StoredSiteList
from tidegate_runtime.hints import as_root
from tidegate_runtime.kafka_client.login import Login
from tidegate_wire.errors import ConfigError, RefusedError

_NODE: Final = re.compile(r"core-([0-9]{1,9})")
_FIRST_SERVER: Final = ("core-1", "bridge-1")
_LOCK_OUT_S: Final = 45.0
"""How long a revoked bridge may take to be disconnected, and to miss its reports."""
_UNCHANGED: Final = "nothing was changed"


def choose_servers(
    asked: str, present: Collection[str], hosts: Mapping[str, str], revoked: Collection[str] = ()
) -> list[str]:
    """Return the servers that a name, a node's id or a host stands for. A node comes first, since its drain may refuse.

    `present` are the servers that the cluster knows, and `hosts` has the host of each that `server add` has named.

    Raises:
        ConfigError: there is no such server, or the host has several of one kind.
    """
    for name in (asked, f"core-{asked}"):
        if name in present or name in hosts:
            return [name]
    on_host = sorted((name for name in hosts if hosts[name] == asked.lower().removesuffix(".")), reverse=True)
    if not on_host:
        raise ConfigError(
            f"the gateway has no server named {asked}, and none was added with that host",
            hint=f"it has {', '.join(sorted(present))}",
        )
    on_host = [name for name in on_host if name in present or name not in revoked] or on_host[:1]
    kinds = [name.partition("-")[0] for name in on_host]
    if len(set(kinds)) < len(kinds):
        raise ConfigError(f"{asked} is the host of {', '.join(sorted(on_host))}", hint="give the name of one")
    return on_host


def _with_further(name: str, bridges: Collection[str]) -> list[str]:
    """Return the bridges that leave with a server. Its first bridge comes last, so that a removal can be repeated."""
    return sorted((one for one in bridges if one == name or is_further_bridge(one, of=name)), reverse=True)


class ServerRemoval:
    """Removes servers. Without the CA's folder, it revokes nothing, and says so."""

    def __init__(self, core: str, login: Login | None, directory: Path | None) -> None:
        self.notices: list[Notice] = []
        self._core, self._login, self._directory = core, login, directory
        self._hosts = {name: one.host for name, one in CaFolder(directory).invitations().items()} if directory else {}

    async def run(self, admin: KafkaAdmin, asked: str, *, only_plan: bool) -> AsyncIterator[str]:
        """Yield a line of progress at each step. Raises `TidegateError`."""
        nodes = {f"core-{one.node}": one for one in (await check_health(admin)).nodes}
        is_node = asked in nodes or f"core-{asked}" in nodes
        bridges = {} if is_node else await self._bridges()
        revoked = StoredSiteList(CaFolder(self._directory).site_list).revoked.until_s if self._directory else {}
        names = choose_servers(asked, [*nodes, *bridges], self._hosts, revoked)
        for name in names:
            self._check(name, bridges)
        is_revoking = not only_plan and not self._hosts.keys().isdisjoint(names)
        registry = SiteRegistry(self._directory) if self._directory and is_revoking else None  # it needs the CA's key
        for name in names:
            if name in nodes:
                async for line in drain_node(admin, nodes[name].node, only_plan=only_plan):
                    yield line
            if only_plan:
                yield f"{name} would be {'revoked and ' if name in self._hosts else ''}removed; {_UNCHANGED}"
                continue
            if name in nodes:
                self._forget_node_address(nodes[name].address or "")
            if registry:
                await asyncio.to_thread(registry.lock_out, name, remove=False)
                self.notices += registry.notices
                registry.notices.clear()
                yield f"{name} is revoked"
            if name not in nodes:
                async for line in self._forget_bridges(admin, name):
                    yield line
            yield self._last_line(name)

    def _check(self, name: str, bridges: Mapping[str, BridgeRecord]) -> None:
        if name in _FIRST_SERVER and self._directory and self._directory.with_name("server.json").exists():
            raise RefusedError(
                f"{name} belongs to the first server, which holds the CA; {_UNCHANGED}",
                hint="to replace that machine, restore its backup on another: `tidegate manual operate/backup`",
            )
        running = [one for one, record in bridges.items() if record.is_running(wall_ms())]
        if name in running and set(running) <= set(_with_further(name, bridges)):
            raise RefusedError(f"{name} is the only bridge that runs; {_UNCHANGED}", hint="start another one first")
        if name in running and name not in self._hosts:
            raise RefusedError(f"bridge {name} is still running", hint="stop it first, or wait 15 s if it has crashed")

    async def _bridges(self) -> Mapping[str, BridgeRecord]:
        return (await read_bridges(self._core, self._login))[0]

    async def _forget_bridges(self, admin: KafkaAdmin, name: str) -> AsyncIterator[str]:
        """Forget a server's bridges, once none of them reports.

        A bridge that was down when the removal began may have started since, and it reports until the revocation
        reaches the core. So each round reads all reports again, and no bridge is forgotten while another one reports.
        """
        bridges = await self._bridges()
        if self._directory and name in self._hosts and name in bridges:
            known = BridgeAddresses.read(self._directory)
            others = [one for one in known.joins[1:] if str(one) != bridges[name].report.join_address]
            replace(known, joins=[known.joins[0], *others]).write(self._directory)
        deadline_s = time.monotonic() + _LOCK_OUT_S
        while running := [one for one in _with_further(name, bridges) if bridges[one].is_running(wall_ms())]:
            if time.monotonic() > deadline_s:
                raise RefusedError(
                    f"{running[-1]} is revoked, but still reports, so it has a login of its own to the cluster",
                    hint="stop it or remove that login, and run this command again",
                )
            yield f"waiting for the reports of {running[-1]} to stop"
            await asyncio.sleep(2)
            bridges = await self._bridges()
        await forget_bridges(admin, _with_further(name, bridges), core=self._core, login=self._login)

    def _forget_node_address(self, address: str) -> None:
        """`server add` has put the address into the operator's contexts."""
        for file in (ContextFile.of_user(), ContextFile.of_machine()):
            for context in file.read().contexts.values():
                others = ",".join(one for one in context.core.split(",") if one != address)
                if self._directory and context.uses_ca(self._directory) and others not in ("", context.core):
                    file.save(replace(context, core=others), use=False)

    def _last_line(self, name: str) -> str:
        if name in self._hosts:
            command = as_root(f"tidegate {'core' if _NODE.fullmatch(name) else 'bridge'} uninstall")
            return f"{name} is removed; if you keep {self._hosts[name]}, `{command}` there ends its service"
        remedy = "if it has one, run `tidegate pki revoke NAME` where the CA's folder is"
        self.notices.append(Notice("warning", f"no certificate of {name} was revoked; {remedy}"))
        return f"{name} is removed: stop it permanently, or it will rejoin the next time it starts"

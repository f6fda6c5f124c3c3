"""Checks whether the cluster's site list has every join and revocation that it should have."""

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Final

from tidegate_admin.observe.doctor.findings import Finding, failed, ok, skipped, warning
from tidegate_admin.observe.doctor.mqtt import TIMEOUT_S
from tidegate_admin.trust.ca.folder import CaFolder
from tidegate_admin.trust.contexts.store import ContextFile
from tidegate_runtime.address import Address
from tidegate_runtime.enrolment import LIST_OUT_OF_DATE, SYNC_HINT, ClosedCode, ask, closed_code, recover_hint
from tidegate_runtime.tls.identity import TlsIdentity, TlsTrust
from tidegate_wire.errors import TidegateError
from tidegate_wire.extras import install_command
lazy from tidegate_admin.fleet.sites.registry import SiteRegistry

_CHECK: Final = "site list"
_LOOPBACK: Final = {"0.0.0.0": "127.0.0.1", "::": "::1"}


def _registry(directory: Path) -> SiteRegistry | None:
    """Return the sites of a CA's folder, if it is one that sites join with."""
    if not CaFolder(directory).bridge_addresses.exists():
        return None
    return SiteRegistry(directory, pauses_s=())


def check_against_folder(directory: Path) -> list[Finding]:
    """Compare the cluster's list with the CA's folder, if `directory` is one that sites join with."""
    try:
        if (registry := _registry(directory)) is None:
            return []
        difference = registry.compare()
    except ModuleNotFoundError as error:
        return [skipped(_CHECK, f"the package {error.name} is not installed", install_command("pki"))]
    except (TidegateError, OSError) as error:
        return [skipped(_CHECK, " ".join(str(error).split()), getattr(error, "hint", ""))]
    if difference.needs_sync:
        return [failed(_CHECK, difference.describe(), recover_hint() if difference.closed_because else SYNC_HINT)]
    found = [warning(_CHECK, notice.text, SYNC_HINT) for notice in registry.notices]
    return found or [ok(_CHECK, f"the cluster has every join and revocation of {directory}")]


def check_own_gateway(core: str | None) -> list[Finding]:
    """Report a closed bridge, if this machine is the server that has the CA's folder of the cluster at `core`."""
    with suppress(TidegateError, OSError, ModuleNotFoundError):
        for context in ContextFile.of_machine().read().contexts.values():
            if core and context.ca_dir and context.covers(core):
                if (registry := _registry(context.ca_dir)) and (difference := registry.compare()).closed_because:
                    return [failed(_CHECK, difference.describe(), recover_hint())]
                break
    return []


def check_at_bridge(join_listen: Address, identity: TlsIdentity) -> list[Finding]:
    """Ask the bridge on this machine whether it admits edges. If none answers, there is nothing to report."""
    address = Address(_LOOPBACK.get(join_listen.host, join_listen.host), join_listen.port)
    try:
        context = TlsTrust(identity.authorities).client_context()
        context.check_hostname = False  # the certificate names the bridge's public address, not the local one
        answer = asyncio.run(asyncio.wait_for(ask(address, context, {"ask": "status"}), TIMEOUT_S))
    except TidegateError, TimeoutError:
        return []
    reason = str(answer.get("closed", ""))
    if closed_code(answer.get("closed_code"), reason) == ClosedCode.NEEDS_SYNC:
        return [failed(_CHECK, LIST_OUT_OF_DATE, recover_hint())]
    if reason:
        return [warning(_CHECK, f"the bridge admits no edge: {reason}", "check that the bridge reaches the core")]
    return [ok(_CHECK, "the bridge has read it, and admits edges")]

"""Asks the operator before a command revokes an edge that has events to send."""

from functools import partial
from pathlib import Path

from tidegate_admin.extras import extra_required
from tidegate_admin.trust.contexts.login import LoginOptions
from tidegate_cli.commands.confirmation import confirm
from tidegate_cli.commands.tls_options import ask_core, find_cluster
from tidegate_wire.errors import TidegateError
lazy from tidegate_admin.fleet.sites.backlog import ask_backlog
lazy from tidegate_admin.fleet.sites.registry import SiteRegistry
lazy from tidegate_admin.fleet.sites.removal import cluster_of_site


def confirm_removal(
    registry: SiteRegistry, name: str, core: str | None, login: LoginOptions, directory: Path, *, yes: bool
) -> None:
    """Ask, unless the site is known to have no backlog. Raises `ConfigError` if the operator does not agree."""
    if yes or "/" in name:  # the removal refuses a device
        return
    has_edge = registry.may_have_edge(name)
    try:
        with extra_required("site remove", "admin"):
            address, login = find_cluster(core, login)
            address = cluster_of_site(address, login, directory, is_given=bool(core), needed_by="reading it")
            ask = partial(ask_backlog, name=name, core=address, login=login.resolve(), has_edge=has_edge)
            risk = ask_core(address, login, ask)
    except TidegateError as error:
        risk = f"its backlog is unknown: {error.problem}" if has_edge else ""
    if risk:
        confirm([f"{name}: {risk}", "a removed site can no longer send its backlog"], f"Remove {name}?", yes=False)


def confirm_replacement(name: str, core: str, login: LoginOptions) -> None:
    """Ask if the old edge is online and has a backlog. Raises `TidegateError`, also if the operator does not agree."""
    ask = partial(ask_backlog, name=name, core=core, login=login.resolve(), has_edge=True, may_be_dead=True)
    if risk := ask_core(core, login, ask):
        confirm([f"{name}: {risk}", "a replaced edge can no longer send its backlog"], "Replace it?", yes=False)

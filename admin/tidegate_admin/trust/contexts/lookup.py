"""Finds the cluster and the CA's folder that a command means, from its options and the saved contexts."""

import os
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Final, NamedTuple

from tidegate_admin.notices import Notice
from tidegate_admin.trust.ca.folder import CaFolder
from tidegate_admin.trust.contexts import store
from tidegate_admin.trust.contexts.login import LoginOptions
from tidegate_admin.trust.contexts.running_dev import running_core
from tidegate_wire.errors import ConfigError
lazy from tidegate_runtime.learned_addresses import LearnedAddresses

_LOCAL_CA_DIR: Final = Path("pki")


class FoundCluster(NamedTuple):
    """A command's address and login, completed from its context."""

    core: str | None
    """None if nothing names a cluster."""
    login: LoginOptions
    notices: Sequence[Notice]


def find_cluster(core: str | None, login: LoginOptions) -> FoundCluster:
    """Complete a command's address and login from its context.

    Raises:
        ConfigError: the context or one of its files can't be used.
        UnreachableError: the context is a `tidegate dev` that is not running.
    """
    context, given = store.complete(core, login.given, login.context_name)
    note = ""
    if context is None:
        if login.context_name is not None and not given:
            note = f"--core is not an address of the context {login.context_name}, so its credentials are not used"
    else:
        if core is None and login.context_name is None and context.name != store.DEV and running_core():
            note = f"this uses the context {context.name}; for the running `tidegate dev`, add --context dev"
        core, login = (
            _with_learned_nodes(context) if core is None else core,
            replace(login, given=given, context=context),
        )
    return FoundCluster(core, login, [Notice("note", note)] if note else [])


def _with_learned_nodes(context: store.Context) -> str:
    """Add the nodes that this machine's bridge has found since the machine's context was saved."""
    own = store.ContextFile.of_machine().path
    if context.source != own or context.ca_dir is not None:  # the CA's machine updates its context when a node joins
        return context.core
    learned = LearnedAddresses(own.parents[2] / "var/lib/tidegate/bridge/core-nodes.json", context.core).entries
    return ",".join(dict.fromkeys([*context.core.split(","), *map(str, learned)]))


def find_ca_dir(context_name: str | None) -> Path:
    """Return the CA's folder for a command without --dir.

    That is ./pki if it holds a CA and no context is named, or else the context's.

    Raises:
        ConfigError: the context has no CA's folder, or this user may not read it.
    """
    is_named = context_name or os.environ.get(store.CONTEXT_VARIABLE)
    if not is_named and CaFolder(_LOCAL_CA_DIR).has_ca:
        return _LOCAL_CA_DIR
    context = store.find(context_name)
    if context is None:
        return _LOCAL_CA_DIR
    if context.ca_dir is None:
        hint = "run this command on the machine that has the CA's folder, or name the folder with --dir"
        if context.name == store.DEV:
            hint = "this needs an installed gateway: see `tidegate manual install/gateway`, or name a CA with --dir"
        raise ConfigError(f"the context {context.name} has no CA's folder", hint=hint)
    context.require_readable(context.ca_dir)
    return context.ca_dir


def possible_ca_dirs(directory: Path | None, login: LoginOptions) -> list[Path]:
    """Return the folders to try, for a command that checks itself which of them has the cluster's CA."""
    if directory is not None:
        return [directory]
    return [_LOCAL_CA_DIR, *([login.context.ca_dir] if login.context and login.context.ca_dir else [])]


def check_same_gateway(directory: Path, login: LoginOptions) -> None:
    """Raise `ConfigError` if the cluster comes from the current context, and that has another CA's folder."""
    context = None if login.context_name else login.context
    if context and context.ca_dir and os.access(context.ca_dir, os.F_OK) and not context.ca_dir.samefile(directory):
        raise ConfigError(
            f"the folder is {directory}, but the cluster of the context {context.name} has {context.ca_dir}",
            hint=f"give --dir {context.ca_dir}, or name the cluster that you mean with --context",
        )

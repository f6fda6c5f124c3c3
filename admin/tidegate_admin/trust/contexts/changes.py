"""Adds, chooses and removes saved contexts. With `system`, a function changes the machine's file, not the user's.

All functions raise `ConfigError` with a hint.
"""

import os
from collections.abc import Mapping
from pathlib import Path

from tidegate_admin.notices import Notice
from tidegate_admin.trust.ca.folder import CaFolder
from tidegate_admin.trust.contexts import export, store
from tidegate_admin.trust.contexts.login import LoginOptions
from tidegate_admin.trust.contexts.option_names import FILE_OPTIONS
from tidegate_admin.trust.contexts.store import Context, ContextFile
from tidegate_runtime.hints import by_platform
from tidegate_wire.errors import ConfigError


def required(name: str | None) -> Context:
    """Return the context of this name, or else the current one."""
    if (context := store.find(name)) is None:
        raise ConfigError("no context is current", hint="see `tidegate context list`, or run `tidegate context add`")
    return context


def add(
    name: str, core: str, login: Mapping[str, str], ca_dir: Path | None, *, use: bool, force: bool, system: bool
) -> Context:
    """Check the login's files, and save a context. `force` replaces a different context of this name."""
    given = dict(login)
    if ca_dir is not None:
        folder = CaFolder(ca_dir)
        if not folder.has_ca:
            hint = "give the folder of `tidegate pki init`"
            raise ConfigError(f"--dir: {folder.ca.certificate} does not exist", hint=hint)
        if "tls_certificate" in given:
            given.setdefault("tls_authorities", str(folder.ca.certificate))
    LoginOptions(given).resolve()
    given |= {option: str(Path(given[option]).absolute()) for option in FILE_OPTIONS if option in given}
    context, file = Context(name=name, core=core, login=given, ca_dir=ca_dir and ca_dir.absolute()), _file(system)
    if not force and file.read().contexts.get(name, context) != context:
        raise ConfigError(f"the context {name} already exists", hint="give --force to replace it")
    return _save(file, context, use=use)


def add_exported(text: str, *, name: str | None, use: bool, force: bool) -> Context:
    """Save an exported context as the user's own, with its credentials."""
    file = ContextFile.of_user()
    return _save(file, export.store(text, file, name=name, force=force), use=use)


def use(context: Context, *, system: bool) -> list[Notice]:
    """Make a context the current one. The notices report another choice that overrides it."""
    file = _file(system)
    if system and context.name not in file.read().contexts:
        raise ConfigError(f"{context.name} is not one of the machine's contexts", hint="leave out --system")
    file.use(context.name)
    if (other := store.visible().current) == context.name:
        return []
    why = store.CONTEXT_VARIABLE if os.environ.get(store.CONTEXT_VARIABLE) else "your own current context"
    return [Notice("warning", f"{why} overrides it with {other}")]


def remove(name: str, *, system: bool) -> None:
    """Remove a context and its imported credentials, or stop using a current context that no file has."""
    file = _file(system)
    if name in file.read().contexts:
        file.remove(name)
        export.delete_imported(file, name)
    elif file.read().current == name and (name == store.DEV or name not in store.visible().contexts):
        file.use(None)
    else:
        with_system = by_platform(packages="run it with sudo and --system", container="run it with --system")
        other_file = "leave out --system" if system else with_system
        hint = other_file if required(name).source else "stop it with `tidegate dev stop`"
        raise ConfigError(f"the context {name} is not in {file.path}", hint=hint)


def _file(system: bool) -> ContextFile:
    return ContextFile.of_machine() if system else ContextFile.of_user()


def _save(file: ContextFile, context: Context, *, use: bool) -> Context:
    is_first = not file.read().current and not ContextFile.of_machine().read().current
    file.save(context, use=use or is_first)
    return context

"""Exports a context together with its credentials, and stores such an export for another user or machine."""

from __future__ import annotations

import json
import shutil
from dataclasses import replace
from pathlib import Path
from typing import Final

from tidegate_cli.contexts import DEV, FILE_OPTIONS, LOGIN_OPTIONS, Context, ContextFile
from tidegate_runtime.files import read_text, replace_file
from tidegate_wire.errors import ConfigError

BYTES_MAX: Final = 4 * 1024 * 1024

_FORMAT: Final = 1
_FILE_NAMES: Final = {
    "tls_certificate": "client.crt",
    "tls_key": "client.key",
    "tls_authorities": "authority.crt",
    "client_properties": "client.properties",
    "sasl_password_file": "password",
}


def export(context: Context) -> str:
    """Return the context as JSON, with the contents of its files instead of their paths.

    Raises:
        ConfigError: a file can't be read.
    """
    login = {
        option: read_text(Path(value), bytes_max=BYTES_MAX) if option in FILE_OPTIONS else value
        for option, value in context.completed({}).items()
    }
    return json.dumps({"tidegate_context": _FORMAT, "name": context.name, "core": context.core, "login": login})


def store(text: str, file: ContextFile, *, name: str | None, force: bool) -> Context:
    """Write the credentials of an export beside `file`, and return the context that names them.

    Without `force`, a context of the same name is replaced only if it is for the same cluster.

    Raises:
        ConfigError: the text is not an export, or the name is taken.
        OSError: the credentials can't be written.
    """
    exported = _parse(text)
    context = replace(exported, name=name or exported.name)
    if context.name == DEV:
        raise ConfigError(f"the name {DEV} is reserved for a running `tidegate dev`", hint="give another --name")
    own, machine = (one.read().contexts.get(context.name) for one in (file, ContextFile.of_machine()))
    is_same_cluster = (old := own or machine) is not None and any(map(old.covers, context.core.split(",")))
    if own is not None and not is_same_cluster and not force:
        raise ConfigError(
            f"the context {context.name} already exists, for another cluster",
            hint="give another --name, or --force to replace it",
        )
    folder = _folder(file, context.name)
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    paths = {option: folder / _FILE_NAMES[option] for option in FILE_OPTIONS if option in context.login}
    for option, path in paths.items():
        replace_file(path, context.login[option].encode(errors="replace"), mode=0o600)
    login = {**context.login, **{option: str(path) for option, path in paths.items()}}
    return replace(context, login=login, ca_dir=old.ca_dir if old and is_same_cluster else None)


def delete_imported(file: ContextFile, name: str) -> None:
    """Delete the credentials that `store` wrote for a context, unless another context uses them."""
    folder = _folder(file, name)
    used = {Path(value).parent for context in file.read().contexts.values() for value in context.login.values()}
    if folder.is_dir() and folder not in used:
        shutil.rmtree(folder)


def _folder(file: ContextFile, name: str) -> Path:
    return file.path.parent / "imported" / name


def _parse(text: str) -> Context:
    try:
        fields = json.loads(text)
    except (ValueError, RecursionError):
        fields = None
    match fields:
        case {"tidegate_context": 1, "name": str(name), "core": str(core), "login": dict(login)} if all(
            option in LOGIN_OPTIONS and isinstance(value, str) and "\0" not in value for option, value in login.items()
        ):
            return Context(name=name, core=core, login=login)
    raise ConfigError(
        "the input is not an exported context" if text.strip() else "the input is empty",
        hint="import the whole output of `tidegate context export`",
    )

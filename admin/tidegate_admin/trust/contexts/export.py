"""Exports a context together with its credentials, and stores such an export for another user or machine."""

import base64
import json
import re
import shutil
import sys
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Final

from tidegate_admin.install.server.record import ServerRecord
from tidegate_admin.trust.ca.folder import CA_CERTIFICATE
from tidegate_admin.trust.contexts.option_names import FILE_OPTIONS, LOGIN_OPTIONS
from tidegate_admin.trust.contexts.store import DEV, Context, ContextFile
from tidegate_runtime.address import Address
from tidegate_runtime.files import replace_file
from tidegate_runtime.kafka_client import client_files
from tidegate_wire.errors import ConfigError

BYTES_MAX: Final = 16 * 1024 * 1024

_FORMAT: Final = 1
_NAMED_BY_PROPERTIES: Final = re.compile(r"client_file_[0-9a-f]{12}_[0-9]{1,6}")
_FILE_NAMES: Final = {
    "tls_certificate": "client.crt",
    "tls_key": "client.key",
    "tls_authorities": CA_CERTIFICATE,
    "client_properties": "client.properties",
    "sasl_password_file": "password",
}


def export(context: Context) -> str:
    """Return the context as JSON, with the contents of its files.

    Raises:
        ConfigError: a file can't be read.
    """
    paths = {_FILE_NAMES[option]: Path(value) for option, value in context.login.items() if option in FILE_OPTIONS}
    context.require_readable(*paths.values())
    if "client_properties" in context.login:  # the files that it names are looked for next to its copy
        properties = client_files.ClientProperties.read(Path(context.login["client_properties"]))
        for name in properties.file_names():
            paths |= {properties.credential_name(name, n): path for n, path in enumerate(properties.files(name))}
    login = {option: _FILE_NAMES.get(option, value) for option, value in context.login.items()}
    files = {name: base64.b64encode(client_files.read_bytes(path)).decode() for name, path in paths.items()}
    return json.dumps(
        {
            "tidegate_context": _FORMAT,
            "name": context.name,
            "core": _from_outside(context),
            "login": login,
            "files": files,
        }
    )


def _from_outside(context: Context) -> str:
    """The context of a gateway in containers has an address that only they reach."""
    record = ServerRecord.of_containers(context.source.with_name("server.json")) if context.source else None
    if record and record.outer_ports and context.core.startswith(f"{record.inner_host('core')}:"):
        return str(Address(record.hosts[0], record.outer_ports.operators))
    return context.core


def store(text: str, file: ContextFile, *, name: str | None, force: bool) -> Context:
    """Write the credentials of an export beside `file`, and return the context that names them.

    Without `force`, a context of the same name is replaced only if it is for the same cluster.

    Raises:
        ConfigError: the text is not an export, or the name is taken.
        OSError: the credentials can't be written.
    """
    exported, files = _parse(text)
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
    for file_name, content in files.items():
        replace_file(folder / file_name, content, mode=0o600)
    for path in folder.iterdir():
        if path.name not in files:  # an earlier import left it
            path.unlink()
    login = {key: str(folder / _FILE_NAMES[key]) if key in FILE_OPTIONS else one for key, one in context.login.items()}
    return replace(context, login=login, ca_dir=old.ca_dir if old and is_same_cluster else None)


def delete_imported(file: ContextFile, name: str) -> None:
    """Delete the credentials that `store` wrote for a context, unless another context uses them."""
    folder = _folder(file, name)
    used = {Path(value).parent for context in file.read().contexts.values() for value in context.login.values()}
    if folder.is_dir() and folder not in used:
        shutil.rmtree(folder)


def _folder(file: ContextFile, name: str) -> Path:
    return file.path.parent / "imported" / (name.replace(":", "%3A") if sys.platform == "win32" else name)


def _parse(text: str) -> tuple[Context, dict[str, bytes]]:
    with suppress(ValueError, TypeError, RecursionError):
        match json.loads(text):
            case {
                "tidegate_context": 1,
                "name": str(name),
                "core": str(core),
                "login": dict(login),
                "files": dict(files),
            }:
                has_options = login.keys() <= {*LOGIN_OPTIONS} and "\0" not in "".join(login.values())
                needed = {_FILE_NAMES[option] for option in FILE_OPTIONS if option in login}
                if has_options and needed == {one for one in files if not _NAMED_BY_PROPERTIES.fullmatch(one)}:
                    contents = {one: base64.b64decode(content, validate=True) for one, content in files.items()}
                    return Context(name=name, core=core, login=login), contents
    raise ConfigError(
        "the input is not an exported context" if text.strip() else "the input is empty",
        hint="import the whole output of `tidegate context export`",
    )

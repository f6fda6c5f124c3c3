"""Stores contexts. A context is a name for a cluster's addresses, an operator's credentials and the CA's folder.

~/.config/tidegate/contexts.toml   the user's contexts
/etc/tidegate/contexts.toml        the machine's contexts; a user's context of the same name hides one of these

The files hold paths and no secrets. A running `tidegate dev` is the context `dev`, which is in neither file.
"""

import difflib
import os
import re
import sys
import tomllib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, Self

from tidegate_admin.trust.contexts.option_names import FILE_OPTIONS, LOGIN_OPTIONS
from tidegate_admin.trust.contexts.running_dev import running_core
from tidegate_runtime.address import Address, AddressError
from tidegate_runtime.container import is_container
from tidegate_runtime.files import locked_folder, read_text, replace_file
from tidegate_runtime.hints import as_root, repeat_as_root
from tidegate_runtime.kafka_client.login import PASSWORD_VARIABLE
from tidegate_wire.errors import ConfigError, UnreachableError
lazy from tidegate_runtime.toml_text import with_table, with_values

DEV: Final = "dev"
CONTEXT_VARIABLE: Final = "TIDEGATE_CONTEXT"

_NAME: Final = re.compile(r"\w[\w.:@-]{0,252}")
_FILE_BYTES_MAX: Final = 4 * 1024 * 1024
_FORMER_HEADER: Final = "# Saved contexts. `tidegate context` rewrites this file, and does not keep comments.\n"


@dataclass(frozen=True, slots=True, kw_only=True)
class Context:
    """One cluster, and how an operator logs in to it.

    Raises:
        ConfigError: the name or an address is not valid.
    """

    name: str
    core: str
    """HOST:PORT[,HOST:PORT...]"""
    login: Mapping[str, str] = field(default_factory=dict)
    """Values of `LOGIN_OPTIONS`. Paths are absolute."""
    ca_dir: Path | None = None
    source: Path | None = field(default=None, compare=False)
    """The file that the context was read from."""

    def __post_init__(self) -> None:
        if not _NAME.fullmatch(self.name):
            raise ConfigError(f"{self.name!r} is not a context name: use letters, digits and . _ - : @")
        try:
            Address.parse_list(self.core)
        except AddressError as error:
            raise ConfigError(f"context {self.name}: core: {error}") from error

    def covers(self, core: str) -> bool:
        """Whether every address in `core` is one of this context's."""
        try:
            return set(Address.parse_list(core.lower())) <= set(Address.parse_list(self.core.lower()))
        except AddressError:
            return False

    def uses_ca(self, directory: Path) -> bool:
        """Whether this is the context's CA folder."""
        return self.ca_dir is not None and self.ca_dir.resolve() == directory.resolve()

    def require_readable(self, *paths: Path) -> None:
        """Raise ConfigError if this user may not read one of the context's files, as is usual without sudo."""
        for path in paths:
            try:
                if sys.platform == "win32":  # it can't open a folder, and has no sudo to suggest
                    path.stat()
                else:
                    os.close(os.open(path, os.O_RDONLY | os.O_NONBLOCK))
            except PermissionError as error:
                hint = repeat_as_root()
                if path != self.ca_dir:
                    export = as_root(f"tidegate context export {self.name}")
                    hint += f", or get a copy with `{export} | tidegate context import`"
                raise ConfigError(f"context {self.name} needs {path}, which you may not read", hint=hint) from error
            except OSError as error:
                raise ConfigError(
                    f"context {self.name} needs {path}, which can't be read: {error.strerror}",
                    hint="restore it, or save the context again with `tidegate context add --force`",
                ) from error

    def completed(self, given: Mapping[str, str]) -> dict[str, str]:
        """Return the login options for this cluster, of which those that were `given` win.

        If the given options name another identity, the context adds only the CAs that it trusts.

        Raises:
            ConfigError: a file of the context can't be read.
        """
        is_other_identity = bool(given.keys() - {"tls_authorities", "sasl_password_file"})
        usable = () if "client_properties" in given else ("tls_authorities",) if is_other_identity else LOGIN_OPTIONS
        added = {name: value for name, value in self.login.items() if name in usable and name not in given}
        if os.environ.get(PASSWORD_VARIABLE):
            added.pop("sasl_password_file", None)
        self.require_readable(*(Path(value) for name, value in added.items() if name in FILE_OPTIONS))
        return added | dict(given)


@dataclass(slots=True)
class Saved:
    """The contents of one file of contexts."""

    current: str | None = None
    contexts: dict[str, Context] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class ContextFile:
    """A file of contexts. Its methods raise `ConfigError` if it can't be read or written."""

    path: Path
    mode: int

    @classmethod
    def of_user(cls) -> Self:
        """The file of the user who runs this process."""
        home = Path(os.environ.get("XDG_CONFIG_HOME") or os.path.expanduser("~/.config"))  # noqa: PTH111 # Path's raises without a home
        return cls(home.absolute() / "tidegate" / "contexts.toml", 0o600)

    @classmethod
    def of_machine(cls, root: Path | None = None) -> Self:
        """The file that all users of the machine read."""
        root = root or Path(os.environ.get("TIDEGATE_ROOT") or "/")
        return cls(root.absolute() / "etc/tidegate/contexts.toml", 0o644)

    def read(self) -> Saved:
        """Read the file. A missing file has no contexts."""
        if not os.access(self.path, os.F_OK):
            return Saved()
        text = read_text(self.path, bytes_max=_FILE_BYTES_MAX)
        try:
            values = tomllib.loads(text)
            current, tables = values.pop("current", None), values.pop("contexts", {})
            if values or not isinstance(current, str | None) or not isinstance(tables, dict):
                raise ValueError('it may hold only current = "NAME" and [contexts.NAME] tables')  # noqa: TRY301 # as tomllib's
            return Saved(current, {name: self._parse(name, table) for name, table in tables.items()})
        except (ValueError, RecursionError, ConfigError) as error:
            raise ConfigError(f"{self.path}: {error}", hint="correct or delete that file") from error

    def save(self, context: Context, *, use: bool) -> None:
        """Add a context, or replace the one of that name. With `use`, it becomes this file's current context."""
        if context.name == DEV:
            raise ConfigError(f"the name {DEV} is reserved for a running `tidegate dev`", hint="choose another name")
        with self._edited() as saved:
            saved.contexts[context.name] = context
            if use:
                saved.current = context.name

    def use(self, name: str | None) -> None:
        """Set or clear the current context, which need not be in this file."""
        with self._edited() as saved:
            saved.current = name

    def remove(self, name: str) -> None:
        """Remove a context, if the file has it. The files that it names stay."""
        if name in self.read().contexts:
            with self._edited() as saved:
                saved.contexts.pop(name, None)
                if saved.current == name:
                    saved.current = None

    def _parse(self, name: str, table: Any) -> Context:
        if not isinstance(table, dict) or "core" not in table:
            raise ValueError(f'context {name!r} needs core = "HOST:PORT"')
        for key, value in table.items():
            if key not in {"core", "ca_dir", *LOGIN_OPTIONS}:
                raise ValueError(f"context {name!r} has the unknown key {key!r}")
            if not isinstance(value, str) or "\0" in value:
                raise ValueError(f"context {name!r}: {key} must be text in quotes")
        values = {
            key: str(self.path.parent / os.path.expanduser(value)) if key in {"ca_dir", *FILE_OPTIONS} else value  # noqa: PTH111 # as above
            for key, value in table.items()
        }
        core, ca_dir = values.pop("core"), values.pop("ca_dir", None)
        return Context(name=name, core=core, login=values, ca_dir=Path(ca_dir) if ca_dir else None, source=self.path)

    @contextmanager
    def _edited(self) -> Iterator[Saved]:
        try:
            self.path.parent.mkdir(parents=True, exist_ok=True)
            with locked_folder(self.path.parent):
                before = self.read()
                after = Saved(before.current, dict(before.contexts))
                yield after
                is_new = not self.path.exists()
                text = "" if is_new else read_text(self.path, bytes_max=_FILE_BYTES_MAX)
                replace_file(self.path.resolve(), _with_changes(text, before, after).encode(), mode=self.mode)
                if is_new:
                    self.path.chmod(self.mode)  # whatever the umask is
        except OSError as error:
            hint = repeat_as_root() if isinstance(error, PermissionError) and os.name != "nt" else ""
            raise ConfigError(f"{self.path} can't be written: {error.strerror}", hint=hint) from error


def _with_changes(text: str, before: Saved, after: Saved) -> str:
    text = text.removeprefix(_FORMER_HEADER)
    for name in before.contexts.keys() - after.contexts.keys():
        text = with_table(text, "contexts", name, None)
    for name, context in after.contexts.items():
        if context != before.contexts.get(name):
            ca_dir = {"ca_dir": str(context.ca_dir)} if context.ca_dir else {}
            text = with_table(text, "contexts", name, {"core": context.core, **context.login, **ca_dir})
    return with_values(text, {"current": after.current})


def visible() -> Saved:
    """Return all contexts that this user sees, and the name of the one that commands use without --context.

    That is the first of: TIDEGATE_CONTEXT, the user's current context, the machine's, and a running `tidegate dev`.
    In a container, the machine's contexts are those in the volume, and then those that are mounted in /etc/tidegate.
    """
    machine, user = ContextFile.of_machine().read(), ContextFile.of_user().read()
    mounted = ContextFile.of_machine(Path("/")).read() if is_container() else Saved()
    dev = {DEV: Context(name=DEV, core=core.addresses, login=core.login)} if (core := running_core()) else {}
    current = (
        os.environ.get(CONTEXT_VARIABLE) or user.current or machine.current or mounted.current or next(iter(dev), None)
    )
    return Saved(current, dev | mounted.contexts | machine.contexts | user.contexts)


def find(name: str | None = None) -> Context | None:
    """Return the context of this name, or else the current one. Return None if no context is current.

    A context that is chosen and missing is an error, so that a command never goes to another cluster instead.

    Raises:
        ConfigError: there is no such context, or a file of contexts is not valid.
        UnreachableError: the context is `dev`, and `tidegate dev` is not running.
    """
    saved = visible()
    name = name or saved.current
    if name is None:
        return None
    if name in saved.contexts:
        return saved.contexts[name]
    if name == DEV:
        raise UnreachableError(
            "the context dev is chosen, but `tidegate dev` is not running",
            hint="start it, or choose another context with `tidegate context use NAME`",
        )
    near = "".join(f"; did you mean {one}?" for one in difflib.get_close_matches(name, saved.contexts, 1))
    raise ConfigError(
        f"there is no context {name!r}{near}", hint="see `tidegate context list`, then run `tidegate context use NAME`"
    )


def complete(core: str | None, given: Mapping[str, str], name: str | None) -> tuple[Context | None, dict[str, str]]:
    """Return the context that applies to a command's options, if any, and the login options completed from it.

    If `core` is given, a context applies only if those are its own addresses and no login option is given. Its
    credentials therefore never reach another cluster.

    Raises:
        ConfigError: as `find`, or a file of the context can't be read.
        UnreachableError: as `find`.
    """
    if core is not None and given:
        return None, dict(given)
    try:
        context = find(name)
    except ConfigError, UnreachableError:
        if core is None or name is not None:
            raise
        return None, dict(given)  # --core works whatever state the contexts are in
    if context is None or (core is not None and not context.covers(core)):
        return None, dict(given)
    return context, context.completed(given)

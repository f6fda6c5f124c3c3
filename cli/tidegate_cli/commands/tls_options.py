"""Defines the options for connecting to the core (address, TLS, login and context), and opens a client from them."""

from __future__ import annotations

import functools
import inspect
import os
from collections.abc import Awaitable, Callable, Iterable, Mapping
from dataclasses import dataclass, replace
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final, TypeVar

import typer

from tidegate_cli.commands.failures import USAGE_ERROR, failures_reported, run_until_stopped, say
from tidegate_runtime.address import Address, AddressError
from tidegate_wire.errors import ConfigError

if TYPE_CHECKING:
    from tidegate.kafka_admin import KafkaAdmin
    from tidegate_cli.contexts import Context
    from tidegate_runtime.kafka_client.login import Login
    from tidegate_runtime.tls.identity import TlsIdentity

DEFAULT_TIMEOUT_S: Final = 30.0

T = TypeVar("T")
Command = Callable[..., None]

Core = Annotated[
    str, typer.Option(help="Addresses of the core, HOST:PORT[,HOST:PORT...].", metavar="HOST:PORT", show_default=False)
]
Debug = Annotated[bool, typer.Option("--debug", help="Show the traceback of an error.")]
Certificate = Annotated[
    Path | None,
    typer.Option(
        "--tls-certificate",
        help="Your client certificate (PEM). It turns on TLS to the core.",
        envvar="TIDEGATE_TLS_CERTIFICATE",
        show_default=False,
    ),
]
Key = Annotated[
    Path | None,
    typer.Option("--tls-key", help="The certificate's key (PEM).", envvar="TIDEGATE_TLS_KEY", show_default=False),
]
Authorities = Annotated[
    Path | None,
    typer.Option(
        "--tls-authorities",
        help="The CA certificates to trust (PEM).",
        envvar="TIDEGATE_TLS_AUTHORITIES",
        show_default=False,
    ),
]
ContextName = Annotated[
    str | None,
    typer.Option("--context", metavar="NAME", help="Use this saved context, not the current one.", show_default=False),
]
_CONTEXT: Final = inspect.Parameter(
    "context_name", inspect.Parameter.KEYWORD_ONLY, default=None, annotation=ContextName
)
_CaDir = Annotated[
    Path | None,
    typer.Option(
        "--dir", metavar="DIR", help="The CA's folder; by default, ./pki or the context's.", show_default=False
    ),
]
_PKI: Final = Path("pki")


def tls_identity(certificate: Path | None, key: Path | None, authorities: Path | None) -> TlsIdentity | None:
    """Return the command's TLS identity, or None if no TLS option was given.

    Raises:
        ConfigError: some of them are missing, or a file can't be used.
    """
    from tidegate_runtime.tls.identity import TlsIdentity  # noqa: PLC0415 # `tidegate --help` needs no TLS

    identity = TlsIdentity.of(certificate, key, authorities)
    if identity is not None:
        identity.client_context()
    return identity


def _core_from_properties(context: typer.Context, path: str | None) -> str | None:
    """Use the properties file's `bootstrap.servers` as the default for --core."""
    if path is not None and not context.resilient_parsing:
        from tidegate_runtime.kafka_client.login import bootstrap_servers  # noqa: PLC0415 # as above

        with failures_reported(debug=False):
            if servers := bootstrap_servers(Path(path)):
                context.default_map = {"core": list(servers)}
    return path


def _option(name: str, metavar: str, words: str, **more: Any) -> tuple[str, Any]:
    option = typer.Option(help=words, metavar=metavar, envvar=f"TIDEGATE_{name.upper()}", show_default=False, **more)
    return name, Annotated[str | None, option]


_OPTIONS: Final = (
    ("tls_certificate", Certificate),
    ("tls_key", Key),
    ("tls_authorities", Authorities),
    _option(
        "client_properties",
        "PATH",
        "A Kafka client's properties file, with the login and the addresses.",
        callback=_core_from_properties,
        is_eager=True,
    ),
    _option("security_protocol", "NAME", "PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL (the default with a user name)."),
    _option("sasl_mechanism", "NAME", "PLAIN, SCRAM-SHA-256, SCRAM-SHA-512 (the default) or OAUTHBEARER."),
    _option("sasl_username", "NAME", "The user name; for OAUTHBEARER, the client id."),
    _option("sasl_password_file", "PATH", "A file with the password or client secret; or set TIDEGATE_SASL_PASSWORD."),
    _option("oauth_token_url", "URL", "The token endpoint for OAUTHBEARER."),
    _option("oauth_scope", "TEXT", "The scope to request for OAuth tokens."),
)


@dataclass(frozen=True, slots=True)
class LoginOptions:
    """The TLS and login options that a command was given."""

    given: Mapping[str, str]
    """The values by option name. None of them is a secret."""
    context_name: str | None = None
    """The value of --context."""
    context: Context | None = None
    """The context that `find_cluster` has applied, if any."""

    def resolve(self) -> Login:
        """Build the login from the options.

        Raises:
            ConfigError: the options do not fit together, or a file can't be used.
        """
        from tidegate_runtime.kafka_client.login import Login  # noqa: PLC0415 # as above

        settings = self.settings
        files = (Path(settings[name]) if name in settings else None for name, _ in _OPTIONS[:3])
        return Login.from_settings(settings, tls_identity(*files))

    @property
    def settings(self) -> dict[str, str]:
        """The options as a bridge's settings.

        With a login, --tls-authorities verifies the core and needs no certificate.
        """
        settings = dict(self.given)
        if "tls_authorities" in settings and not all(name.startswith("tls_") for name in settings):
            if not settings.keys() & {"tls_certificate", "tls_key"}:
                settings["core_authorities"] = settings.pop("tls_authorities")
            # With a properties file, the TLS options may be meant for another cluster.
            elif "client_properties" not in settings:
                settings["core_authorities"] = settings["tls_authorities"]
        return settings

    def words(self) -> list[str]:
        """Return the options as arguments for another command."""
        return [word for name, value in self.given.items() for word in (f"--{name.replace('_', '-')}", value)]


def find_cluster(core: str | None, login: LoginOptions) -> tuple[str | None, LoginOptions]:
    """Complete a command's address and login from its context. The address is None if nothing names a cluster.

    Raises:
        ConfigError: the context or one of its files can't be used.
        UnreachableError: the context is a `tidegate dev` that is not running.
    """
    from tidegate_cli import contexts  # noqa: PLC0415 # `tidegate --help` needs no context
    from tidegate_cli.dev.discovery import running_core  # noqa: PLC0415 # as above

    context, given = contexts.complete(core, login.given, login.context_name)
    if context is None:
        if login.context_name is not None and not given:
            say(f"note: --core is not an address of the context {login.context_name}, so its credentials are not used")
        return core, login
    if core is None and login.context_name is None and context.name != contexts.DEV and running_core():
        say(f"note: this uses the context {context.name}; for the running `tidegate dev`, add --context dev")
    return context.core if core is None else core, replace(login, given=given, context=context)


def with_login(command: Command) -> Command:
    """Give a command the options of `with_login_options` and --context, and fill in `core` and `login` from a context.

    If the command's `core` has a default, it needs a cluster only sometimes, and calls `find_cluster` itself.
    """
    parameters = _parameters(command)
    needs_core = parameters["core"].default is inspect.Parameter.empty
    has_context = _CONTEXT.name in parameters  # from `with_ca_dir`

    def run(*, core: str | None, login: LoginOptions, context_name: str | None, **arguments: Any) -> None:
        login = replace(login, context_name=context_name)
        if needs_core:
            with failures_reported(debug=arguments.get("debug", False)):
                core, login = find_cluster(core, login)
            if core is None:
                raise USAGE_ERROR("missing option '--core', and no context is current (see `tidegate context --help`)")
        command(**arguments, core=core, login=login, **({_CONTEXT.name: context_name} if has_context else {}))

    parameters |= {"core": parameters["core"].replace(default=None), _CONTEXT.name: _CONTEXT}
    return with_login_options(_declared(run, command, parameters.values()))


def with_login_options(command: Command) -> Command:
    """Replace a command's keyword parameter `login: LoginOptions` with all the TLS and login options.

    The command's `--core` may then be repeated, and the command receives the addresses as one comma-separated string.
    """

    def run(**arguments: Any) -> None:
        given = {name: str(value) for name, _ in _OPTIONS if (value := arguments.pop(name, None)) is not None}
        if isinstance(arguments.get("core"), list):
            arguments["core"] = ",".join(arguments["core"])
        command(**arguments, login=LoginOptions(given))

    parameters: list[inspect.Parameter] = []
    for one in _parameters(command).values():
        if one.name == "login":
            parameters += [one.replace(name=name, annotation=kind, default=None) for name, kind in _OPTIONS]
        elif one.name == "core":
            parameters.append(one.replace(annotation=Annotated[list[str] | None, one.annotation.__metadata__[0]]))
        else:
            parameters.append(one)
    return _declared(run, command, parameters)


def with_ca_dir(command: Command) -> Command:
    """Replace a command's keyword parameter `directory: Path` with the options --dir and --context.

    The CA's folder is --dir, or else ./pki if that holds a CA and no context is named, or else the context's.
    """

    def run(*, directory: Path | None, context_name: str | None, **arguments: Any) -> None:
        with failures_reported(debug=arguments.get("debug", False)):
            directory = directory or find_ca_dir(context_name)
        command(**arguments, directory=directory)

    parameters = _parameters(command)
    parameters["directory"] = parameters["directory"].replace(annotation=_CaDir, default=None)
    return _declared(run, command, [*parameters.values(), _CONTEXT])


def find_ca_dir(context_name: str | None) -> Path:
    """Return the CA's folder for a command without --dir. Raises `ConfigError` if the context has none."""
    from tidegate_cli import contexts  # noqa: PLC0415 # as above

    is_named = context_name or os.environ.get(contexts.CONTEXT_VARIABLE)
    if not is_named and os.access(_PKI / "authority.crt", os.F_OK):
        return _PKI
    context = contexts.find(context_name)
    if context is None:
        return _PKI
    if context.ca_dir is None:
        raise ConfigError(
            f"the context {context.name} has no CA's folder",
            hint="run this command on the machine that has the CA's folder, or name the folder with --dir",
        )
    context.require_readable(context.ca_dir)
    return context.ca_dir


def _parameters(command: Command) -> dict[str, inspect.Parameter]:
    return dict(inspect.signature(command, eval_str=True).parameters)


def _declared(run: Command, command: Command, parameters: Iterable[inspect.Parameter]) -> Command:
    """Give `run` the name of `command`, and the parameters from which Typer builds the options."""
    functools.update_wrapper(run, command)
    signature = vars(run)["__signature__"] = inspect.Signature(list(parameters))
    run.__annotations__ = {name: one.annotation for name, one in signature.parameters.items()}
    return run


def ask_core(
    core: str, login: LoginOptions, ask: Callable[[KafkaAdmin], Awaitable[T]], timeout_s: float = DEFAULT_TIMEOUT_S
) -> T:
    """Connect to the core, call `ask` with the client, and return its result. This needs the extra `admin`.

    Raises:
        ConfigError: the options are wrong.
        KeyboardInterrupt: a signal came first.
    """
    from tidegate.kafka_admin import KafkaAdmin  # noqa: PLC0415 # as above

    try:
        Address.parse_list(core)
    except AddressError as error:
        raise ConfigError(f"--core: {error}") from error

    async def run() -> list[T]:
        async with KafkaAdmin(core, request_timeout_ms=round(timeout_s * 1000), login=login.resolve()) as admin:
            return [await ask(admin)]

    answers = run_until_stopped(run())
    if not answers:
        raise KeyboardInterrupt
    return answers[0]

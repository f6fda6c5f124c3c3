"""Defines the options for connecting to the core (address, TLS, login and context), and opens a client from them."""

import functools
import inspect
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Any, Final

import typer

from tidegate_admin.trust.contexts.login import LoginOptions
from tidegate_cli.commands.framework import LOGIN_SECTION
from tidegate_cli.commands.notices import show_notices
from tidegate_runtime.address import Address, AddressError
from tidegate_runtime.container import is_container
from tidegate_runtime.signals import run_until_stopped
from tidegate_wire.errors import ConfigError
lazy from tidegate.kafka_admin import KafkaAdmin
lazy from tidegate_admin.fleet.sites.discovery import labels_published, names_exchanged
lazy from tidegate_admin.install.containers.failure import setup_alerts
lazy from tidegate_admin.trust.contexts import lookup
lazy from tidegate_admin.trust.contexts.lookup import find_ca_dir
lazy from tidegate_runtime.kafka_client.login import bootstrap_servers

DEFAULT_TIMEOUT_S: Final = 30.0

Command = Callable[..., None]

Core = Annotated[
    str, typer.Option(help="Addresses of the core, HOST:PORT[,HOST:PORT...].", metavar="HOST:PORT", show_default=False)
]
Certificate = Annotated[
    Path | None,
    typer.Option(
        "--tls-certificate",
        help="Your client certificate (PEM). It turns on TLS to the core.",
        envvar="TIDEGATE_TLS_CERTIFICATE",
        rich_help_panel=LOGIN_SECTION,
        show_default=False,
    ),
]
Key = Annotated[
    Path | None,
    typer.Option(
        "--tls-key",
        help="The certificate's key (PEM).",
        envvar="TIDEGATE_TLS_KEY",
        rich_help_panel=LOGIN_SECTION,
        show_default=False,
    ),
]
Authorities = Annotated[
    Path | None,
    typer.Option(
        "--tls-authorities",
        help="The CA certificates to trust (PEM).",
        envvar="TIDEGATE_TLS_AUTHORITIES",
        rich_help_panel=LOGIN_SECTION,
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


def _core_from_properties(context: typer.Context, path: str | None) -> str | None:
    """Use the properties file's `bootstrap.servers` as the default for --core."""
    if path is not None and not context.resilient_parsing and (servers := bootstrap_servers(Path(path))):
        context.default_map = {"core": list(servers)}
    return path


def _option(name: str, metavar: str, words: str, **more: Any) -> tuple[str, Any]:
    option = typer.Option(
        help=words,
        metavar=metavar,
        envvar=f"TIDEGATE_{name.upper()}",
        rich_help_panel=LOGIN_SECTION,
        show_default=False,
        **more,
    )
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


def find_cluster(core: str | None, login: LoginOptions) -> tuple[str | None, LoginOptions]:
    """Complete a command's address and login from its context. The address is None if nothing names a cluster.

    Raises:
        ConfigError: the context or one of its files can't be used.
        UnreachableError: the context is a `tidegate dev` that is not running.
    """
    found = lookup.find_cluster(core, login)
    show_notices(found.notices)
    return found.core, found.login


def required_cluster(core: str | None, login: LoginOptions) -> tuple[str, LoginOptions]:
    """As `find_cluster`, but raise `ConfigError` if nothing names a cluster."""
    core, login = find_cluster(core, login)
    if core is None:
        _explain_failed_setup()
        raise ConfigError(
            "missing option '--core', and no context is current",
            hint="start `tidegate dev` in another terminal, or run this command on the gateway's server, or"
            " give --core HOST:PORT; `tidegate context --help` shows how to save a cluster",
        )
    return core, login


def _explain_failed_setup() -> None:
    """A gateway in containers has no context until its first setup has succeeded."""
    if is_container() and (alerts := setup_alerts(0)):
        raise ConfigError(alerts[0].text, hint=alerts[0].hint)


def with_login(command: Command) -> Command:
    """Give a command the options of `with_login_options` and --context, and fill in `core` and `login` from a context.

    If the command's `core` has a default, it needs a cluster only sometimes, and calls `find_cluster` itself.
    """
    parameters = parameters_of(command)
    needs_core = parameters["core"].default is inspect.Parameter.empty
    has_context = _CONTEXT.name in parameters  # from `with_ca_dir`

    def run(*, core: str | None, login: LoginOptions, context_name: str | None, **arguments: Any) -> None:
        login = replace(login, context_name=context_name)
        if needs_core:
            core, login = required_cluster(core, login)
        command(**arguments, core=core, login=login, **({_CONTEXT.name: context_name} if has_context else {}))

    parameters |= {"core": parameters["core"].replace(default=None), _CONTEXT.name: _CONTEXT}
    return with_login_options(declared(run, command, parameters.values()))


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
    for one in parameters_of(command).values():
        if one.name == "login":
            parameters += [one.replace(name=name, annotation=kind, default=None) for name, kind in _OPTIONS]
        elif one.name == "core":
            parameters.append(one.replace(annotation=Annotated[list[str] | None, one.annotation.__metadata__[0]]))
        else:
            parameters.append(one)
    return declared(run, command, parameters)


def with_ca_dir(command: Command) -> Command:
    """Replace a command's keyword parameter `directory: Path` with the options --dir and --context."""

    def run(*, directory: Path | None, context_name: str | None, **arguments: Any) -> None:
        directory = directory or find_ca_dir(context_name)
        with names_exchanged(directory, show_notices), labels_published(directory, context_name, show_notices):
            command(**arguments, directory=directory)

    parameters = parameters_of(command)
    parameters["directory"] = parameters["directory"].replace(annotation=_CaDir, default=None)
    return declared(run, command, [*parameters.values(), _CONTEXT])


def parameters_of(command: Callable[..., object]) -> dict[str, inspect.Parameter]:
    """Return a command's parameters, from which a decorator builds those for `declared`."""
    return dict(inspect.signature(command, eval_str=True).parameters)


def declared(run: Command, command: Command, parameters: Iterable[inspect.Parameter]) -> Command:
    """Give `run` the name of `command`, and the parameters from which Typer builds the options."""
    functools.update_wrapper(run, command)
    signature = vars(run)["__signature__"] = inspect.Signature(list(parameters))
    run.__annotations__ = {name: one.annotation for name, one in signature.parameters.items()}
    return run


def ask_core[T](
    core: str, login: LoginOptions, ask: Callable[[KafkaAdmin], Awaitable[T]], timeout_s: float = DEFAULT_TIMEOUT_S
) -> T:
    """Connect to the core, call `ask` with the client, and return its result. This needs the extra `admin`.

    Raises:
        ConfigError: the options are wrong.
        KeyboardInterrupt: a signal came first.
    """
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

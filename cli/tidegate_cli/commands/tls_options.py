"""Defines the options for connecting to the core (address, TLS and login), and opens a client from them."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final, TypeVar

import typer

from tidegate_cli.commands.failures import failures_reported, run_until_stopped
from tidegate_runtime.address import Address, AddressError
from tidegate_wire.errors import ConfigError

if TYPE_CHECKING:
    from tidegate.kafka_admin import KafkaAdmin
    from tidegate_runtime.kafka_client.login import Login
    from tidegate_runtime.tls.identity import TlsIdentity

DEFAULT_TIMEOUT_S: Final = 30.0

T = TypeVar("T")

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


def with_login(command: Callable[..., None]) -> Callable[..., None]:
    """Replace a command's keyword parameter `login: LoginOptions` with all the TLS and login options.

    The command's `--core` may then be repeated, and the command receives the addresses as one comma-separated string.
    """

    @functools.wraps(command)
    def run(**arguments: Any) -> None:
        given = {name: str(value) for name, _ in _OPTIONS if (value := arguments.pop(name, None)) is not None}
        if isinstance(arguments.get("core"), list):
            arguments["core"] = ",".join(arguments["core"])
        command(**arguments, login=LoginOptions(given))

    parameters: list[inspect.Parameter] = []
    for one in inspect.signature(command, eval_str=True).parameters.values():
        if one.name == "login":
            parameters += [one.replace(name=name, annotation=kind, default=None) for name, kind in _OPTIONS]
        elif one.name == "core":
            parameters.append(one.replace(annotation=Annotated[list[str] | None, one.annotation.__metadata__[0]]))
        else:
            parameters.append(one)
    vars(run)["__signature__"] = inspect.Signature(parameters)
    run.__annotations__ = {one.name: one.annotation for one in parameters}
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

"""Defines `Login`, the TLS and authentication settings that the bridge, SDK, monitor and commands all use for Kafka.

A login says whether to use TLS and which CAs to trust. It also says how the client authenticates: with a certificate, a
password, or an OAuth token that is fetched with a client id and secret.
"""

import os
import re
import shlex
import ssl
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote_plus

from tidegate_runtime.kafka_client.client_files import (
    IDENTITY_FILE_KEYS,
    TRUST_FILE_KEYS,
    ClientProperties,
    KeyStore,
    jaas_options,
    read_text,
)
from tidegate_runtime.tls.certificates import Certificate, pem_blocks
from tidegate_runtime.tls.identity import TlsIdentity
from tidegate_wire.errors import ConfigError
lazy from tidegate_runtime.tls.key_in_memory import load_from_memory

PROTOCOLS: Final = ("PLAINTEXT", "SSL", "SASL_PLAINTEXT", "SASL_SSL")
MECHANISMS: Final = ("PLAIN", "SCRAM-SHA-256", "SCRAM-SHA-512", "OAUTHBEARER")

PASSWORD_VARIABLE: Final = "TIDEGATE_SASL_PASSWORD"
"""The fallback source of the password. There is no option for it, because all users of a machine can read options."""

_SETTINGS: Final = {
    "security_protocol": "protocol",
    "sasl_mechanism": "mechanism",
    "sasl_username": "username",
    "sasl_password_file": "password_file",
    "oauth_token_url": "token_url",
    "oauth_scope": "scope",
    "core_authorities": "authorities",
}
"""The `Login` field that each setting of a component or command sets."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Login:
    """How to connect and authenticate to a Kafka cluster.

    `Login()` means plain text without authentication. Its `repr` shows no secrets.

    Raises:
        ConfigError: the fields contradict each other.
    """

    protocol: str = ""
    """One of `PROTOCOLS`. The default is SASL_SSL with a `username`, and SSL with an `identity` or `authorities`."""
    mechanism: str = ""
    """One of `MECHANISMS`. The default is OAUTHBEARER with a `token_url`, and otherwise SCRAM-SHA-512."""
    username: str = ""
    """The user name. For OAUTHBEARER it is the client id."""
    password: str = field(default="", repr=False)
    """The password. For OAUTHBEARER it is the client secret."""
    password_file: Path | None = None
    """A file with the password, which overrides `password`. Without either, TIDEGATE_SASL_PASSWORD is used."""
    token_url: str = ""
    """The OAuth token endpoint for the client credentials grant (RFC 6749, 4.4)."""
    scope: str = ""
    encodes_credentials: bool | None = None
    """Whether the token server gets client id and secret form-encoded (RFC 6749, 2.3.1). None: both ways are tried."""
    extensions: tuple[tuple[str, str], ...] = ()
    """Names and values that are sent with a token (KIP-342)."""
    authorities: Path | KeyStore | None = None
    """The CAs to trust. If None, those of a `TlsIdentity` in `identity` are used, or else the system's."""
    identity: TlsIdentity | KeyStore | None = None
    """The client certificate, if any."""
    checks_hostname: bool = True
    core: str = ""
    """`bootstrap.servers`, if it was read from a file that has it."""

    def __post_init__(self) -> None:
        has_name = bool(self.username or self.mechanism or self.token_url or self.password or self.password_file)
        has_tls = self.identity is not None or self.authorities is not None
        protocol = self.protocol.upper() or ("SASL_SSL" if has_name else "SSL" if has_tls else "PLAINTEXT")
        object.__setattr__(self, "protocol", protocol)
        if protocol not in PROTOCOLS:
            raise ConfigError(f"security_protocol: {protocol} is not one of {', '.join(PROTOCOLS)}")
        if not protocol.startswith("SASL"):
            if has_name:
                raise ConfigError(f"security_protocol: {protocol} has no login; use SASL_{protocol}")
            return
        mechanism = self.mechanism.upper() or ("OAUTHBEARER" if self.token_url else "SCRAM-SHA-512")
        object.__setattr__(self, "mechanism", mechanism)
        if mechanism not in MECHANISMS:
            raise ConfigError(f"sasl_mechanism: {mechanism} is not one of {', '.join(MECHANISMS)}")
        if (mechanism == "OAUTHBEARER") != bool(self.token_url):
            raise ConfigError("oauth_token_url and sasl_mechanism OAUTHBEARER go together")
        if self.token_url and not re.match(r"https?://[^/@\s]+(/\S*)?$", self.token_url):
            raise ConfigError("oauth_token_url is not https://HOST/PATH")
        if not self.username:
            raise ConfigError(f"sasl_username is missing: {mechanism} needs a user's name or a client id")

    @classmethod
    def from_properties(cls, path: Path | str) -> Login:
        """Read the login from a `client.properties` of Kafka's Java client or of librdkafka. Other keys are ignored.

        Raises:
            ConfigError: the file can't be read, or asks for an unsupported login.
        """
        return cls.from_settings({"client_properties": path})

    @classmethod
    def from_settings(cls, settings: Mapping[str, Any], identity: TlsIdentity | None = None) -> Login:
        """Build a login from a component's or command's settings, which override the file `client_properties`.

        Unrelated settings are ignored. Without any login settings, `identity` is the login. Otherwise it is applied
        with `or_identity`.

        Raises:
            ConfigError: the settings contradict each other, or a file can't be used.
        """
        given = {name: settings[setting] for setting, name in _SETTINGS.items() if settings.get(setting)}
        path = settings.get("client_properties")
        file = ClientProperties.read(Path(path)) if path else None
        try:
            fields = (_fields_of(file) if file else {}) | given
            login = cls(**fields).or_identity(identity) if fields else cls(identity=identity)
            login.tls_context()
            if login.mechanism:
                login.secret()
        except ConfigError as error:
            if not path:
                raise
            raise ConfigError(f"{path}: {error}", hint=error.hint) from error
        return login

    def or_identity(self, identity: TlsIdentity | None) -> Login:
        """Add this certificate if the login uses TLS, and has neither a user name nor a certificate yet.

        A bridge also has its certificate for its edges, so a cluster that expects a password may not trust it.
        """
        return replace(self, identity=identity) if self.protocol == "SSL" and self.identity is None else self

    @property
    def is_tls(self) -> bool:
        """Whether connections use TLS."""
        return self.protocol.endswith("SSL")

    def name(self) -> str | None:
        """Return the name that ACLs use for this client, if it can be determined locally."""
        return self.username or self.certificate_name() or None

    def certificate(self) -> Certificate | None:
        """The client certificate; None if there is none, or if it can't be read."""
        with suppress(ConfigError, ValueError):
            if self.shown is not None:
                return Certificate.decode(pem_blocks(self.shown.certificates().encode())[0])
        return None

    def certificate_name(self) -> str:
        """The common name in the client certificate; empty if there is none."""
        certificate = self.certificate()
        return (certificate and certificate.name) or ""

    def refusal_hint(self) -> str:
        """What to check when the cluster rejects the password or the token."""
        if self.token_url:
            return "check oauth_token_url, oauth_scope, the client id and its secret"
        source = self.password_file or ("the login's settings" if self.password else PASSWORD_VARIABLE)
        reset = shlex.join(["tidegate", "user", "add", self.username])
        return f"check the user name, and the password in {source}; an administrator can set a new one with `{reset}`"

    def secret(self) -> str:
        """Read the current password or client secret.

        Raises:
            ConfigError: there is none.
        """
        if self.password_file is not None:
            secret = read_text(self.password_file).rstrip("\r\n")
            if not secret:
                raise ConfigError(f"sasl_password_file: {self.password_file} is empty")
            return secret
        secret = self.password or os.environ.get(PASSWORD_VARIABLE, "")
        if not secret:
            raise ConfigError(f"{self.username} has no password: set sasl_password_file, or {PASSWORD_VARIABLE}")
        return secret

    def client_credentials(self) -> list[tuple[str, str]]:
        """Client id and secret in each form that the token server may expect, the standard's form first.

        Raises:
            ConfigError: there is no secret.
        """
        literal = self.username, self.secret()
        encoded = quote_plus(literal[0]), quote_plus(literal[1])
        forms = {True: [encoded], False: [literal], None: [encoded, literal]}[self.encodes_credentials]
        return list(dict.fromkeys(forms))

    @property
    def believed(self) -> KeyStore | None:
        """The trusted CAs; None means the system's."""
        if self.authorities is None and isinstance(self.identity, TlsIdentity) and self.identity.steps():
            return KeyStore(tuple(map(ssl.DER_cert_to_PEM_cert, self.identity.trusted())))
        if self.authorities is None:
            return KeyStore((Path(self.identity.authorities),)) if isinstance(self.identity, TlsIdentity) else None
        return self.authorities if isinstance(self.authorities, KeyStore) else KeyStore((Path(self.authorities),))

    @property
    def shown(self) -> KeyStore | None:
        """The client's certificate with its key."""
        if isinstance(self.identity, TlsIdentity):
            return KeyStore((Path(self.identity.certificate), Path(self.identity.key)))
        return self.identity

    def tls_context(self) -> ssl.SSLContext | None:
        """Build the TLS context for one connection from the current files. Return None without TLS.

        Raises:
            ConfigError: a file can't be used.
        """
        if not self.is_tls:
            return None
        if isinstance(self.identity, TlsIdentity) and self.authorities is None:
            context = self.identity.client_context()
        else:
            context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            try:
                if self.believed is None:
                    context.load_default_certs()
                else:
                    context.load_verify_locations(cadata=self.believed.certificates())
                if self.shown is not None:
                    pem = self.shown.certificates() + self.shown.key()
                    load_from_memory(context, pem.encode(), self.shown.key_password)
            except ssl.SSLError as error:
                reason = error.reason or "is ssl.key.password right?"
                raise ConfigError(f"a certificate or key for the core can't be used: {reason}") from error
        context.check_hostname = self.checks_hostname
        return context


def bootstrap_servers(client_properties: Path) -> list[str]:
    """The addresses that a Kafka client's file names, if any.

    Raises:
        ConfigError: it can't be read.
    """
    servers = ClientProperties.read(client_properties).get("bootstrap.servers", "metadata.broker.list")
    return [server.rpartition("://")[2] for server in servers.replace(",", " ").split()]


def with_core_from_properties(values: dict[str, Any]) -> dict[str, Any]:
    """Fill in a missing setting `core` from `client_properties`. Raise ValueError if that file can't be read."""
    if "core" in values or not isinstance(values.get("client_properties"), str | Path):
        return values
    try:
        servers = bootstrap_servers(Path(values["client_properties"]))
    except ConfigError as error:
        raise ValueError(f"client_properties: {error}") from error
    return values | {"core": servers} if servers else values


def _fields_of(file: ClientProperties) -> dict[str, Any]:
    """Read the fields of `Login` from a properties file, by Java's key names or else by librdkafka's."""
    properties = dict(file.values)
    get = replace(file, values=properties).get  # it also sees the JAAS options that are added below
    if not any(key.startswith(("bootstrap.", "security.", "sasl.", "ssl.")) for key in properties):
        raise ConfigError("it has neither bootstrap.servers nor security.protocol: is it a Kafka client's file?")

    def store(files: tuple[str, ...], texts: tuple[str, ...], password: str, key_password: str = "") -> KeyStore | None:
        named = dict.fromkeys(get(key) for key in files if get(key) not in ("", "probe"))
        sources: list[Path | str] = [each for name in named for each in file.files(name)]
        sources += [get(key) for key in texts if get(key)]
        return KeyStore(tuple(sources), password, key_password) if sources else None

    fields: dict[str, Any] = {
        "core": ",".join(bootstrap_servers(file.path)),
        "protocol": get("security.protocol").upper(),
        "checks_hostname": properties.get("ssl.endpoint.identification.algorithm") not in ("", "none"),
        "authorities": store(
            TRUST_FILE_KEYS,
            ("ssl.truststore.certificates", "ssl.ca.pem"),
            get("ssl.truststore.password"),
        ),
        "identity": store(
            IDENTITY_FILE_KEYS,
            ("ssl.keystore.certificate.chain", "ssl.keystore.key", "ssl.certificate.pem", "ssl.key.pem"),
            get("ssl.keystore.password"),
            get("ssl.key.password"),
        ),
    }
    if fields["protocol"] in ("PLAINTEXT", "SSL"):
        return fields
    jaas = jaas_options(properties.get("sasl.jaas.config", "")) or jaas_options(get("sasl.jaas.config"))
    properties |= {f"jaas.{name}": value for name, value in jaas.items()}
    fields["mechanism"] = get("sasl.mechanism", "sasl.mechanisms").upper()
    if fields["mechanism"] != "OAUTHBEARER":
        return fields | {name: get(f"sasl.{name}", f"jaas.{name}") for name in ("username", "password")}
    oauth = "sasl.oauthbearer"
    extensions = [
        (name.removeprefix("extension_"), get(f"jaas.{name}")) for name in jaas if name.startswith("extension_")
    ]
    return fields | {
        "username": get(f"{oauth}.client.credentials.client.id", f"{oauth}.client.id", "jaas.clientId"),
        "password": get(f"{oauth}.client.credentials.client.secret", f"{oauth}.client.secret", "jaas.clientSecret"),
        "token_url": get(f"{oauth}.token.endpoint.url"),
        "encodes_credentials": {"true": True, "false": False}.get(get(f"{oauth}.header.urlencode").lower()),
        "scope": get(f"{oauth}.scope", "jaas.scope"),
        "extensions": (*extensions, *re.findall(r"(\w+)=([^,]*)", get(f"{oauth}.extensions"))),
    }

"""The settings that the sinks and the alarm service share: which streams to read, and how to log in to the core."""

import re
from pathlib import Path
from typing import Any, Final, Self

from pydantic import BaseModel, ConfigDict, Field, field_validator, model_validator

from tidegate import Login
from tidegate_admin.trust.ca.folder import CA_CERTIFICATE
from tidegate_runtime.address import Address
from tidegate_runtime.kafka_client.login import with_core_from_properties
from tidegate_runtime.tls.identity import TlsIdentity
from tidegate_wire.mqtt.errors import MalformedPacketError
from tidegate_wire.mqtt.topics import SHARE_PREFIX, check_topic_filter

ALL_STREAMS: Final = "*"

_STREAM_NAME: Final = re.compile(r"[A-Za-z0-9._-]{1,249}")


class ReaderSettings(BaseModel):
    """The base of the settings of a service that reads streams."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    core: tuple[str, ...] = Field(
        min_length=1,
        examples=[["127.0.0.1:9092"]],
        description="HOST:PORT of one or more core nodes, or of any Kafka cluster's brokers.",
    )
    stream: tuple[str, ...] = ()
    tls_certificate: Path | None = Field(
        default=None,
        examples=["/etc/tidegate/tls/sink.crt"],
        description="The client certificate (PEM) for the core.",
    )
    tls_key: Path | None = Field(
        default=None,
        examples=["/etc/tidegate/tls/sink.key"],
        description="The key of tls_certificate (PEM, no passphrase).",
    )
    tls_authorities: Path | None = Field(
        default=None,
        examples=[f"/etc/tidegate/tls/{CA_CERTIFICATE}"],
        description="The CA certificates (PEM) that verify the core. Unset: those of the system.",
    )
    client_properties: Path | None = Field(
        default=None,
        examples=["/etc/tidegate/client.properties"],
        description="A Kafka client's properties file with the login to the core, and its addresses if core is unset.",
    )
    security_protocol: str | None = Field(
        default=None,
        examples=["SASL_SSL"],
        description="PLAINTEXT, SSL, SASL_PLAINTEXT or SASL_SSL (the default with sasl_username).",
    )
    sasl_mechanism: str | None = Field(
        default=None,
        examples=["OAUTHBEARER"],
        description="PLAIN, SCRAM-SHA-256, SCRAM-SHA-512 (if unset) or OAUTHBEARER (with oauth_token_url).",
    )
    sasl_username: str | None = Field(
        default=None, examples=["sink"], description="The user name at the core, or the client id for OAUTHBEARER."
    )
    sasl_password_file: Path | None = Field(
        default=None,
        examples=["/etc/tidegate/sink.password"],
        description="A file with the password or client secret. Unset: the variable TIDEGATE_SASL_PASSWORD has it.",
    )
    oauth_token_url: str | None = Field(
        default=None, examples=["https://login.example/token"], description="The token endpoint for OAUTHBEARER."
    )
    oauth_scope: str | None = Field(default=None, examples=["kafka"], description="The scope of requested tokens.")
    ready_file: Path | None = Field(
        default=None,
        examples=["/run/tidegate/sink.json"],
        description="Written as JSON when the service has reached the core, and a sink its destination.",
    )
    metrics_listen: str | None = Field(
        default=None,
        examples=["127.0.0.1:9467"],
        description="HOST:PORT for /metrics (Prometheus), /healthz and /readyz, without TLS. Off if unset.",
    )

    def login(self) -> Login:
        """The login to the core.

        Raises:
            ConfigError: the settings contradict each other, or a file can't be used.
        """
        identity = self._identity()
        return Login.from_settings(
            vars(self) | {"core_authorities": None if identity else self.tls_authorities}, identity
        )

    def _identity(self) -> TlsIdentity | None:
        if self.tls_certificate is None and self.tls_key is None:
            return None
        return TlsIdentity.of(self.tls_certificate, self.tls_key, self.tls_authorities)

    @field_validator("core")
    @classmethod
    def _check_core(cls, addresses: tuple[str, ...]) -> tuple[str, ...]:
        return tuple(str(Address.parse(address)) for address in addresses)

    @field_validator("stream")
    @classmethod
    def _check_streams(cls, names: tuple[str, ...]) -> tuple[str, ...]:
        for name in names:
            if name != ALL_STREAMS and (not _STREAM_NAME.fullmatch(name) or name in {".", ".."}):
                raise ValueError(
                    f"{name!r} is not a stream name: use up to 249 letters, digits, '.', '_' and '-', or * alone"
                )
        return tuple(sorted(set(names)))

    @field_validator("metrics_listen")
    @classmethod
    def _check_listen(cls, address: str | None) -> str | None:
        return None if address is None else str(Address.parse(address))

    @model_validator(mode="before")
    @classmethod
    def _core_from_properties(cls, values: dict[str, Any]) -> dict[str, Any]:
        return with_core_from_properties(values)

    @model_validator(mode="after")
    def _check_identity(self) -> Self:
        self._identity()  # raises if one of its three settings is missing
        return self


def checked_topic_filter(text: str) -> str:
    """Return the text, or raise `ValueError` if it is not an MQTT topic filter."""
    try:
        check_topic_filter(text)
    except MalformedPacketError as error:
        raise ValueError(str(error)) from error
    if text.startswith(SHARE_PREFIX):
        raise ValueError(f"{text!r} is a shared subscription: give only its filter, and share with group")
    return text

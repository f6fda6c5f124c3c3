"""The settings of the MQTT sink."""

from pathlib import Path
from typing import Literal, Self

from pydantic import Field, field_validator, model_validator

from tidegate_runtime.address import MqttUrl
from tidegate_runtime.tls.identity import ClientTls, client_tls
from tidegate_sinks.settings import SinkSettings


class MqttSettings(SinkSettings):
    """The broker, and how events are published there."""

    broker: str = Field(
        repr=False,
        examples=["mqtts://tidegate@broker.example:8883"],
        description="Your broker, as mqtt://[USER[:PASSWORD]@]HOST:PORT, or mqtts://... for TLS.",
    )
    broker_password_file: Path | None = Field(
        default=None,
        examples=["/etc/tidegate/broker.password"],
        description="A file with the password of the user in broker.",
    )
    broker_authorities: Path | None = Field(
        default=None,
        examples=["/etc/tidegate/tls/broker-ca.crt"],
        description="The CA certificates (PEM) that verify the broker. Unset: those of the system.",
    )
    broker_certificate: Path | None = Field(
        default=None,
        examples=["/etc/tidegate/tls/broker-client.crt"],
        description="The sink's client certificate (PEM) for the broker. It needs broker_key and broker_authorities.",
    )
    broker_key: Path | None = Field(
        default=None, examples=["/etc/tidegate/tls/broker-client.key"], description="The key of broker_certificate."
    )
    topic_prefix: str | None = Field(
        default=None, examples=["sites"], description="Publish to PREFIX/EDGE/TOPIC. Unset: EDGE/TOPIC."
    )
    retain: bool = Field(default=False, description="Publish retained messages, so new subscribers get last values.")
    retain_as_published: bool = Field(
        default=False, description="Retain only the messages that the device published with the retain flag."
    )
    client_id: str | None = Field(
        default=None,
        min_length=1,
        max_length=1_024,
        examples=["tidegate-1"],
        description="The sink's MQTT client id. Each running sink needs its own. Unset: a random one.",
    )
    sparkplug: Literal["json", "raw"] = Field(
        default="json", description="Publish Sparkplug B payloads as JSON with named metrics, or unchanged."
    )
    start: Literal["earliest", "latest"] = Field(
        default="earliest", description="Whether the first run publishes the stream's history, or only new events."
    )
    batch_events_max: int = Field(
        default=1_000,
        ge=1,
        le=5_000_000,
        description="The most events in one batch. The group's offsets advance when a whole batch is acknowledged.",
    )
    batch_wait_s: float = Field(
        default=0.01, ge=0.001, le=86_400, description="A batch is published this long after its first event was read."
    )

    def broker_tls(self) -> ClientTls | None:
        """The TLS settings for the broker, or None for mqtt://."""
        if not MqttUrl.parse(self.broker).is_tls:
            return None
        return client_tls(self.broker_certificate, self.broker_key, self.broker_authorities)

    @field_validator("broker")
    @classmethod
    def _check_broker(cls, url: str) -> str:
        return MqttUrl.parse(url).secret_text

    @field_validator("topic_prefix")
    @classmethod
    def _check_prefix(cls, prefix: str | None) -> str | None:
        if prefix is not None and (not prefix.isprintable() or "+" in prefix or "#" in prefix):
            raise ValueError(f"{prefix!r} is not a topic name: it may not contain +, # or control characters")
        return prefix and prefix.rstrip("/")

    @field_validator("client_id")
    @classmethod
    def _check_client_id(cls, client_id: str | None) -> str | None:
        if client_id is not None and not client_id.isprintable():
            raise ValueError(f"{client_id!r} is not a client id: it may not contain control characters")
        return client_id

    @model_validator(mode="after")
    def _check_retain(self) -> Self:
        if self.retain and self.retain_as_published:
            raise ValueError("retain retains every message, and retain_as_published only some: set one of them")
        return self

    @model_validator(mode="after")
    def _check_broker_login(self) -> Self:
        url = MqttUrl.parse(self.broker)
        if self.broker_password_file and url.username is None:
            raise ValueError("broker_password_file needs a user name in broker: mqtt://USER@HOST:PORT")
        if not url.is_tls and (self.broker_authorities or self.broker_certificate or self.broker_key):
            raise ValueError("the broker's certificate settings need mqtts:// in broker")
        if (self.broker_certificate or self.broker_key) and not (
            self.broker_certificate and self.broker_key and self.broker_authorities
        ):
            raise ValueError("a client certificate needs broker_certificate, broker_key and broker_authorities")
        return self

"""The settings of an edge that are about its uplink."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, Self

from pydantic import AliasChoices, BaseModel, Field, ModelWrapValidatorHandler, field_validator, model_validator

from tidegate_edge.stream_policy import StreamPolicy
from tidegate_edge.uplink.connector import UplinkOptions
from tidegate_runtime.address import MqttUrl
from tidegate_runtime.tls.identity import ClientTls, TlsIdentity, TlsTrust, client_tls
from tidegate_wire.uplink.topics import is_edge_id

METERED: Final = {"uplink_linger_ms": 300_000, "keepalive_s": 240, "reconnect_delay_s_max": 300.0}
"""What `metered` stands for. Carriers' address translators forget a silent connection after five minutes or more."""


class UplinkSettings(BaseModel):
    """Who the edge is, where its uplink goes, and how it is used."""

    id: str = Field(description="The edge's name: a letter or digit, then letters, digits, `.`, `_` and `-`")
    uplink: str = Field(
        description="mqtt://HOST:PORT of the bridge, or of the broker before it; mqtts:// with TLS, "
        "USER:PASSWORD@HOST:PORT to log in"
    )
    tls_certificate: Path | None = Field(
        default=None,
        description="This edge's certificate (PEM), of the name in id, for an uplink with TLS and for tls_listen",
    )
    tls_key: Path | None = Field(default=None, description="The key of tls_certificate (PEM, no passphrase)")
    tls_authorities: Path | None = Field(
        default=None, description="The authorities (PEM) whose certificates this edge believes; unset: the system's"
    )
    linger_ms: int = Field(
        default=50, ge=0, le=60_000, description="How long events wait for a full batch while another is on its way"
    )
    uplink_linger_ms: int = Field(
        default=0, ge=0, le=86_400_000, description="How long events wait to travel together, which takes fewer bytes"
    )
    uplink_bytes_per_s_max: int | None = Field(
        default=None,
        ge=100,
        le=2**40,
        examples=[20_000],
        description="The average rate at which the uplink may send, after compression; unset: as fast as the link is",
    )
    metered: bool = Field(
        default=False,
        description="The link is paid by the byte: fewer reports, and unless they are set, "
        + ", ".join(f"{name} = {value:g}" for name, value in METERED.items()),
    )
    clock_repair: bool = Field(
        default=True, description="Whether the times of unsent events are corrected when the edge learns the true time"
    )
    keepalive_s: int = Field(
        default=45, ge=1, le=240, description="MQTT keep-alive: how often an idle uplink finds out whether it is cut"
    )
    reconnect_delay_s_max: float = Field(
        default=30.0,
        gt=0,
        le=3600,
        validation_alias=AliasChoices("reconnect_delay_s_max", "reconnect_delay_max_s"),
        description="The longest pause between two attempts to connect the uplink",
    )
    presence_interval_s: float | None = Field(
        default=None,
        examples=[5.0],
        gt=0,
        le=3600,
        description="The edge says how it does so often (1 to 20 kB); unset: on change, and while a monitor looks",
    )

    # Former names.
    reconnect_delay_max_s = property(lambda self: self.reconnect_delay_s_max)

    @property
    def tls_identity(self) -> TlsIdentity | None:
        """Who this edge is in TLS; None unless all three files are named."""
        files = (self.tls_certificate, self.tls_key, self.tls_authorities)
        return TlsIdentity.of(*files) if all(files) else None

    @property
    def uplink_tls(self) -> ClientTls | None:
        """What the uplink shows and believes; None: it speaks plain text."""
        if not MqttUrl.parse(self.uplink).is_tls:
            return None
        return client_tls(self.tls_certificate, self.tls_key, self.tls_authorities)

    def uplink_options(
        self, by_device: Mapping[str, bool], policies: Mapping[str, StreamPolicy], software: str
    ) -> UplinkOptions:
        """What the uplink runs with."""
        uplink = MqttUrl.parse(self.uplink)
        return UplinkOptions(
            edge=self.id,
            address=uplink.address,
            username=uplink.username,
            password=uplink.password,
            tls=self.uplink_tls,
            gather_ms=self.uplink_linger_ms,
            policies=policies,
            bytes_per_s_max=self.uplink_bytes_per_s_max,
            metered=self.metered,
            clock_repair=self.clock_repair,
            by_device=by_device,
            linger_ms=self.linger_ms,
            keepalive_s=self.keepalive_s,
            reconnect_delay_max_s=self.reconnect_delay_s_max,
            presence_interval_s=self.presence_interval_s,
            software=software,
        )

    @field_validator("id")
    @classmethod
    def _id(cls, text: str) -> str:
        if not is_edge_id(text):
            raise ValueError(f"{text!r} is not an edge id: a letter or digit, then letters, digits, `.`, `_`, `-`")
        return text

    @field_validator("uplink")
    @classmethod
    def _uplink(cls, text: str) -> str:
        return MqttUrl.parse(text).secret_text

    @model_validator(mode="wrap")
    @classmethod
    def _metered(cls, given: Any, validate: ModelWrapValidatorHandler[Self]) -> Self:
        settings = validate(given)
        if settings.metered and isinstance(given, dict):
            implied = {name: value for name, value in METERED.items() if name not in settings.model_fields_set}
            settings = validate(implied | given)
            settings.model_fields_set.difference_update(implied)  # so they go when wanted settings end `metered`
        return settings

    @model_validator(mode="after")
    def _uplink_says_who_it_is(self) -> Self:
        if (self.tls_certificate is None) != (self.tls_key is None):
            raise ValueError("tls_certificate and tls_key go together: set both or none")
        if isinstance(self.uplink_tls, TlsTrust) and MqttUrl.parse(self.uplink).username is None:
            raise ValueError(
                "uplink is mqtts://: set tls_certificate, tls_key and tls_authorities, or a login (USER:PASSWORD@)"
            )
        return self

"""The settings of an edge that are about its uplink."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Self

from pydantic import BaseModel, Field, field_validator, model_validator

from tidegate_edge.uplink.uplink import UplinkOptions
from tidegate_wire.address import MqttUrl
from tidegate_wire.tls import TlsIdentity
from tidegate_wire.uplink.topics import is_edge_id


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
        default=None, description="The authorities (PEM) whose certificates this edge believes"
    )
    linger_ms: int = Field(
        default=50, ge=0, le=60_000, description="How long events wait for a full batch while another is on its way"
    )
    keepalive_s: int = Field(
        default=15, ge=1, le=240, description="MQTT keep-alive of the uplink; a silent cut is noticed in twice of it"
    )
    reconnect_delay_max_s: float = Field(
        default=30.0, gt=0, le=3600, description="The longest pause between two attempts to connect the uplink"
    )
    presence_interval_s: float = Field(
        default=5.0, gt=0, le=3600, description="How often the edge says how it does, for monitors: some 1 to 20 kB"
    )

    @property
    def tls_identity(self) -> TlsIdentity | None:
        """Who this edge is in TLS; None: it speaks plain text."""
        return TlsIdentity.of(self.tls_certificate, self.tls_key, self.tls_authorities)

    def uplink_options(self, by_device: Mapping[str, bool], software: str) -> UplinkOptions:
        """What the uplink runs with."""
        uplink = MqttUrl.parse(self.uplink)
        return UplinkOptions(
            edge=self.id,
            address=uplink.address,
            username=uplink.username,
            password=uplink.password,
            tls=self.tls_identity if uplink.is_tls else None,
            by_device=by_device,
            linger_ms=self.linger_ms,
            keepalive_s=self.keepalive_s,
            reconnect_delay_max_s=self.reconnect_delay_max_s,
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

    @model_validator(mode="after")
    def _uplink_has_an_identity(self) -> Self:
        if self.tls_identity is None and MqttUrl.parse(self.uplink).is_tls:
            raise ValueError("uplink is mqtts://: set tls_certificate, tls_key and tls_authorities")
        return self

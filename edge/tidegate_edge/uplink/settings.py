"""Defines the edge's settings for its uplink."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final, Self

from pydantic import BaseModel, Field, ModelWrapValidatorHandler, field_validator, model_validator

from tidegate_edge.stream_policy import StreamPolicy
from tidegate_edge.uplink.connector import UplinkOptions
from tidegate_runtime.address import MqttUrl
from tidegate_runtime.proxy import ProxyUrl
from tidegate_runtime.tls.identity import ClientTls, TlsIdentity, TlsTrust, client_tls
from tidegate_wire.uplink.topics import is_edge_id

METERED: Final = {
    "uplink_linger_ms": 300_000,
    "keepalive_s": 240,
    "reconnect_delay_s_max": 300.0,
    "resend_bytes_max": 20_000_000,
}
"""The defaults that `metered` implies. Carriers' NATs drop an idle connection after five minutes or more."""


class UplinkSettings(BaseModel):
    """Who the edge is, where its uplink goes, and how it is used."""

    id: str = Field(description="The edge's name: a letter or digit, then letters, digits, `.`, `_` and `-`")
    uplink: str = Field(
        description="mqtt://HOST:PORT of the bridge, or of a broker between edge and bridge. Use mqtts:// for TLS, and "
        "USER:PASSWORD@HOST:PORT to log in"
    )
    proxy: str | None = Field(
        default=None,
        examples=["http://proxy.example:3128"],
        repr=False,
        description="http://HOST:PORT of an HTTP proxy for the uplink and for certificate renewal. Use "
        "USER:PASSWORD@HOST:PORT to log in. The variables https_proxy and no_proxy are ignored",
    )
    tls_certificate: Path | None = Field(
        default=None,
        description="This edge's certificate (PEM), issued to its id. It is used for a TLS uplink and for tls_listen",
    )
    tls_key: Path | None = Field(default=None, description="The private key of tls_certificate (PEM, no passphrase)")
    tls_authorities: Path | None = Field(
        default=None,
        description="The certificate authorities (CAs) that this edge trusts (PEM). The default is the system's",
    )
    linger_ms: int = Field(
        default=50,
        ge=0,
        le=60_000,
        description="How long events wait for a batch to fill while another batch is in flight",
    )
    uplink_linger_ms: int = Field(
        default=0, ge=0, le=86_400_000, description="How long events are delayed for batching, which reduces traffic"
    )
    uplink_bytes_per_s_max: int | None = Field(
        default=None,
        ge=100,
        le=2**40,
        examples=[20_000],
        description="The average rate at which the uplink may send, after compression. No limit if unset",
    )
    metered: bool = Field(
        default=False,
        description="For links that are billed by the byte. The edge sends fewer status reports, and the defaults "
        "become " + ", ".join(f"{name} = {value:.0f}" for name, value in METERED.items()),
    )
    resend_bytes_max: int | None = Field(
        default=None,
        ge=0,
        description="How many bytes of events, before compression, the edge resends in a day by itself after the core "
        "has lost them. A larger resend waits for `tidegate site resend`. By default there is no limit",
    )
    clock_repair: bool = Field(
        default=True, description="Whether the times of unsent events are corrected when the edge learns the true time"
    )
    keepalive_s: int = Field(
        default=45,
        ge=1,
        le=240,
        description="The uplink's MQTT keep-alive, which determines how soon an idle uplink detects a link failure",
    )
    reconnect_delay_s_max: float = Field(
        default=30.0,
        gt=0,
        le=3600,
        description="The longest pause between two attempts to connect the uplink",
    )
    presence_interval_s: float | None = Field(
        default=None,
        examples=[5.0],
        gt=0,
        le=3600,
        description="The interval between status reports (1 to 20 kB each). If unset, the edge reports on changes and "
        "while a monitor is open",
    )

    @property
    def tls_identity(self) -> TlsIdentity | None:
        """The edge's certificate, key and CAs, or None unless all three are set."""
        files = (self.tls_certificate, self.tls_key, self.tls_authorities)
        return TlsIdentity.of(*files) if all(files) else None

    @property
    def proxy_url(self) -> ProxyUrl | None:
        """The proxy for all connections to the gateway, or None."""
        return ProxyUrl.parse(self.proxy) if self.proxy else None

    @property
    def uplink_tls(self) -> ClientTls | None:
        """The uplink's TLS configuration, or None for plain text."""
        if not MqttUrl.parse(self.uplink).is_tls:
            return None
        return client_tls(self.tls_certificate, self.tls_key, self.tls_authorities)

    def uplink_options(
        self, by_device: Mapping[str, bool], policies: Mapping[str, StreamPolicy], software: str
    ) -> UplinkOptions:
        """The options with which the uplink runs."""
        uplink = MqttUrl.parse(self.uplink)
        return UplinkOptions(
            edge=self.id,
            address=uplink.address,
            username=uplink.username,
            password=uplink.password,
            tls=self.uplink_tls,
            proxy=self.proxy_url,
            gather_ms=self.uplink_linger_ms,
            policies=policies,
            bytes_per_s_max=self.uplink_bytes_per_s_max,
            metered=self.metered,
            resend_bytes_max=self.resend_bytes_max,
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

    @field_validator("proxy")
    @classmethod
    def _proxy(cls, text: str | None) -> str | None:
        return ProxyUrl.parse(text).secret_text if text else None

    @model_validator(mode="wrap")
    @classmethod
    def _metered(cls, given: Any, validate: ModelWrapValidatorHandler[Self]) -> Self:
        settings = validate(given)
        if settings.metered and isinstance(given, dict):
            implied = {name: value for name, value in METERED.items() if name not in settings.model_fields_set}
            settings = validate(implied | given)
            settings.model_fields_set.difference_update(implied)  # so they revert when `metered` is turned off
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

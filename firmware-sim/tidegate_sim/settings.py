"""Defines the settings of `tidegate sim`."""

import math
from pathlib import Path
from typing import Annotated, Final, Literal, Self

from pydantic import AfterValidator, BaseModel, ConfigDict, Field, model_validator

from tidegate_runtime.address import MqttUrl
from tidegate_runtime.tls.identity import TlsIdentity
from tidegate_sim.device import FLASH_EVENTS_LIMIT
from tidegate_sim.signals import SignalKind

DEVICES_MAX: Final = 20_000
"""Each device has a socket of its own, and one address has some 28,000 outgoing ports."""

RATE_HZ_MAX: Final = 10_000.0
"""The highest rate, which is already more than one Python process can sample and send."""


def _mqtt_url(text: str) -> str:
    return MqttUrl.parse(text).secret_text


Target = Annotated[str, AfterValidator(_mqtt_url)]


class SimSettings(BaseModel):
    """Describes the devices to simulate, and where they connect."""

    model_config = ConfigDict(extra="forbid", frozen=True)

    target: tuple[Target, ...] = Field(
        min_length=1,
        description="Where the devices connect: mqtt://HOST:PORT, mqtts:// with TLS, USER:PASSWORD@HOST:PORT to log in;"
        " with several targets, the devices are spread over them in turn.",
    )
    tls_certificate: Path | None = Field(
        default=None, description="The certificate (PEM) that the devices share, for targets with TLS."
    )
    tls_key: Path | None = Field(default=None, description="The key of tls_certificate (PEM, no passphrase).")
    tls_authorities: Path | None = Field(
        default=None, description="The certificate authorities (CA, PEM) that the devices trust."
    )
    devices: int = Field(10, ge=1, le=DEVICES_MAX, description="How many devices there are.")
    rate: float = Field(1.0, gt=0, le=RATE_HZ_MAX, description="Samples per second from each device.")
    seconds: float = Field(10.0, ge=0, description="For how many seconds the devices sample; 0 means until stopped.")
    drain_s: float = Field(
        30.0,
        ge=0,
        description="How long to wait afterwards for outstanding acknowledgements, reconnecting if needed.",
    )
    ledger: Path | None = Field(
        None, description="A file that records each published and acknowledged event, for `tidegate verify`."
    )
    flash_dir: Path | None = Field(
        None,
        description="Where the devices' flash is kept, so that they resume after a restart; by default"
        " beside the ledger, as LEDGER.flash, and in memory only where there is no ledger.",
    )
    trace: Path | None = Field(
        None,
        description="Replay this CSV file (rows of timestamp,value), one row a sample; `bundled` replays the recorded"
        " temperatures that come with Tidegate, in turn. Synthetic signals by default.",
    )
    signal: SignalKind | Literal["mixed"] = Field(
        "mixed", description="The synthetic signal; mixed gives the devices all of them in turn."
    )
    plant: bool = Field(
        False,
        description="Simulate the equipment of a plant at each target: boiler-1, pump-1, freezer-1 and so on, with"
        " typical values and units. The names repeat at every target, as they do at real sites.",
    )
    topic: str = Field(
        "sensors/{device}/{quantity}",
        min_length=1,
        max_length=1024,
        pattern=r"^[^+#\x00]+$",
        description="The topic of each event; {device} and {quantity} are filled in.",
    )
    name: str = Field(
        "d",
        pattern=r"^[A-Za-z0-9][A-Za-z0-9._-]{0,63}$",
        description="The prefix of the device names: d gives d-0001, d-0002, ... Give each fleet its own.",
    )
    sparkplug_group: str | None = Field(
        None,
        pattern=r"^[^/+#\x00]{1,256}$",
        description="Make each device a Sparkplug B edge node in this group. Sparkplug has its own topics and uses"
        " QoS 0, so `topic` is ignored and there is no ledger.",
    )
    qos: int = Field(1, ge=1, le=2, description="The QoS of each PUBLISH.")
    mqtt_version: Literal["3.1.1", "5"] = Field("3.1.1", description="The version of MQTT to speak.")
    window: int = Field(100, ge=1, le=FLASH_EVENTS_LIMIT, description="The most events that each device has in flight.")
    flash_events_max: int = Field(
        16_384,
        ge=1,
        le=FLASH_EVENTS_LIMIT,
        description="The most unacknowledged events that a device stores. A full device skips samples.",
    )
    keepalive_s: int = Field(
        30,
        ge=1,
        le=65_535,
        description="The MQTT keep-alive.",
    )
    reconnect_delay_s_max: float = Field(
        5.0,
        gt=0,
        description="The longest pause before a new attempt to connect; the pause is random (full jitter).",
    )
    power_loss_interval_s: float | None = Field(
        None,
        gt=0,
        description="Let each device lose power at random, once in so many seconds on average.",
    )
    power_off_s: float = Field(
        0.5,
        ge=0,
        description="How long a device without power stays off.",
    )
    disconnect_interval_s: float | None = Field(
        None,
        gt=0,
        description="Let each device's radio drop its connection, once in so many seconds on average.",
    )
    seed: int = Field(0, description="The random seed for signals, clocks, power losses and disconnects.")
    status_file: Path | None = Field(None, description="Where to write the counts, twice a second, as a JSON object.")
    as_json: bool = Field(False, description="Print the counts at the end as one JSON object on stdout.")
    ready_file: Path | None = Field(None, description="A file that is written once the devices are running.")

    @property
    def tls_identity(self) -> TlsIdentity | None:
        """The fleet's TLS identity, or None for plain text."""
        return TlsIdentity.of(self.tls_certificate, self.tls_key, self.tls_authorities)

    @model_validator(mode="after")
    def _tls_has_an_identity(self) -> Self:
        if self.tls_identity is None and any(MqttUrl.parse(target).is_tls for target in self.target):
            raise ValueError("a target is mqtts://: set tls_certificate, tls_key and tls_authorities")
        return self

    @model_validator(mode="after")
    def _sparkplug_has_no_acknowledgements(self) -> Self:
        if self.sparkplug_group is not None and (self.ledger is not None or self.qos != 1):
            raise ValueError("Sparkplug nodes publish with QoS 0, which has no acknowledgements: remove ledger and qos")
        return self

    @model_validator(mode="after")
    def _plant_fits_the_other_settings(self) -> Self:
        if self.plant and (self.trace is not None or self.signal != "mixed"):
            raise ValueError("plant has signals of its own: leave out trace and signal")
        if self.plant and self.ledger is not None and len(self.target) > 1:
            raise ValueError(
                "a ledger needs distinct device names, and plant repeats them: use one target, or no ledger"
            )
        if self.plant and len(set(self.target)) < len(self.target):
            raise ValueError("plant would connect two devices of the same name to one target: name each target once")
        return self

    @property
    def sampling_s(self) -> float:
        """How long the devices sample. It is infinite if they run until stopped."""
        return self.seconds or math.inf

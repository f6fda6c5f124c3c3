"""Defines and validates the settings of one listener, which is a `[[listeners]]` table in an edge's configuration."""

from pathlib import Path
from typing import Literal, Self

from pydantic import BaseModel, ConfigDict, Field, field_validator, model_validator

from tidegate_runtime.address import Address


class ListenerSettings(BaseModel):
    """An additional address at which devices connect."""

    model_config = ConfigDict(extra="forbid", frozen=True, defer_build=True)

    listen: str = Field(description="HOST:PORT")
    protocol: Literal["mqtt", "websocket"] = Field(
        default="mqtt", description="The protocol that clients use on this listener"
    )
    tls: bool = Field(default=False, description="Whether this listener uses TLS")
    require_certificate: bool = Field(default=False, description="With tls: whether clients must present a certificate")
    tls_certificate: Path | None = Field(
        default=None, description="This listener's certificate. The default is the edge's"
    )
    tls_key: Path | None = Field(default=None, description="The private key of this listener's tls_certificate")
    tls_authorities: Path | None = Field(
        default=None, description="The CAs that sign client certificates. The default is the edge's"
    )
    own_rules: bool = Field(
        default=False, description="Whether the five settings below replace the edge's on this listener"
    )
    password_file: Path | None = Field(
        default=None, description="With own_rules: the accounts. If unset, no client can log in with a password"
    )
    acl_file: Path | None = Field(
        default=None, description="With own_rules: the topic ACLs. If unset, every topic is allowed"
    )
    allow_anonymous: bool = Field(
        default=False, description="With own_rules: whether clients may connect without a login"
    )
    use_username_as_clientid: bool = Field(
        default=False, description="With own_rules: whether the user name replaces the client id"
    )
    use_identity_as_username: bool = Field(
        default=True, description="With own_rules: if false, a client with a certificate must also log in"
    )

    @property
    def rules_name(self) -> str:
        """The name under which a session stores its access rules. Listeners with the same rules share sessions."""
        rules = (self.password_file, self.acl_file, self.allow_anonymous, self.use_username_as_clientid)
        suffix = "" if self.use_identity_as_username else " login"
        return " ".join(map(str, rules)) + suffix if self.own_rules else ""

    @field_validator("listen")
    @classmethod
    def _listen(cls, text: str) -> str:
        return str(Address.parse(text))

    @model_validator(mode="after")
    def _nothing_is_ignored(self) -> Self:
        for switch, names in (
            ("tls", ("require_certificate", "tls_certificate", "tls_key")),
            ("require_certificate", ("tls_authorities",)),
            ("tls_certificate", ("tls_key",)),
            ("tls_key", ("tls_certificate",)),
            ("own_rules", ("password_file", "acl_file", "allow_anonymous", "use_username_as_clientid")),
        ):
            for name in names:
                if getattr(self, name) and not getattr(self, switch):
                    raise ValueError(f"the listener {self.listen} has {name}: set {switch} too")
        if not self.use_identity_as_username and not self.own_rules:
            raise ValueError(f"the listener {self.listen} has use_identity_as_username: set own_rules too")
        return self

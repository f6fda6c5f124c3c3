"""The settings of the Parquet sink."""

import re
from pathlib import Path
from typing import Final, Self

from pydantic import Field, field_validator, model_validator

from tidegate_sinks.settings import MIB, StoringSinkSettings

S3_SCHEME: Final = "s3://"


class ParquetSettings(StoringSinkSettings):
    """Where the files go, and when they are closed. A batch becomes one file for each partition."""

    to: str = Field(
        min_length=1,
        examples=["/var/lib/tidegate/sink-parquet/archive"],
        description="A folder, or s3://BUCKET/PREFIX. The sink creates a folder, but not a bucket.",
    )
    batch_events_max: int = Field(
        default=200_000, ge=1, le=5_000_000, description="Files are written when this many events have been read."
    )
    batch_bytes_max: int = Field(
        default=64 * MIB, ge=1_024, le=1024 * MIB, description="Files are written when the payloads reach this size."
    )
    batch_wait_s: float = Field(
        default=300, ge=0.001, le=86_400, description="Files are written this long after their first event was read."
    )
    values: bool = Field(
        default=False,
        description="Add the column values to new files: each event's numbers, read with the gateway's mappings.",
    )
    s3_endpoint: str | None = Field(
        default=None,
        examples=["https://s3.example:9000"],
        description="The URL of an S3-compatible server. Unset: Amazon S3, or the variable AWS_ENDPOINT_URL.",
    )
    s3_region: str | None = Field(
        default=None, examples=["eu-central-1"], description="The bucket's region. Unset: AWS_REGION or ~/.aws/config."
    )
    s3_access_key: str | None = Field(
        default=None,
        examples=["tidegate"],
        description="The access key id. Unset: AWS_ACCESS_KEY_ID, ~/.aws/credentials or the machine's role.",
    )
    s3_secret_key_file: Path | None = Field(
        default=None, examples=["/etc/tidegate/s3.secret"], description="A file with the secret key of s3_access_key."
    )

    @field_validator("to")
    @classmethod
    def _check_to(cls, to: str) -> str:
        is_folder = "://" not in to and "\0" not in to
        if not is_folder and not re.fullmatch(r"s3://[A-Za-z0-9._-]+(/[^/?\0]+)*/?", to):
            raise ValueError("give a folder or s3://BUCKET/PREFIX; the server and the keys have settings of their own")
        return to

    @field_validator("s3_endpoint")
    @classmethod
    def _check_endpoint(cls, url: str | None) -> str | None:
        if url is not None and not re.fullmatch(r"https?://[^/@\s]+/?", url):
            raise ValueError("give https://HOST:PORT or http://HOST:PORT")
        return url and url.rstrip("/")

    @model_validator(mode="after")
    def _check_keys(self) -> Self:
        if (self.s3_access_key is None) != (self.s3_secret_key_file is None):
            raise ValueError("give both s3_access_key and s3_secret_key_file, or neither")
        return self

"""The settings of the PostgreSQL sink."""

from pathlib import Path
from typing import Final

import psycopg
from psycopg.conninfo import conninfo_to_dict
from pydantic import Field, field_validator

from tidegate_sinks.settings import StoringSinkSettings

TABLE_NAME_BYTES_MAX: Final = 63 - len("_rejected")
"""PostgreSQL truncates names after 63 bytes, and the names of the other tables add a suffix."""

RETENTION_DAYS_MAX: Final = 100_000


class PostgresSettings(StoringSinkSettings):
    """The database and the table."""

    dsn: str = Field(
        repr=False,
        examples=["postgresql://tidegate@127.0.0.1:5432/sensors"],
        description="The database, as postgresql://USER@HOST:PORT/NAME or any other libpq connection string.",
    )
    dsn_password_file: Path | None = Field(
        default=None,
        examples=["/etc/tidegate/postgres.password"],
        description="A file with the database password. Unset: dsn, PGPASSWORD or ~/.pgpass has it.",
    )
    table: str = Field(
        default="readings",
        description="TABLE or SCHEMA.TABLE, case-sensitive. The sink creates it, and other tables named after it.",
    )
    events_retention_days: float | None = Field(
        default=None,
        gt=0,
        le=RETENTION_DAYS_MAX,
        examples=[30],
        description="Delete raw events after this time. Their values and hourly summaries stay. Unset: keep them.",
    )
    values_retention_days: float | None = Field(
        default=None,
        gt=0,
        le=RETENTION_DAYS_MAX,
        examples=[365],
        description="Delete values after this time. Their hourly summaries stay. Unset: keep them.",
    )
    hourly_retention_days: float | None = Field(
        default=None,
        gt=0,
        le=RETENTION_DAYS_MAX,
        examples=[3650],
        description="Delete hourly summaries after this time. Unset: keep them.",
    )
    partition_tables: bool | None = Field(
        default=None,
        examples=[True],
        description="Partition the tables of events and values by time, also existing ones. Unset: tables are plain. "
        "A table that is partitioned stays so.",
    )
    compact_history: bool | None = Field(
        default=None,
        examples=[True],
        description="Pack the values of each past hour into one row for each series, also in an existing database. "
        "false unpacks them again. Unset: the tables keep their layout.",
    )
    database_dir: Path | None = Field(
        default=None,
        examples=["/var/lib/postgresql"],
        description="Any folder on the database's disk, for the disk forecast and disk_free_bytes_min. "
        "Unset: the sink finds the folder of a local server, if it can.",
    )
    backed_up_elsewhere: bool = Field(
        default=False,
        description="The database has a backup of its own, so `tidegate server backup` neither dumps it nor warns.",
    )
    device_series_max: int = Field(
        default=20_000,
        ge=0,
        description="The most series (topic, field and unit) of one device. Further fields are only in raw events.",
    )
    edge_series_max: int = Field(
        default=200_000,
        ge=0,
        description="The most series of all devices of one edge. The last tenth is kept for topics with few series.",
    )

    @field_validator("dsn")
    @classmethod
    def _check_dsn(cls, dsn: str) -> str:
        """Validate the DSN. libpq's message is never repeated, because it quotes the unparsed text, which may be the
        password.
        """
        advice = "In a URL, write @ / % and spaces in the password as %40 %2F %25 %20, or use dsn_password_file"
        try:
            fields = conninfo_to_dict(dsn)
        except psycopg.ProgrammingError, UnicodeError:
            raise ValueError(
                f"this is not postgresql://USER@HOST:PORT/NAME or 'host=HOST dbname=NAME'. {advice}"
            ) from None
        has_stray_at = "://" in dsn and any("@" in str(fields.get(name, "")) for name in ("host", "dbname"))
        if has_stray_at or str(fields.get("port", "")).strip("0123456789,"):
            raise ValueError(f"the host, port or database name is not valid. {advice}")
        return dsn

    @field_validator("table")
    @classmethod
    def _check_table(cls, table: str) -> str:
        return checked_table(table)


def checked_table(table: str) -> str:
    """Return the name of a table, or raise `ValueError`."""
    names = table.split(".")
    if len(names) > 2 or not all(names) or not table.isprintable():
        raise ValueError(f"{table!r} is not TABLE or SCHEMA.TABLE")
    if len(names[-1].encode()) > TABLE_NAME_BYTES_MAX:
        raise ValueError(f"a table name has at most {TABLE_NAME_BYTES_MAX} bytes")
    return table

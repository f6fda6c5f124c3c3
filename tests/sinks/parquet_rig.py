"""Reads the Parquet sink's files with DuckDB."""

import duckdb


def select(folder, columns="sequence"):
    if not list(folder.rglob("*.parquet")):
        return []
    with duckdb.connect() as database:
        return database.execute(
            f"SELECT {columns} FROM read_parquet(?) ORDER BY 1", [f"{folder}/**/*.parquet"]
        ).fetchall()


def numbered(count):
    return [(number,) for number in range(1, count + 1)]

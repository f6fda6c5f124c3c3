"""Pieces of SQL that several statements share. Each is a template for `Schema.statement`."""

from typing import Final

FIX_SEARCH_PATH: Final = "\nSELECT set_config('search_path', current_setting('search_path') || ', pg_temp', true)"
"""It comes before a function that runs with its owner's rights, so that no temporary table hides one of the sink's."""
AS_OWNER: Final = "SECURITY DEFINER SET search_path FROM CURRENT"


def columns_of(row: str, columns: str) -> str:
    """A list of columns, each with the name of a row before it."""
    return ", ".join(f"{row}.{name}" for name in columns.split(", "))


def replace_function(name: str, signature: str = f"() RETURNS trigger {AS_OWNER}") -> str:
    """A statement that creates a function. Its body is the literal `NAME_body`."""
    return f"\nCREATE OR REPLACE FUNCTION {{{name}}}{signature}\nLANGUAGE plpgsql AS {{{name}_body}}"


def replace_trigger(name: str, events: str, relation: str, options: str, function: str) -> str:
    """Statements that create a trigger. `events` is what comes before ON, and `options` what comes after the table."""
    return f"""
DROP TRIGGER IF EXISTS {name} ON {{{relation}}};
CREATE TRIGGER {name} {events} ON {{{relation}}}
{options} EXECUTE FUNCTION {{{function}}}()"""

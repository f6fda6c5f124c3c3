"""Implements `tidegate passwd`, which sets device passwords without needing mosquitto's tools."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Annotated

import typer

from tidegate_cli.commands.failures import failures_reported, say
from tidegate_runtime.files import read_text, replace_file
from tidegate_wire.errors import ConfigError

HELP = """\b
Examples:
  tidegate passwd ./passwords boiler
  tidegate passwd /etc/tidegate/passwords boiler --password-stdin

Add a device account, or change its password, in the file that an edge uses as its password_file. The edge reloads the
file within seconds. The file has mosquitto's format, so mosquitto_passwd works too. To delete an account, delete its
line.
"""


def passwd(
    file: Annotated[
        Path, typer.Argument(metavar="FILE", help="The password file; created if it is missing.", show_default=False)
    ],
    username: Annotated[str, typer.Argument(metavar="USER", help="The device's user name.", show_default=False)],
    *,
    password_stdin: Annotated[
        bool, typer.Option("--password-stdin", help="Read the password from stdin instead of prompting.")
    ] = False,
    debug: Annotated[bool, typer.Option("--debug", help="Show the traceback of an error.")] = False,
) -> None:
    """Set the password of a device's account."""
    with failures_reported(debug=debug):
        from tidegate_broker import password_file  # noqa: PLC0415 # `--help` needs no MQTT

        password_file.check_username(username, "USER")
        if password_stdin:
            password = sys.stdin.readline().rstrip("\r\n")
        else:
            password = typer.prompt("Password", hide_input=True, confirmation_prompt=True, err=True)
        if not password:
            raise ConfigError(
                "an empty password lets everybody in", hint="the password is empty, which would let anyone in"
            )
        text = read_text(file) if file.exists() else ""
        kept = password_file.PasswordHash.of(password.encode(), os.urandom(password_file.SALT_BYTES))
        changed = password_file.with_password(text, username, kept)
        replace_file(file, changed.encode(), mode=0o600)
        say(f"{username} has a new password in {file}")

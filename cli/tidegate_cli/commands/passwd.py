"""Implements `tidegate device password-file`, which sets device passwords without needing mosquitto's tools."""

import sys
from pathlib import Path
from typing import Annotated

import typer

from tidegate_cli.commands.failures import say
lazy from tidegate_admin.fleet.accounts.password_file import set_password
lazy from tidegate_broker.password_file import check_username

HELP = """\b
Examples:
  # Needs a terminal, on which it asks for the password:
  tidegate device password-file ./passwords boiler
  # Needs the file pump.password:
  tidegate device password-file ./passwords pump --password-stdin < pump.password

Add a device account, or change its password, in the file that an edge uses as its password_file. The edge reloads the
file within seconds. The file has mosquitto's format, so mosquitto_passwd works too. To delete an account, delete its
line.

Use this on an edge that keeps its own password file. If the site's accounts come from `tidegate device add`, use
`tidegate device passwd` on the server instead, because a line in this file overrides the central account.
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
) -> None:
    """Set the password of a device's account."""
    check_username(username, "USER")
    if password_stdin:
        password = sys.stdin.readline().rstrip("\r\n")
    else:
        password = typer.prompt("Password", hide_input=True, confirmation_prompt=True, err=True)
    set_password(file, username, password)
    say(f"{username} has a new password in {file}")

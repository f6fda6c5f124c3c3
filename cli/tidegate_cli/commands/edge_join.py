"""Implements `tidegate edge join`."""

import sys
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Final

import typer

from tidegate_admin.components import ComponentName
from tidegate_cli.commands.failures import USAGE_ERROR, say
from tidegate_cli.commands.machine import SYSTEM, Root, Values, installation_of, parse_settings, start_service
from tidegate_cli.commands.notices import show_notices
from tidegate_runtime.address import AddressError
from tidegate_runtime.container_volume import volume
from tidegate_runtime.files import decode_text, read_text
from tidegate_wire.errors import ConfigError
lazy from tidegate_admin.install.device_addresses import where_devices_connect
lazy from tidegate_admin.install.edge import join_site
lazy from tidegate_admin.install.first_boot import is_reusable, join_at_boot, prepare_image
lazy from tidegate_admin.install.first_event import store_first_event
lazy from tidegate_admin.install.installation import Installation
lazy from tidegate_admin.install.renaming import rename_site
lazy from tidegate_admin.install.token_file import parse_token_file
lazy from tidegate_admin.notices import Notice
lazy from tidegate_admin.observe.doctor.running import send_first_event
lazy from tidegate_cli.commands.doctor import examine
lazy from tidegate_runtime.observability.logs import LogSettings, configure_logs
lazy from tidegate_runtime.proxy import ProxyUrl

JOIN_HELP = """\b
Examples:
  # Needs a TOKEN from `tidegate site add`:
  {sudo}tidegate edge join TOKEN
  {sudo}tidegate edge join TOKEN --set listen=0.0.0.0:1883
  # Needs a token in plant-1.token, and a proxy at that address:
  {sudo}tidegate edge join --token-file plant-1.token --proxy http://plant-1@proxy.example:3128
  # Needs a token in tidegate-token, and an SD card at /mnt/card:
  {sudo}tidegate edge join --token-file tidegate-token --root /mnt/card

Enrol this machine as a site, with a token from `tidegate site add` or `tidegate site token`. The command generates a
key, has a bridge sign its certificate, writes the settings, runs `doctor`, installs and starts the service, and sends a
first event. If it fails, you can run it again with the same token.

With --root, prepare a mounted SD card or image instead. There, and in a chroot, a reusable token is only stored, and
each copy of the image joins at its first boot. A one-time token is used at once, so a copy needs a token of its own.

A container needs no such command: it joins at its first start with TIDEGATE_TOKEN (`tidegate manual sites/containers`).
"""

TokenFile = Annotated[
    Path | None, typer.Option(metavar="FILE", help="Read the token from a file, where other users can't see it.")
]
_TOKEN_BYTES_MAX: Final = 64 * 1024


def join(
    context: typer.Context,
    token: Annotated[str | None, typer.Argument(help="The token, or - for stdin.", show_default=False)] = None,
    *,
    token_file: TokenFile = None,
    proxy: Annotated[
        str | None,
        typer.Option(metavar="URL", help="An HTTP proxy, as http://[USER@]HOST:PORT. The password is asked for."),
    ] = None,
    proxy_file: Annotated[
        Path | None, typer.Option(metavar="FILE", help="A file with the proxy as http://USER:PASSWORD@HOST:PORT.")
    ] = None,
    values: Values = None,
    rename_from: Annotated[
        str | None, typer.Option(metavar="SITE", help="Send this site's backlog, and then take the token's name.")
    ] = None,
    first_boot: Annotated[
        bool,
        typer.Option(
            "--first-boot", help="Use the file tidegate-token in /boot/firmware, /boot or /etc/tidegate; keep trying."
        ),
    ] = False,
    root: Root = SYSTEM,
) -> None:
    """Enrol this machine as a site."""
    installation = installation_of(context, root)
    if first_boot:
        if installation.root == volume():
            raise USAGE_ERROR("a container joins at its first start if you set TIDEGATE_TOKEN or TIDEGATE_TOKEN_FILE")
        if token or token_file or values or proxy or proxy_file or rename_from:
            raise USAGE_ERROR("--first-boot takes the token and the settings from the file tidegate-token")
        _join_at_boot(replace(installation, is_image=False))
        return
    token, given = _token_and_settings(token, token_file)
    given |= parse_settings(values) | _proxy_setting(proxy, proxy_file)
    if rename_from:
        configure_logs(LogSettings(log_level="warning", log_format="console"))
        site = rename_site(installation, rename_from, token, given, _show)
    elif installation.root != volume() and not installation.has_systemd and _prepare_image(installation, token, given):
        return
    else:
        site = join_site(installation, token, given, notify=_show)
    say(f"{site} has joined; its settings are in {installation.config}")
    _start_site(installation, token)


def _start_site(installation: Installation, token: str) -> None:
    if exit_code := examine(ComponentName.EDGE, installation.config, {}, asks_running=False):
        say("hint: fix what failed, then run the same command again")
        raise typer.Exit(exit_code)
    is_stored = installation.has_systemd and store_first_event(installation, token)
    is_running = start_service(installation)
    say("\n".join(where_devices_connect(installation)))
    if is_running:
        say(send_first_event(dict(installation.settings()), is_stored=is_stored))


def _show(notice: Notice) -> None:
    show_notices([notice])


def _join_at_boot(installation: Installation) -> None:
    site = join_at_boot(installation, _show)
    say(f"{site} has joined; its settings are in {installation.config}" if site else "there is no token file")
    if site:
        say("\n".join(where_devices_connect(installation)))


def _prepare_image(installation: Installation, token: str, given: dict[str, str]) -> bool:
    """Prepare the disk of another machine. Return False if the root is only a prefix for this machine's files."""
    image = replace(installation, is_image=True)
    if is_reusable(token):
        say(f"each copy of this image joins at its first boot, with the token in {prepare_image(image, token, given)}")
        if image.root == SYSTEM:
            say("if this machine never runs systemd, join now with: tidegate edge join --first-boot")
    elif installation.is_image:
        say(f"{join_site(image, token, given, notify=_show)} has joined; its edge starts when {image.root} boots")
    else:
        return False
    if not image.from_here(image.program).exists():
        say(f"warning: {image.root} has no Tidegate yet; install the package tidegate-edge into it")
    return True


def read_token(argument: str | None, file: Path | None) -> str:
    """Return the token from the argument, a file or stdin. The last two may hold the whole command that was printed.

    Raises:
        ConfigError: there is not exactly one token.
    """
    text, source = _token_text(argument, file)
    if not source:
        return text
    lines = [words for line in text.splitlines() if (words := line.split())]
    if len(lines) != 1:
        raise ConfigError(f"{source} has {len(lines)} lines", hint="it needs one line, which ends with the token")
    return lines[0][-1]


def _token_and_settings(argument: str | None, file: Path | None) -> tuple[str, dict[str, str]]:
    """A site's token file is read as at the first boot, so it may have settings too."""
    text, source = _token_text(argument, file)
    return parse_token_file(text, source) if source else (text, {})


def _token_text(argument: str | None, file: Path | None) -> tuple[str, str]:
    """Return the text and the name of its source, which is empty for the argument."""
    if (argument is None) == (file is None):
        raise USAGE_ERROR("give either the token, or --token-file FILE")
    if argument not in (None, "-"):
        return str(argument), ""
    if file is None or str(file) == "-":
        return decode_text(sys.stdin.buffer.read(_TOKEN_BYTES_MAX), source="stdin"), "stdin"
    return read_text(file, bytes_max=_TOKEN_BYTES_MAX), str(file)


def _proxy_setting(url: str | None, file: Path | None) -> dict[str, str]:
    """Return the setting for --proxy or --proxy-file. Neither needs the password on the command line."""
    if url is None and file is None:
        return {}
    if url is not None and file is not None:
        raise USAGE_ERROR("give either --proxy or --proxy-file")
    try:
        proxy = ProxyUrl.parse(str(url) if file is None else read_text(file, bytes_max=_TOKEN_BYTES_MAX))
    except AddressError as error:
        raise ConfigError(f"{file or '--proxy'}: {error}") from error
    if proxy.username is not None and proxy.password is None:
        if not sys.stdin.isatty():
            raise ConfigError("the proxy's password is missing", hint="put the whole URL into a file for --proxy-file")
        proxy = replace(proxy, password=typer.prompt(f"Password at {proxy}", hide_input=True, err=True))
    elif proxy.password and file is None:
        say("warning: other users can see a password on the command line; leave it out, or use --proxy-file")
    return {"proxy": proxy.secret_text}

"""Defines `tidegate tui`, which runs the monitor in a terminal or a browser, or writes a screenshot."""

import asyncio
import os
import shlex
import subprocess
import sys
from dataclasses import dataclass
from enum import StrEnum
from importlib import import_module
from pathlib import Path
from typing import Annotated, Final

import typer
lazy import structlog

from tidegate_admin.extras import extra_required
from tidegate_admin.trust.contexts.login import LoginOptions
from tidegate_cli.commands.durations import (
    duration_option,
)
from tidegate_cli.commands.failures import say
from tidegate_cli.commands.tls_options import ask_core, with_login
from tidegate_runtime.address import Address, AddressError
from tidegate_runtime.signals import run_until_stopped
from tidegate_wire.errors import ConfigError
lazy from tidegate.kafka_admin.errors import ApiMissing, CoreUnreachable
lazy from tidegate_admin.observe.state.feed import TailFrom
lazy from tidegate_admin.observe.state.kafka_feed import KafkaFeed
lazy from tidegate_cli.commands.tui_operations import CommandOperations
lazy from tidegate_runtime.kafka_client.rights import grant_hint, principal
lazy from tidegate_tui.app import MonitorApp, write_screenshot
lazy from tidegate_tui.navigation import SCREENS
lazy from tidegate_tui.web import WebSettings, serve
lazy from tidegate_wire.kafka.acls import Operation

HELP = """\b
Examples:
  tidegate tui --core 127.0.0.1:9092
  tidegate tui --core 10.0.0.5:9092 --screen sites --theme high-contrast
  tidegate tui --core 127.0.0.1:9092 --screen integrity --audit-from earliest
  tidegate tui --core 127.0.0.1:9092 --screen alarms --write
  tidegate tui --core 127.0.0.1:9092 --web 8000
  tidegate tui --core 127.0.0.1:9092 --screenshot monitor.svg

Open the monitor. It shows sensors and their values, the open alarms, each site's backlog, the cluster's health,
consumer lag, and whether any event was lost. It works with any Kafka cluster. Press ? for help on a screen. The monitor
changes nothing unless you pass --write.
"""
_CHECK_TIMEOUT_S: Final = 3.0
_LOOPBACK: Final = "127.0.0.1"
_SCREENS: Final = "overview, sensors, alarms, sites, streams, groups, tail, trace, integrity, cluster, commands"


class AuditFrom(StrEnum):
    """Names where the integrity check starts to read."""

    EARLIEST = "earliest"
    LATEST = "latest"


@with_login
def tui(
    *,
    core: Annotated[str, typer.Option(help="Addresses of the core, HOST:PORT[,HOST:PORT...].", metavar="HOST:PORT")],
    write: Annotated[
        bool,
        typer.Option(
            "--write",
            help="Allow muting alarms, restarting edges, asking for their logs, sending commands, "
            "resetting offsets and moving leaders.",
        ),
    ] = False,
    ascii_only: Annotated[bool, typer.Option("--ascii", help="Draw with ASCII characters only.")] = False,
    theme: Annotated[
        str, typer.Option(help="tide, ebb (light), colour-blind, high-contrast, or one of Textual's.", metavar="NAME")
    ] = "tide",
    screen: Annotated[str, typer.Option(help=f"The screen to open first: {_SCREENS}.", metavar="NAME")] = "overview",
    audit_from: Annotated[
        AuditFrom,
        typer.Option(help="Whether the Integrity screen checks all stored events, or only recent and new ones."),
    ] = AuditFrom.LATEST,
    web: Annotated[
        str | None,
        typer.Option(help="Serve the monitor at a secret address. HOST defaults to 127.0.0.1.", metavar="[HOST:]PORT"),
    ] = None,
    screenshot: Annotated[
        Path | None, typer.Option(help="Write a screenshot after --seconds, and exit.", metavar="FILE.svg")
    ] = None,
    seconds: Annotated[float, duration_option("How long to run before --screenshot.", s_min=0.5)] = 15.0,
    login: LoginOptions,
) -> None:
    """Open the monitor."""
    _check_core(core)
    if web is not None and screenshot is not None:
        raise ConfigError("--web and --screenshot can't be used together", hint="leave one of them out")
    import_module("tidegate_tui.app")  # a missing extra is reported now, before the terminal changes
    requested = _Options(
        core=core,
        write=write,
        ascii_only=ascii_only or not _knows_unicode(),
        theme=theme,
        screen=screen,
        audit_from=audit_from,
        login=login,
    )
    app = _make_app(requested)  # report wrong options before anything is served
    if web is None and screenshot is None:
        _check_screen()
    _check_access(core, login)
    if web is not None:
        run_until_stopped(_serve(_web_address(web), requested.command()))
        return
    if screenshot is not None:
        _check_picture(screenshot)
        run_until_stopped(_picture(app, screenshot, seconds))
        return
    run_until_stopped(_run(app))


@dataclass(frozen=True, slots=True, kw_only=True)
class _Options:
    """Holds the options that describe the monitor."""

    core: str
    write: bool
    ascii_only: bool
    theme: str
    screen: str
    audit_from: AuditFrom
    login: LoginOptions

    def command(self) -> str:
        """The command that runs it in a terminal."""
        words = [sys.executable, "-m", "tidegate", "tui", "--core", self.core, "--theme", self.theme]
        words += ["--screen", self.screen, "--audit-from", self.audit_from.value]
        words += ["--write"] if self.write else []
        words += ["--ascii"] if self.ascii_only else []
        words += self.login.words()
        return subprocess.list2cmdline(words) if sys.platform == "win32" else shlex.join(words)


def _knows_unicode() -> bool:
    """Whether the locale's encoding supports Unicode."""
    return (sys.stdout.encoding or "utf-8").lower().replace("-", "").startswith("utf")


def _check_core(core: str) -> None:
    try:
        Address.parse_list(core)
    except AddressError as error:
        raise ConfigError(f"--core: {error}") from error


def _make_app(requested: _Options) -> MonitorApp:
    _silence_logs()
    first = next((one.name for one in SCREENS if requested.screen in (one.name, one.title.lower())), None)
    if first is None:
        raise ConfigError(f"--screen: there is no screen {requested.screen!r}", hint=f"the screens are {_SCREENS}")
    feed = KafkaFeed(
        core=requested.core,
        audit_from=TailFrom(requested.audit_from.value),
        login=requested.login.resolve(),
        ca_dir=requested.login.context.ca_dir if requested.login.context else None,
    )
    app = MonitorApp(
        feed,
        core=requested.core,
        write=requested.write,
        operations=CommandOperations(requested.core, requested.login),
        ascii_only=requested.ascii_only,
        first=first,
    )
    if requested.theme not in app.available_themes:
        own = "tide, ebb, colour-blind, high-contrast"
        others = ", ".join(sorted(set(app.available_themes) - set(own.split(", "))))
        raise ConfigError(f"--theme: there is no theme {requested.theme!r}", hint=f"there are {own}, and {others}")
    app.theme = requested.theme
    return app


def _silence_logs() -> None:
    """Turn logging off, because the monitor owns the screen and shows the feed's errors there."""
    structlog.configure(logger_factory=structlog.ReturnLoggerFactory())


def _check_screen() -> None:
    """The monitor needs a terminal, or textual-serve, which names its driver in the environment."""
    if "TEXTUAL_DRIVER" not in os.environ and not (sys.stdin.isatty() and sys.stderr.isatty()):
        raise ConfigError(
            "the monitor needs a terminal, but its input or output is redirected",
            hint="serve it to a browser with --web 8000, or write a picture with --screenshot monitor.svg",
        )


def _check_access(core: str, login: LoginOptions) -> None:
    """Report a wrong login or a missing right before the screen opens. A core that is down is shown on the screen."""
    try:
        allowed = ask_core(core, login, lambda admin: admin.allowed(()), _CHECK_TIMEOUT_S)
    except (CoreUnreachable, ApiMissing) as error:
        if isinstance(error, CoreUnreachable) and error.is_diagnosed:
            raise
        return
    if Operation.DESCRIBE not in allowed.cluster:
        who = login.resolve()
        say(f"warning: {principal(who)} needs the right to describe the cluster; the monitor shows only a part of it")
        say(f"hint: {grant_hint(who, core, ['--role', 'monitor'])}")


async def _run(app: MonitorApp) -> None:
    """Run the monitor. A signal stops it in the same way as `q`, so that the terminal is restored."""
    running = asyncio.ensure_future(app.run_async())
    try:
        await asyncio.shield(running)
    except asyncio.CancelledError:
        app.exit()
        await running
        raise


def _check_picture(file: Path) -> None:
    if file.suffix != ".svg":
        raise ConfigError(f"--screenshot: {file} does not end in .svg", hint="it writes SVG, which browsers show")


async def _picture(app: MonitorApp, file: Path, seconds: float) -> None:
    await write_screenshot(app, file, seconds=seconds)
    say(f"{file} written")


def _web_address(text: str) -> Address:
    """Parse `8000`, `:8000` or `127.0.0.1:8000`. The host is the loopback address unless one is named."""
    port = text.removeprefix(":")
    try:
        return Address.parse(f"{_LOOPBACK}:{port}" if port.isdigit() else text)
    except AddressError as error:
        raise ConfigError(f"--web: {error}", hint="for example --web 8000, or --web 127.0.0.1:8000") from error


async def _serve(listen: Address, command: str) -> None:
    with extra_required("tui --web", "web"):
        settings = WebSettings(listen=listen, command=command, title="Tidegate")

    def ready(url: str) -> None:
        say(f"the monitor is at {url} (Ctrl-C stops it)")

    await serve(settings, ready)

"""`tidegate pki`: an authority of one's own, and certificates for everything that connects."""

from __future__ import annotations

import json
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Final

import typer

from tidegate_cli.commands.failures import Debug, extra_required, failures_reported, say
from tidegate_cli.commands.terminal import printable

if TYPE_CHECKING:
    from tidegate_cli.pki import CertificateFacts

HELP = """\b
Examples:
  tidegate pki init ./pki
  tidegate pki issue core-1 --dir ./pki --role node --host core-1.example --host 10.0.0.1
  tidegate pki issue plant-7 --dir ./pki --role edge
  tidegate pki show ./pki/plant-7.crt

Make an authority, and certificates of it for parts, devices and readers, for TLS.
"""

INIT_HELP = """\b
Examples:
  tidegate pki init ./pki

Make an authority: authority.crt, which goes to every machine, and authority.key, which stays here and is guarded:
whoever has it can pass for anyone. It is valid for ten years.
"""

ISSUE_HELP = """\b
Examples:
  tidegate pki issue core-1 --dir ./pki --role node --host core-1.example --host 10.0.0.1
  tidegate pki issue plant-7 --dir ./pki --role edge
  tidegate pki issue plant-7 --dir ./pki --renew

Write NAME.crt and NAME.key beside the authority, and print the settings that use them. An edge's name is its id.
On the core, a node and an admin may do everything, a bridge what bridges need, and anybody else what ACLs allow.
An edge's opens neither another edge nor a core without access rules. Those of nodes and bridges renew themselves.
"""

SHOW_HELP = """\b
Examples:
  tidegate pki show ./pki/plant-7.crt
  tidegate pki show /etc/tidegate/tls/core-1.crt --json

Print whose a certificate is, by whom, and until when.
"""

DAYS: Final = 365


def make_app() -> typer.Typer:
    """The command with its subcommands."""
    app = typer.Typer(no_args_is_help=True, add_completion=False, rich_markup_mode=None, help=HELP)
    app.command("init", help=INIT_HELP, short_help="Make an authority.")(init)
    app.command("issue", help=ISSUE_HELP, short_help="Make a certificate.")(issue)
    app.command("show", help=SHOW_HELP, short_help="Print what a certificate says.")(show)
    return app


def init(
    directory: Annotated[Path, typer.Argument(metavar="DIR", help="Where the authority will be.", show_default=False)],
    *,
    debug: Debug = False,
) -> None:
    """Make an authority."""
    with failures_reported(debug=debug), extra_required("pki", "pki"):
        from tidegate_cli.pki import make_authority  # noqa: PLC0415 # `tidegate --help` must not load cryptography

        certificate = make_authority(directory)
        say(f"{certificate} goes to every machine; authority.key beside it stays here")


def issue(
    name: Annotated[str, typer.Argument(help="Whose it is; an edge's id.", show_default=False)],
    *,
    directory: Annotated[
        Path, typer.Option("--dir", metavar="DIR", help="Where the authority is.", show_default=False)
    ],
    host: Annotated[
        list[str] | None,
        typer.Option(help="A DNS name or address under which others connect to it; may be repeated."),
    ] = None,
    role: Annotated[str | None, typer.Option(metavar="node|bridge|admin|edge", help="What it is to the core.")] = None,
    days: Annotated[int, typer.Option(min=1, help="For how long it is valid.")] = DAYS,
    renew: Annotated[
        bool, typer.Option("--renew", help="Write over the certificate that is there, for the same hosts and role.")
    ] = False,
    debug: Debug = False,
) -> None:
    """Make a certificate."""
    with failures_reported(debug=debug), extra_required("pki", "pki"):
        from tidegate_cli.pki import AUTHORITY, has_node, issue  # noqa: PLC0415 # as in `init`

        issued = issue(directory, name, hosts=host or (), days=days, renew=renew, role=role)
        settings = {
            "tls_certificate": issued.certificate,
            "tls_key": issued.key,
            "tls_authorities": directory / f"{AUTHORITY}.crt",
        }
        for setting, file in settings.items():
            typer.echo(f"{setting} = {json.dumps(str(file.absolute()), ensure_ascii=False)}")
        if role is None and not has_node(directory):
            say(f"warning: no node here has --role node, so unless superusers is set, {name} may do all on the core")
            say("hint: for an edge, type it again with --renew --role edge; see docs/how-to/access-control.md")


def show(
    file: Annotated[Path, typer.Argument(help="A PEM file.", show_default=False)],
    *,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object for each certificate.")] = False,
    debug: Debug = False,
) -> None:
    """Print what a certificate says."""
    with failures_reported(debug=debug, prints_data=True), extra_required("pki", "pki"):
        from tidegate_cli.pki import read_certificates  # noqa: PLC0415 # as in `init`

        for facts in read_certificates(file):
            typer.echo(json.dumps(_as_dict(facts)) if as_json else _report(facts))


def _as_dict(facts: CertificateFacts) -> dict[str, object]:
    return {
        "name": facts.name,
        "role": facts.role,
        "hosts": facts.hosts,
        "issuer": facts.issuer,
        "is_authority": facts.is_authority,
        "starts": facts.starts.isoformat(),
        "ends": facts.ends.isoformat(),
    }


def _report(facts: CertificateFacts) -> str:
    now = datetime.now(UTC)
    left = f"{(facts.ends - now).days} days left" if facts.ends > now else "out of date"
    if facts.starts > now:
        left = "not valid yet"
    what = " (an authority)" if facts.is_authority else f" ({printable(facts.role)})" if facts.role else ""
    return "\n".join(
        [
            f"name    {printable(facts.name)}{what}",
            f"hosts   {printable(', '.join(facts.hosts) or 'none: it connects, and nobody connects to it')}",
            f"issuer  {printable(facts.issuer)}",
            f"valid   {facts.starts:%Y-%m-%d %H:%M} to {facts.ends:%Y-%m-%d %H:%M} UTC, {left}",
        ]
    )

"""Implements `tidegate pki`, which creates a certificate authority (CA) and issues TLS certificates."""

import json
from datetime import UTC, datetime
from pathlib import Path
from typing import Annotated

import typer

from tidegate_admin.trust.ca.folder import CaFolder
from tidegate_cli.commands import pki_rotate, revocation
from tidegate_cli.commands.durations import (
    DAY_S,
    YEAR_S,
    lifetime_option,
)
from tidegate_cli.commands.failures import say
from tidegate_cli.commands.framework import command_group
from tidegate_cli.commands.terminal import printable
from tidegate_cli.commands.tls_options import with_ca_dir
lazy from tidegate_admin.trust.ca.authority import CertificateFacts, has_node, make_authority, read_certificates
lazy from tidegate_admin.trust.ca.authority import issue as issue_certificate
lazy from tidegate_runtime.toml_text import settings_lines

HELP = """\b
Examples:
  tidegate pki init ./pki
  # Needs a CA from `tidegate pki init ./pki`:
  tidegate pki issue core-1 --dir ./pki --role node --host core-1.example --host 10.0.0.1
  tidegate pki issue plant-7 --dir ./pki --role edge
  # Needs a certificate from `tidegate pki issue`:
  tidegate pki show ./pki/plant-7.crt
  # Needs an installed gateway:
  {sudo}tidegate pki rotate

Create a certificate authority (CA), and issue TLS certificates for components, devices and consumers.
"""

INIT_HELP = """\b
Examples:
  tidegate pki init ./pki

Create a certificate authority (CA) that is valid for ten years. Copy authority.crt to every machine. Keep authority.key
here and keep it secret: whoever has it can impersonate anyone.
"""

ISSUE_HELP = """\b
Examples:
  # Needs a CA from `tidegate pki init ./pki`:
  tidegate pki issue core-1 --dir ./pki --role node --host core-1.example --host 10.0.0.1
  tidegate pki issue plant-7 --dir ./pki --role edge
  # Needs a certificate that ./pki has issued to plant-7:
  tidegate pki issue plant-7 --dir ./pki --renew

Write NAME.crt and NAME.key into the CA's folder, and print the settings that use them. For an edge, NAME is its id.

On the core, the roles node and admin may do everything, the role bridge may do what bridges need, and any other
certificate may do what ACLs allow. A certificate with the role edge gives no access to another edge, or to a core
without access rules. Nodes and bridges renew their certificates automatically.
"""

SHOW_HELP = """\b
Examples:
  # Needs a certificate from `tidegate pki issue`:
  tidegate pki show ./pki/plant-7.crt
  # Needs an installed gateway:
  {sudo}tidegate pki show {etc}/tls/core-1.crt --json

Print a certificate's name, role, hosts, issuer and validity period.
"""


def make_app() -> typer.Typer:
    """Build the `tidegate pki` command group."""
    app = command_group(HELP)
    app.command("init", help=INIT_HELP, short_help="Create a certificate authority (CA).")(init)
    app.command("issue", help=ISSUE_HELP, short_help="Issue a certificate.")(issue)
    app.command("revoke", help=revocation.CERTIFICATE_HELP, short_help="Revoke a name's certificates.")(
        revocation.revoke
    )
    app.command("rotate", help=pki_rotate.HELP, short_help="Replace the CA of a running gateway.")(pki_rotate.rotate)
    app.command("show", help=SHOW_HELP, short_help="Print a certificate's details.")(show)
    return app


def init(
    directory: Annotated[Path, typer.Argument(metavar="DIR", help="The folder for the CA.", show_default=False)],
) -> None:
    """Create a certificate authority."""
    certificate = make_authority(directory)
    say(f"copy {certificate} to every machine; keep {CaFolder(directory).ca.key} here and secret")


@with_ca_dir
def issue(
    name: Annotated[str, typer.Argument(help="The certificate's name; for an edge, its id.", show_default=False)],
    *,
    directory: Path,
    host: Annotated[
        list[str] | None,
        typer.Option(help="A DNS name or IP address that clients connect to; may be repeated."),
    ] = None,
    role: Annotated[str | None, typer.Option(metavar="node|bridge|admin|edge|reader", help="Its role.")] = None,
    expires_s: Annotated[float, lifetime_option("How long it is valid.", s_min=DAY_S)] = YEAR_S,
    renew: Annotated[
        bool, typer.Option("--renew", help="Replace the existing certificate, keeping its hosts and role.")
    ] = False,
) -> None:
    """Issue a certificate."""
    issued = issue_certificate(directory, name, hosts=host or (), days=expires_s / DAY_S, renew=renew, role=role)
    typer.echo(settings_lines(issued.tls_settings(CaFolder(directory).ca.certificate)), nl=False)
    if role is None and not has_node(directory):
        say(
            f"warning: this CA has issued no certificate with --role node, so unless superusers is set, {name} has"
            " full access to the core"
        )
        say("hint: for an edge, run this again with --renew --role edge; see `tidegate manual operate/security`")


def show(
    file: Annotated[Path, typer.Argument(help="A PEM file.", show_default=False)],
    *,
    as_json: Annotated[bool, typer.Option("--json", help="Print one JSON object for each certificate.")] = False,
) -> None:
    """Print a certificate's details."""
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
    left = f"{(facts.ends - now).days} days left" if facts.ends > now else "expired"
    if facts.starts > now:
        left = "not valid yet"
    what = " (a CA)" if facts.is_authority else f" ({printable(facts.role)})" if facts.role else ""
    return "\n".join(
        [
            f"name    {printable(facts.name)}{what}",
            f"hosts   {printable(', '.join(facts.hosts) or 'none (a client certificate)')}",
            f"issuer  {printable(facts.issuer)}",
            f"valid   {facts.starts:%Y-%m-%d %H:%M} to {facts.ends:%Y-%m-%d %H:%M} UTC, {left}",
        ]
    )

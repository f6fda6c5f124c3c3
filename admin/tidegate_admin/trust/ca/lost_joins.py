"""Recovers the joins that a restore has lost, without which a CA rotation would lock their sites out.

A site can join without any command on the server, so its join may never reach the backup. A restore therefore marks
each token whose use is not listed. When that site shows a bridge its certificate, the CA signs the join again. The
mark limits what a thief of the site CA's key could get signed that way. If the backup lacks the token too, an operator
has to vouch for the site.
"""

import secrets
from collections.abc import Mapping
from contextlib import suppress
from typing import NamedTuple, cast

from cryptography import x509

from tidegate_admin.trust.ca.folder import CaFolder
from tidegate_runtime.enrolment.signing import (
    PublicKey,
    Signer,
    Statement,
    fingerprint,
    has_signed,
    hosts_of,
    read_pem,
    to_der,
)
from tidegate_runtime.enrolment.site_list import SiteList, SiteRecord
from tidegate_runtime.tls.certificates import Certificate


class Token(NamedTuple):
    """What the folder knows of a token. That is not enough to use it."""

    starts_s: int
    """0 if an earlier version has made the token."""
    nonce: str


def note_token(folder: CaFolder, site: str, signed: str) -> None:
    """Record that a site exists, and has got this token. Raises `OSError`."""
    token = Statement.unverified(signed)
    folder.add_site(site)
    folder.newest_token(site).write_text(f"{token.starts_s} {token.nonce}\n", encoding="utf-8")


def doubt_joins(folder: CaFolder, listed: SiteList) -> None:
    """Mark the tokens that may have been used, although the list has no such join. Raises `OSError`."""
    for site in folder.sites_with_tokens():
        file = folder.newest_token(site)
        content = file.read_bytes() if file.exists() else b""
        if _is_open(folder, listed, site, _parse(content)):
            folder.join_in_doubt(site).write_bytes(content)


def joins_in_doubt(folder: CaFolder, listed: SiteList) -> dict[str, Token]:
    """Return the marked tokens that are still neither listed as used nor revoked, by site."""
    tokens = {site: _parse(folder.join_in_doubt(site).read_bytes()) for site in folder.sites_in_doubt()}
    return {site: token for site, token in tokens.items() if _is_open(folder, listed, site, token)}


def recovered_join(folder: CaFolder, signer: Signer, doubts: Mapping[str, Token], text: str) -> SiteRecord | None:
    """Return the join of a site's certificate, if the site CA has issued it for a marked token."""
    with suppress(ValueError):
        certificate = x509.load_pem_x509_certificate(text.encode())
        shown = Certificate.decode(to_der(certificate))
        site, starts_s = shown.name or "", int(shown.starts.timestamp())
        is_ours = any(has_signed(one, certificate) for one in read_pem(folder.site_ca.certificate))
        if is_ours and shown.role == "edge" and site in doubts and not 0 < doubts[site].starts_s < starts_s:
            nonce = doubts[site].nonce if doubts[site].starts_s == starts_s else secrets.token_hex(8)
            hosts = list(hosts_of(certificate))
            join = Statement(kind="join", name=site, starts_s=starts_s, expires_s=1, hosts=hosts, nonce=nonce)
            return SiteRecord(join, signer.state(join), fingerprint(cast("PublicKey", certificate.public_key())))
    return None


def _parse(content: bytes) -> Token:
    with suppress(ValueError):
        starts_s, nonce = content.decode().split()
        return Token(int(starts_s), nonce)
    return Token(0, "")


def _is_open(folder: CaFolder, listed: SiteList, site: str, token: Token) -> bool:
    if not token.starts_s:  # a site with a certificate from `pki issue` has a folder for its devices, and never joins
        return not (site in listed.revoked.until_s or site in listed.joined or folder.issued(site).certificate.exists())
    return listed.joined.get(site, 0) < token.starts_s and not listed.revoked.has(site, token.starts_s)

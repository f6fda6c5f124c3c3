"""Reads a destination's URL, and makes an Apprise service for each of its recipients."""

import re
from copy import deepcopy
from typing import Any, Final, NamedTuple
from urllib.parse import urlsplit

from apprise import Apprise, AppriseAsset, NotificationManager, NotifyBase
from apprise.plugins import url_to_dict
from apprise.plugins.custom_form import NotifyForm
from apprise.plugins.custom_json import NotifyJSON
from apprise.plugins.custom_xml import NotifyXML
from apprise.plugins.email import NotifyEmail
from apprise.utils.parse import parse_emails

from tidegate_alarms.delivery.alertmanager import NotifyAlertmanager, is_alertmanager
from tidegate_alarms.delivery.diagnosis import Evidence, observed, unexpected
from tidegate_alarms.delivery.request_targets import target_of
from tidegate_alarms.delivery.urgency import quiet_options

_ASSET: Final = AppriseAsset(
    app_id="Tidegate",
    app_desc="Tidegate",
    app_url="",
    image_url_mask="",
    image_url_logo="",
    async_mode=False,
    # With a limit, Apprise sends from a shared pool of threads. A destination that hangs would delay the others and
    # the exit there, and a slow one would never get more than a minute. The sockets' timeouts apply instead.
    service_timeout=0,
)
_PAGERS: Final = re.compile(
    "Notify(BetterStack|FireHydrant|Flowtriq|GoAlert|ILert|IncidentIO|Jira|Opsgenie|OpsiMate|PagerDuty|PagerTree"
    "|SIGNL4|Spike|Splunk|Squadcast|TeamPager|XMatters)"
)
_DROPPED: Final = re.compile("invalid|drop|ignor", re.IGNORECASE)
_IS_HTTP: Final = re.compile("https?://", re.IGNORECASE)
_OTHER_OPTIONS: Final = ("+", "-", ":", "user", "pass", "password", "port")
"""What Apprise reads from the query of any URL, besides the options that a service lists."""
_IMPLICIT_TLS_PORT: Final = 465
_CONNECT_S: Final = 15.0
ANSWER_S: Final = 60.0


class Recipient(NamedTuple):
    """One address, topic, chat or channel of a URL."""

    service: NotifyBase
    address: str = ""
    """It may be a secret. It is empty if the URL lists no recipients."""
    is_valid: bool = True
    released_suffix: str = ""
    """What release 0.4.0 appends to the URL to derive the key of this recipient's position."""
    quiet: NotifyBase | None = None
    """The service for messages that have only clears, if its options differ."""
    target: str = ""
    """The path and query of a webhook, as they were written."""


def is_pager(service: NotifyBase) -> bool:
    """Whether a message to this service opens an incident."""
    return _PAGERS.fullmatch(type(service).__name__) is not None


def recipients_of(url: str) -> list[Recipient]:
    """Return at least one recipient. Raises `ValueError` if the URL can't be used at all."""
    with observed() as evidence:
        if is_alertmanager(url) and (options := _options(re.sub("(?i)^alertmanager", "json", url))):
            return [Recipient(NotifyAlertmanager(**options, asset=_ASSET))]  # type: ignore[no-untyped-call]
        if (options := _options(url)) and (found := _split(options)):
            return [one._replace(target=_target(url, one.service)) for one in found]
        if _IS_HTTP.match(url) and (service := _webhook(url)):
            return [Recipient(service, target=target_of(url))]
    if error := _internal_error(evidence):
        raise ValueError(f"Tidegate could not check this URL. {unexpected(error)}")
    services, scheme = NotificationManager(), url.partition("://")[0].lower()  # type: ignore[no-untyped-call]
    if scheme in services and not services[scheme].enabled:
        raise ValueError(
            "Apprise knows this service, but has disabled it on this machine, usually because a Python package is "
            "missing; install the package that Apprise's documentation names for it, or choose another service"
        )
    raise ValueError(
        "this is neither a webhook (https://HOST/PATH), nor alertmanager://HOST:PORT, nor a complete Apprise URL, such "
        "as mailtos://USER:PASSWORD@SERVER?from=ADDRESS&to=ADDRESS; percent-encode a password's special characters"
    )


def _internal_error(evidence: Evidence) -> BaseException | None:
    """Apprise and urllib reject a URL with a `ValueError`. No other exception shows that the URL is wrong."""
    return None if isinstance(evidence.error, ValueError) else evidence.error


def _options(url: str) -> dict[str, Any]:
    if not (options := url_to_dict(url)):  # type: ignore[no-untyped-call]
        return {}
    defaults: dict[str, Any] = {"cto": _CONNECT_S, "rto": ANSWER_S}
    if options["schema"].startswith("mailto"):
        defaults["cto"] = ANSWER_S  # mail has only this timeout
        if options.get("port") == _IMPLICIT_TLS_PORT:
            defaults["secure_mode"] = "ssl"
    # Apprise would report the failure of an optional service as a success, and the alarm would be lost.
    return {**defaults, **options, "optional": False}


def _instantiate(options: dict[str, Any]) -> tuple[NotifyBase | None, Evidence]:
    service = None
    with observed() as evidence:
        service = Apprise.instantiate(deepcopy(options), _ASSET, suppress_exceptions=False)
    return service, evidence


def _dropped(evidence: Evidence) -> set[str]:
    """Return Apprise's warnings about what it has left out of a URL."""
    return set(filter(_DROPPED.search, evidence.warnings))


def _split(options: dict[str, Any]) -> list[Recipient]:
    whole, of_whole = _instantiate(options)
    if whole is None:
        if error := _internal_error(of_whole):
            raise error
        return []
    targets = options.get("targets") or []
    if is_mail := "bcc" in whole.template_args:
        # Without a `to`, mail goes to its sender.
        targets = (_addresses(targets) or [""]) + _addresses(options.pop("cc", [])) + _addresses(options.pop("bcc", []))
    if not (targets and isinstance(targets, list)):
        return [Recipient(whole, quiet=_quiet(whole, options))]
    unrelated = _dropped(_instantiate(options | {"targets": []})[1])
    found = []
    for target in dict.fromkeys(targets):
        service, of_target = _instantiate(own := options | {"targets": [target] if target else []})
        is_dropped = any(str(target) in one or "Drop" in one for one in _dropped(of_target) - unrelated)
        if is_dropped or (service is None and (_dropped(of_whole) or is_mail)):
            found.append(Recipient(whole, str(target), False, _released_suffix(whole, whole)))
        elif service is None:  # its targets only work together
            return [Recipient(whole, quiet=_quiet(whole, options))]
        else:
            found.append(Recipient(service, str(target), True, _released_suffix(whole, service), _quiet(service, own)))
    if is_pager(whole):  # its targets are the responders of one incident
        return [Recipient(whole), *(one for one in found if not one.is_valid)]
    return found


def _quiet(service: NotifyBase, options: dict[str, Any]) -> NotifyBase | None:
    """A pager has no second service, because only the one that has opened an incident can resolve it."""
    quiet = quiet_options(service, options)
    return None if is_pager(service) or quiet == options else _instantiate(quiet)[0]


def _addresses(given: str | list[str]) -> list[str]:
    """Return the mail addresses, and also the words between them, which Apprise skips without a warning."""
    found = []
    for text in [given] if isinstance(given, str) else given:
        addresses, rest = parse_emails(text), text
        for address in addresses:
            rest = rest.replace(address, ",", 1)
        found += addresses + [one.strip() for one in re.split("[,;]", rest) if re.search(r"\w", one)]
    return found


def _released_suffix(whole: NotifyBase, part: NotifyBase) -> str:
    if not (isinstance(whole, NotifyEmail) and isinstance(part, NotifyEmail) and len(whole.targets) > 1):
        return ""
    return f", recipient {next((number for number, one in enumerate(whole.targets, 1) if one in part.targets), 1)}"


def _webhook(url: str) -> NotifyBase | None:
    """Apprise calls a webhook json://, and would take its query for options."""
    parts = urlsplit(url)
    service, _ = _instantiate(_options(f"{parts.scheme.replace('http', 'json')}://{parts.netloc}"))
    if isinstance(service, NotifyJSON):
        service.fullpath = target_of(url)
    return service


def _target(url: str, service: NotifyBase) -> str:
    """Return the path and query to request, or the empty text for a URL that is only a notation of Apprise."""
    if _IS_HTTP.match(url):
        return target_of(url)
    if isinstance(service, NotifyJSON | NotifyForm | NotifyXML):
        return target_of(url, {*service.template_args, *_OTHER_OPTIONS})
    return ""

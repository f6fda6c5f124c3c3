"""Sends one message to a webhook, a mail server or a chat, through Apprise."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from urllib.parse import parse_qsl, urlsplit

from apprise import Apprise, AppriseAsset, NotifyBase, NotifyFormat, NotifyType
from apprise.plugins.custom_json import NotifyJSON
from apprise.plugins.email import NotifyEmail

from tidegate.alarms import Alarm
from tidegate.errors import UnreachableError
from tidegate_alarms.messages import compose

logging.getLogger("apprise").propagate = False  # its lines can quote a URL, and `send` reports the failures
logging.getLogger("apprise").setLevel(logging.DEBUG)


class Destination:
    """One URL, or one of the recipients of a mail URL. Raises `ValueError` if it can't be used."""

    def __init__(self, url: str, recipient: int = 0) -> None:
        asset = AppriseAsset(
            app_id="Tidegate", app_desc="Tidegate", app_url="", image_url_mask="", image_url_logo="", async_mode=False
        )
        try:
            service = Apprise.instantiate(url, asset) or _webhook(url, asset)
        except ValueError:  # its text can quote the URL
            service = None
        if service is None:
            raise ValueError(
                "this is neither a webhook (https://HOST/PATH) nor a complete Apprise URL, such as "
                "mailtos://USER:PASSWORD@SERVER?from=ADDRESS&to=ADDRESS; percent-encode a password's special characters"
            )
        self._service, self.recipients = service, 1
        if isinstance(service, NotifyEmail) and service.targets:
            self.recipients, service.targets = len(service.targets), [service.targets[recipient]]
        self.is_webhook = isinstance(service, NotifyJSON)
        self.kind = "webhook" if self.is_webhook else str(service.service_name)
        """A name that holds no secret. Any part of a URL may be one."""

    def send(self, alarms: Sequence[Alarm]) -> None:
        """Send one message about these records. It blocks.

        Raises:
            UnreachableError: the destination has not confirmed the message.
        """
        service = self._service
        if isinstance(service, NotifyJSON):
            service.payload_extras["alarms"] = [alarm.model_dump() for alarm in alarms]
        message = compose(alarms, service.body_maxlen)
        kind = NotifyType.FAILURE if message.has_raise else NotifyType.SUCCESS
        # Only a debug line has a mail server's reason. For other services, such a line can quote the URL.
        level = logging.DEBUG if isinstance(service, NotifyEmail) else logging.WARNING
        sender = Apprise(service, asset=service.asset)
        with sender.notify(message.body, message.title, kind, NotifyFormat.TEXT, log_level=level) as result:
            if not result:
                reasons = dict.fromkeys(
                    one.message
                    for one in result.logs()
                    if one.level in ("WARNING", "ERROR") or "Exception:" in one.message
                )
                raise UnreachableError(" ".join(reasons)[:300] or "It did not confirm the message.")


def _webhook(url: str, asset: AppriseAsset) -> NotifyBase | None:
    """Apprise calls a webhook json://, and would take its query for options."""
    if not url.startswith(("http://", "https://")):
        return None
    parts = urlsplit(url)
    # A redirect would turn the POST into a GET, whose success proves nothing.
    service = Apprise.instantiate(f"{parts.scheme.replace('http', 'json')}://{parts.netloc}?redirect=no", asset)
    if isinstance(service, NotifyJSON):
        service.fullpath, service.params = parts.path, dict(parse_qsl(parts.query, keep_blank_values=True))
    return service

"""Fits a message to a service: within its size, and with no text that a chat would take for markup. It does no I/O."""

import json
import re
from datetime import tzinfo
from typing import Final

from apprise import NotifyBase, NotifyFormat
from apprise.plugins.ntfy import NotifyNtfy
from apprise.plugins.slack import NotifySlack

from tidegate_alarms.delivery.outbox import Batch
from tidegate_alarms.delivery.pacing import BYTES_MIN
from tidegate_alarms.messages import ADVICE, Message, compose

_NTFY_BYTES_MAX: Final = 3900
"""A server takes 4,096 bytes of text by default, and Apprise makes an attachment of over 8,000 bytes of JSON."""
_MARKDOWN_CHATS: Final = re.compile("Notify(Discord|Fluxer|Guilded|Mattermost|NextcloudTalk|Revolt|RocketChat|Ryver)")
"""They render Markdown even in what Apprise sends as plain text."""
_MARKDOWN: Final = re.compile(r"[\\*_~`|\[\]#$]|^[>+]", re.MULTILINE)
_SLACK_MARKUP: Final = re.compile(r"[*~`]|(?<![^\W_])_|_(?![^\W_])")
_ACTIVE: Final = re.compile(r"[@<&#~](?=[^\s\u200b])|:(?=//|[a-z_+-])|(?<=\w)\.(?=[^\W\d]{2})|www(?=\d*\.)")
"""These start a mention, an entity, a channel, an emoji or a bare link, unless a zero-width space follows."""
_LINK: Final = re.compile(r"(https?://\S+)")


def bytes_max_of(service: NotifyBase) -> int:
    """Return the size of a service's longest text."""
    return _NTFY_BYTES_MAX if isinstance(service, NotifyNtfy) else max(BYTES_MIN, int(service.body_maxlen))


def render(batch: Batch, service: NotifyBase, zone: tzinfo) -> Message:
    """Compose a message whose text fits the batch's limit after escaping."""
    room, records, reminded = batch.bytes_max, batch.records, batch.reminded
    while True:
        message = _escaped(compose(records, room, zone=zone, reminded=reminded), service)
        if 0 < service.title_maxlen < len(message.title):
            message = message._replace(title=f"{message.title[: service.title_maxlen - 1]}…")
        if (size := size_bytes(message, service)) <= batch.bytes_max:
            return message
        if room == BYTES_MIN:
            return message._replace(title="")  # as in an SMS, where it would push the body out
        room = max(BYTES_MIN, min(room * batch.bytes_max // size, room * 9 // 10))


def size_bytes(message: Message, service: NotifyBase) -> int:
    """Return how much of the service's limit a message uses."""
    has_title = service.title_maxlen <= 0 or service.overflow_amalgamate_title
    text = f"{message.title}\r\n{message.body}" if has_title else message.body
    return max(len(text.encode()), len(json.dumps(text)) // 2 if isinstance(service, NotifyNtfy) else 0)


def _escaped(message: Message, service: NotifyBase) -> Message:
    is_slack = isinstance(service, NotifySlack)
    if not (is_slack or _MARKDOWN_CHATS.fullmatch(type(service).__name__)):
        return message

    def escape(text: str, *, is_left_to_apprise: bool) -> str:
        text = _ACTIVE.sub("\\g<0>\u200b", text)
        if is_slack:  # it has no escape character
            return _SLACK_MARKUP.sub("\u200b\\g<0>\u200b", text)
        return text if is_left_to_apprise else _MARKDOWN.sub(r"\\\g<0>", text)

    is_converted = service.resolve_format(NotifyFormat.TEXT) == NotifyFormat.MARKDOWN

    def escape_line(line: str) -> str:
        """Only the operator's own links stay links."""
        parts = _LINK.split(line) if line.startswith(ADVICE) else [line]
        return "".join(one if at % 2 else escape(one, is_left_to_apprise=is_converted) for at, one in enumerate(parts))

    return message._replace(
        title=escape(message.title, is_left_to_apprise=is_converted and service.title_maxlen <= 0),
        body="\n".join(map(escape_line, message.body.split("\n"))),
    )

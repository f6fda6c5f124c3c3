"""Finds the topics that match a member's regular expression, without letting any expression stall the node.

KIP-848 prescribes RE2's syntax, and RE2 never backtracks. Its work is at most the size of the compiled expression times
the length of the name. Both are limited here, and the event loop runs between slices of that work.
"""

import asyncio
import re
from collections import OrderedDict
from dataclasses import dataclass
from typing import Any, Final

import re2  # type: ignore[import-untyped] # google-re2 ships no types

from tidegate_core.cluster.metadata.image import MetadataImage
from tidegate_core.cluster.metadata.topic_settings import INTERNAL_TOPICS
from tidegate_core.protocol.error_codes import KafkaError
from tidegate_wire.kafka.messages import ErrorCode

PATTERN_CHARS_MAX: Final = 4096
"""The longest regular expression. That is enough to list a hundred topics in it."""

REPEATS_MAX: Final = 1000
"""The largest sum of the counts in `{n}` and `{m,n}`. A topic's name has at most 249 characters."""

PATTERNS_CACHED_MAX: Final = 64
"""How many expressions keep their results. Any other one is matched against all topics when the metadata changes."""

_REPEAT_COUNT: Final = re.compile(r"[{,]([0-9]{1,9}),?}")
_COMPILED_BYTES_MAX: Final = 256 * 1024
_STEPS_AT_ONCE: Final = 200_000
"""How many of RE2's steps may run before the event loop does. They take a few milliseconds at most."""

_STEPS_OF_A_CALL: Final = 200


@dataclass(slots=True)
class _Pattern:
    compiled: Any
    checked: frozenset[str] = frozenset()
    matched: frozenset[str] = frozenset()


class TopicPatterns:
    """Matches regular expressions against the names of a node's topics, except the internal ones."""

    def __init__(self, image: MetadataImage) -> None:
        self._image = image
        self._names: frozenset[str] = frozenset()
        self._names_version = -1
        self._patterns: OrderedDict[str, _Pattern] = OrderedDict()
        self._turn = asyncio.Lock()
        """Many requests with costly expressions take turns, so that together they delay the loop no more than one."""

    async def matching(self, text: str) -> frozenset[str]:
        """Return the topics whose whole name matches. Raise KafkaError if the expression is invalid or too large."""
        if self._names_version != self._image.version:
            self._names_version = self._image.version
            self._names = frozenset(self._image.topics.keys() - INTERNAL_TOPICS)
        names = self._names
        pattern = await self._compiled(text)
        matched = set(pattern.matched & names)
        unchecked = sorted(names - pattern.checked)
        size = pattern.compiled.programsize
        while unchecked:
            async with self._turn:
                steps = 0
                while unchecked and steps < _STEPS_AT_ONCE:
                    name = unchecked.pop()
                    steps += _STEPS_OF_A_CALL + size * len(name)
                    if pattern.compiled.fullmatch(name.encode()):
                        matched.add(name)
                await asyncio.sleep(0)
        pattern.checked, pattern.matched = names, frozenset(matched)
        return pattern.matched

    async def _compiled(self, text: str) -> _Pattern:
        pattern = self._patterns.pop(text, None)
        if pattern is None:
            async with self._turn:
                await asyncio.sleep(0)
                pattern = _Pattern(_compile(text))
        self._patterns[text] = pattern
        if len(self._patterns) > PATTERNS_CACHED_MAX:
            self._patterns.popitem(last=False)
        return pattern


def _check_cost(text: str) -> None:
    """Refuse what RE2 would take long to compile. Its memory limit does not cover that work, and it can't be sliced."""
    if len(text) > PATTERN_CHARS_MAX:
        fault = f"has {len(text):,} characters, and at most {PATTERN_CHARS_MAX:,} are allowed"
    elif "\\p" in text.lower():  # a thousand of these take half a minute if they ignore case
        fault = "has a Unicode class (\\p); topic names are ASCII, so use a class such as [a-zA-Z]"
    elif sum(map(int, _REPEAT_COUNT.findall(text))) > REPEATS_MAX:
        fault = f"has repeat counts that add up to more than {REPEATS_MAX:,}; use * or + instead"
    else:
        return
    raise KafkaError(ErrorCode.invalid_regular_expression, f"the regular expression {fault}")


def _compile(text: str) -> Any:
    _check_cost(text)
    options = re2.Options()
    options.encoding = re2.Options.Encoding.LATIN1  # topic names are ASCII, and this compiles to fewer steps
    options.max_mem = _COMPILED_BYTES_MAX
    options.never_capture = True
    options.log_errors = False
    try:
        return re2.compile(text.encode(), options)
    except re2.error as error:
        reason = error.args[0].decode(errors="replace") if isinstance(error.args[0], bytes) else str(error)
        raise KafkaError(
            ErrorCode.invalid_regular_expression,
            f"the subscription is not a regular expression in RE2's syntax: {reason}",
        ) from error

"""Refuses to install a new or changed rule that is incomplete, and reads the words that would complete it."""

import asyncio
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import aclosing, suppress
from typing import Final

from pydantic import ValidationError

from tidegate_admin.cluster.stream_selection import StreamSelection
from tidegate_admin.notices import Notice
from tidegate_alarms.cluster import Cluster
from tidegate_alarms.history import replay
from tidegate_alarms.incomplete import incomplete_parts, problem, remedy, words_seen
from tidegate_alarms.rules import Rule
from tidegate_alarms.settings import AlarmSettings
from tidegate_alarms.wording import printable
from tidegate_alarms.words_seen import WordsSeen
from tidegate_wire.errors import ConfigError, TidegateError

_READ_S_MAX: Final = 30.0
"""The words are only advice, so those that have been read by then must do."""


def check_rules(rules: Sequence[Rule], installed: object, cluster: Callable[[], AlarmSettings]) -> list[Notice]:
    """Return a warning for each incomplete rule that is among the `installed` tables, and so has to keep running.

    `cluster` returns the settings with which to read stored events. It may raise `TidegateError`.

    Raises:
        ConfigError: another rule is incomplete.
    """
    incomplete, earlier = [rule for rule in rules if any(incomplete_parts(rule))], list(_valid_rules(installed))
    if not (refused := tuple(rule for rule in incomplete if rule not in earlier)):
        advice = "It stays installed, and `tidegate alarms try` shows how to complete it."
        return [
            Notice("warning", f"{problem(part)} {advice}") for rule in incomplete for part in incomplete_parts(rule)
        ]
    words, failure = WordsSeen(), "no stored event has a value for it"
    try:
        asyncio.run(_read_words(cluster().model_copy(update={"alarm": refused}), words))
    except TimeoutError:
        failure = f"the core has returned none within {_READ_S_MAX:.0f} s"
    except TidegateError as error:
        failure = str(error).removesuffix(".")
    lines = [line for rule in refused for line in _advice_on(rule, words, failure)]
    raise ConfigError(
        "\n".join(["nothing was installed, because a new or changed rule is incomplete", *lines]),
        hint="see `tidegate manual data/alarm-conditions`",
    )


def trial_warnings(rules: Sequence[Rule], words: WordsSeen | None) -> list[Notice]:
    """Return what `tidegate alarms try` says about the incomplete rules."""
    ending = "  `tidegate alarms install` refuses it if it is new or changed."
    advice = (
        list(_advice_on(rule, words or WordsSeen(), "no event in that time has a value for it")) for rule in rules
    )
    return [Notice("warning", "\n".join([*lines, ending])) for lines in advice if lines]


def _advice_on(rule: Rule, words: WordsSeen, failure: str) -> Iterator[str]:
    """Yield the lines that say how to complete a rule, if it is incomplete. `failure` is why it may have no words."""
    for part in incomplete_parts(rule):
        yield problem(part)
        if (unknown := words.unknown(part)) is None:
            yield f"  Could not read any words: {failure}."
        else:
            yield printable(f"  {words_seen(part, unknown, with_counts=True)}")
        yield printable(f"  {remedy(part, unknown or Counter())}")


def _valid_rules(tables: object) -> Iterator[Rule]:
    for table in tables if isinstance(tables, list) else ():
        with suppress(ValidationError):
            yield Rule.model_validate(table)


async def _read_words(settings: AlarmSettings, words: WordsSeen) -> None:
    cluster = Cluster(settings)
    async with asyncio.timeout(_READ_S_MAX), cluster.admin, aclosing(StreamSelection(settings)) as selection:
        if streams := await selection.find():
            await replay(cluster, settings, streams, words=words)

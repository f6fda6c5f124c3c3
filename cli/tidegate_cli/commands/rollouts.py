"""Holds the options and the printing that the commands share which send a request to sites."""

from __future__ import annotations

from collections import Counter
from collections.abc import Coroutine, Iterable
from typing import TYPE_CHECKING, Annotated, Any, TypeVar

import typer

from tidegate_admin.contexts.login import LoginOptions
from tidegate_cli.commands.failures import say
from tidegate_cli.commands.framework import Command
from tidegate_runtime.signals import run_until_stopped

if TYPE_CHECKING:
    from tidegate_admin.rollout.engine import Cluster

T = TypeVar("T")

WAIT_HELP = "Seconds to wait for the answers of the sites that are online."
Wait = Annotated[float, typer.Option(min=0, max=86_400, metavar="SECONDS", help=WAIT_HELP)]
Channel = Annotated[str, typer.Option(help="The command channel on which the edges accept settings.", metavar="NAME")]


class WithWaitSwitch(Command):
    """A command whose --wait was released as a switch, and may therefore come without its seconds."""

    def parse_args(self, ctx: Any, args: list[str]) -> list[str]:
        """Drop a --wait that no number follows, which leaves the default. Like the switch, it undoes --no-wait."""
        kept: list[str] = []
        for word, following in zip(args, [*args[1:], ""], strict=False):
            if word == "--wait":
                kept = [one for one in kept if one != "--no-wait"]
            if word != "--wait" or _is_number(following):
                kept.append(word)
        return super().parse_args(ctx, kept)


def _is_number(word: str) -> bool:
    try:
        float(word)
    except ValueError:
        return False
    return True


def cluster_of(core: str, login: LoginOptions, channel: str) -> Cluster:
    """Combine the options that lead to the sites."""
    from tidegate_admin.rollout.engine import Cluster  # noqa: PLC0415 # `tidegate --help` must not load a Kafka client

    return Cluster(core, login, channel)


def finished(job: Coroutine[Any, Any, T], *, if_interrupted: str = "") -> T:
    """Return the result of a job, which is not None. Raises `KeyboardInterrupt` if a signal comes first."""
    if (result := run_until_stopped(job)) is None:
        if if_interrupted:
            say(f"interrupted; {if_interrupted}")
        raise KeyboardInterrupt
    return result


def sum_up(statuses: Iterable[str]) -> None:
    """Print how many sites have each status."""
    say(", ".join(f"{status}: {count}" for status, count in Counter(statuses).items()))

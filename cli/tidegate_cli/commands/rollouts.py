"""Holds the options and the printing that the commands share which send a request to sites."""

from collections import Counter
from collections.abc import Coroutine, Iterable
from typing import Annotated, Any

import typer

from tidegate_admin.trust.contexts.login import LoginOptions
from tidegate_cli.commands.durations import (
    DAY_S,
    duration_option,
)
from tidegate_cli.commands.failures import say
from tidegate_runtime.signals import run_until_stopped
lazy from tidegate_admin.fleet.rollout.engine import Cluster

WAIT_HELP = "How long to wait for the answers of the sites that are online."
Wait = Annotated[float, duration_option(WAIT_HELP, s_max=DAY_S)]
Channel = Annotated[str, typer.Option(help="The command channel on which the edges accept settings.", metavar="NAME")]


def cluster_of(core: str, login: LoginOptions, channel: str) -> Cluster:
    """Combine the options that lead to the sites."""
    return Cluster(core, login, channel)


def finished[T](job: Coroutine[Any, Any, T], *, if_interrupted: str = "") -> T:
    """Return the result of a job, which is not None. Raises `KeyboardInterrupt` if a signal comes first."""
    if (result := run_until_stopped(job)) is None:
        if if_interrupted:
            say(f"interrupted; {if_interrupted}")
        raise KeyboardInterrupt
    return result


def sum_up(statuses: Iterable[str]) -> None:
    """Print how many sites have each status."""
    say(", ".join(f"{status}: {count}" for status, count in Counter(statuses).items()))

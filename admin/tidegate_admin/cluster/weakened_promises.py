"""Reads back what applies on a shared cluster, and words the promises that this weakens for `tidegate status`."""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from tidegate.kafka_admin import KafkaAdmin, streams
from tidegate.kafka_admin.errors import ApiMissing, CoreUnreachable, RequestRefused
from tidegate.kafka_admin.ownership import read_ownerships
from tidegate_runtime.kafka_client.topic_settings import (
    PRODUCER_EXPIRATION,
    Problem,
    expiration_problem,
    has_event_times,
    number,
)
from tidegate_wire.kafka.stream_owners import Ownership, adopt_command

_SHOWN_MAX = 3


class Tenancy(NamedTuple):
    """What `tidegate status` says about a cluster other than the built-in core."""

    weakened: list[str]
    notes: list[str]


async def read_tenancy(admin: KafkaAdmin) -> Tenancy:
    """Describe the weakened promises, and the streams that wait for adoption. What can't be read is noted."""
    found = Tenancy([], [])
    try:
        if await admin.is_built_in_core():
            return found
        topics = (await admin.describe_cluster()).topics
        ownerships = {name: Ownership.CREATED for name in topics if name.startswith("tidegate.")}
        try:
            ownerships |= await read_ownerships(admin)
        except RequestRefused as error:
            found.notes.append(f"the settings of the streams of events were not checked: {error}")
        if inherited := sorted(name for name, one in ownerships.items() if one is Ownership.INHERITED):
            found.notes.append(
                f"sites may write to {', '.join(inherited)} as before the upgrade, but nothing changes these topics or "
                f"deletes from them; adopt the gateway's with `{adopt_command(inherited)}`, and give up the others "
                "with `tidegate stream disown`"
            )
        if refused := sorted(name for name, one in ownerships.items() if one is Ownership.REFUSED):
            found.notes.append(
                f"sites have asked for {', '.join(refused)}, which the gateway does not own; adopt what no other "
                f"application uses with `{adopt_command(refused)}`, and confirm the others with "
                "`tidegate stream disown`"
            )
        written = [topics[name] for name, one in ownerships.items() if one.is_written and name in topics]
        problems = await streams.read_problems(admin, written) if written else {}
        found.weakened.extend(f"{some(names)}: {one.text}" for one, names in by_problem(problems))
        if hidden := sorted(topic.name for topic in written if topic.name not in problems):
            found.notes.append(f"the settings of {some(hidden)} were not checked, because this login may not read them")
        if problem := expiration_problem(number(await streams.read_defaults(admin), PRODUCER_EXPIRATION)):
            found.weakened.append(problem.text)
    except (ApiMissing, CoreUnreachable, RequestRefused) as error:
        found.notes.append(f"the settings of the streams were not checked: {error}")
    return found


def by_problem(problems: Mapping[str, Sequence[Problem]]) -> list[tuple[Problem, list[str]]]:
    """Return each problem once, with the streams that have it. Streams of events come first."""
    affected: dict[str, tuple[Problem, list[str]]] = {}
    for stream in sorted(problems, key=lambda name: (name.startswith("tidegate."), not has_event_times(name), name)):
        for problem in problems[stream]:
            affected.setdefault(problem.text, (problem, []))[1].append(stream)
    return list(affected.values())


def some(names: Sequence[str]) -> str:
    """List the first few names."""
    return ", ".join(names[:_SHOWN_MAX]) + (" ..." if len(names) > _SHOWN_MAX else "")

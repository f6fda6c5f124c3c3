"""Words the logins that see too much. It does no I/O."""

import shlex
from collections.abc import Collection, Iterable, Iterator

from tidegate_admin.observe.state.finding import Finding, some
from tidegate_admin.observe.state.model import Snapshot
from tidegate_admin.observe.state.model.snapshot import WideLogin
from tidegate_admin.trust.readers.exclusions import excess_rights
from tidegate_admin.trust.readers.exposure import Exposure
from tidegate_admin.trust.readers.mapping_rights import readers_of_events
from tidegate_runtime import causes
from tidegate_wire.kafka.acls import Acl


def wide_logins(acls: Collection[Acl], exposures: Iterable[Exposure]) -> Iterator[WideLogin]:
    """Describe each login that sees too much, with the command that narrows it."""
    readers = {who.removeprefix("User:"): own for (who, _), own in readers_of_events(acls, None).items()}
    for one in exposures:
        name, streams = one.name, some(one.streams)
        narrow = f"run `{shlex.join(['tidegate', 'reader', 'narrow', name])}`"
        if one.has_secrets:
            text = f"The monitor or alarm service {name} can read passwords and password hashes in {streams}."
            yield WideLogin(name, text, f"Upgrade Tidegate where it is used, and then {narrow}.")
        else:
            keep = shlex.join(["tidegate", "reader", "add", name, "--stream", min(readers[name]), "--all-sites"])
            text = f"The reader {name} can read about the sites of other streams in {streams}."
            hint = f"If it is a customer's, upgrade its SDK programs and sinks to this version, and then {narrow}."
            yield WideLogin(name, text, f"{hint} If it is your own, run `{keep}`.")
    if problems := excess_rights(acls):
        yield WideLogin("*", f"Some logins can read too much: {some(problems)}.", "Run `tidegate reader repair`.")


def logins(snapshot: Snapshot) -> Iterator[Finding]:
    """Report the logins that see too much."""
    for one in snapshot.wide_logins:
        yield Finding(causes.SEES_TOO_MUCH, f"reader:{one.name}", one.text, one.hint)

"""Each command and each internal stream has a decided fate at a restore. Add a new one here, after making it return."""

from tidegate_cli.commands.reference import commands
from tidegate_wire.internal_streams import FAMILIES, INTERNAL_STREAMS

RECORDS = {
    "tidegate.mappings": "mapping: set remove name unname",
    "tidegate.erasures": "sink postgres: erase",
    "tidegate.erasures.": "sink postgres: erase",
    "tidegate.fleet.readers": "reader: add remove repair narrow",
    "tidegate.alarms.state": "alarms: mute unmute retire",
    "tidegate.desired": "config: apply rollback; site: upgrade label desired",
    "tidegate.desired.accounts": "device: add passwd acl remove sync adopt",
    "tidegate.commands": "command: cancel",
    "tidegate.commands.": "command: cancel",
    "tidegate.bridges": "server: remove",
}
OTHER_STREAMS = {
    "the CA's folder has the original": "sites",
    "edges send it again": "edges losses births latest.",
    "a service derives it": "outcomes convergence streams alarms alarms.open producers watches batches "
    "mappings. fleet.sites fleet.commands",
    "it exists only on Apache Kafka": "retention arrivals",
    "the bridge's settings name the new cluster": "moves",
}
OTHER_COMMANDS = {
    "returns with the server's files": (
        "core: install; bridge: install; alarms: install uninstall; sink postgres: install uninstall; "
        "sink parquet: install uninstall; sink mqtt: install uninstall; server: install setup add join backup; "
        "site: init add token approve replace rename revoke remove sync; pki: init issue rotate revoke; "
        "cluster: move; device: enrol issue revoke; server: revoke"
    ),
    "returns as metadata": "stream: create alter fix; user: add remove; acl: add remove; reader: add remove repair",
    "the restore names it": "stream: delete move; command: send; core: uninstall; bridge: uninstall",
    "the restore prints it": "group: reset delete; sink postgres: remap reload retention retry",
    "the other nodes have it, or it is part of the data": (
        "cluster: reopen; server: rebalance; server quorum: add remove"
    ),
    "it changes something only on Apache Kafka, which keeps it": "stream: adopt disown",
    "a restore is meant to undo it": "server: uninstall restore; cluster: restore",
    "changes an edge, or the user's own files": (
        ": init monitoring; edge: join install uninstall import backup restore; site: restart resend; "
        "context: add use remove import; dev: kill-leader kill-broker cut-uplink stop; device: password-file"
    ),
    "changes nothing that lasts": (
        ": service sim tail status tui verify demo doctor version manual completion; "
        "alarms: try test list sensors mutes; "
        "sink postgres: schema; command: list; stream: list describe plan; group: list describe; mapping: try list; "
        "device: list; context: list show export; dev: status; cluster: health restart backup; "
        "user: list; acl: list plan; server: backup-changes; reader: list; site: list doctor logs; pki: show; "
        "config: diff; config explain: core bridge edge sim sink-postgres sink-parquet sink-mqtt alarms; "
        "server quorum: describe"
    ),
}


def named(texts):
    groups = (group.split(":") for text in texts for group in text.split(";"))
    return {f"{group} {name}".strip() for group, names in groups for name in names.split()}


def test_each_command_is_classified():
    existing = {" ".join(words[1:]) for words, command in commands() if not getattr(command, "commands", None)}
    assert existing == {*named(RECORDS.values()), *named(OTHER_COMMANDS.values())}


def test_each_internal_stream_is_classified():
    others = {f"tidegate.{name}": False for names in OTHER_STREAMS.values() for name in names.split()}
    rows = {**INTERNAL_STREAMS, **FAMILIES}
    assert {name: row.restored is not None for name, row in rows.items()} == others | dict.fromkeys(RECORDS, True)

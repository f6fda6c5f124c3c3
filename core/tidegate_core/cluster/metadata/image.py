"""Builds the in-memory image of the cluster's metadata from the records of `__cluster_metadata`, without I/O.

Each record sets one key, or deletes it with a null value. Keys are text and values are JSON objects, so that any Kafka
tool can show the log.

    topic:NAME          {"id": "7f…", "replicas": [[1, 2, 3], [2, 3, 1]], "settings": {"retention.ms": "1000"}}
                        while partition 1 moves: "reassigning": {"1": [4, 5, 6]}, and "leaving": {"1": [7]} for nodes
                        of an earlier target, which may still vote
    node:ID             {"directory_id": "1c…", "host": …, "port": …, "peer_host": …, "peer_port": …}
    listeners:ID        {"office": "core-1.example:9094"}: where clients of a node's further listeners are sent
    user:NAME           {"SCRAM-SHA-512": {"iterations": 4096, "salt": HEX, "server_key": HEX, "stored_key": HEX}}
    producer-ids        {"next": 3000}
    acl:["topic","prefixed","plant-","User:boiler","*","read","allow"]
                        {}
    access-changed      {"ms": …}: when users or ACLs last changed; in snapshots, and after a restore has written them
    deleted-topic:ID    {"name": "t"}; in snapshots only, where the record that deleted the topic is no more

Old single-node clusters wrote topics as {"partitions": 4, "settings": {…}}. Such a topic gets an id derived from its
name, and has all its replicas on that node.
"""

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final
from uuid import UUID

from tidegate_core.errors import PartitionDamaged
from tidegate_core.log.identity import METADATA_TOPIC, id_of_old_topic
from tidegate_core.raft.messages import ReplicaKey
from tidegate_runtime.address import Address
from tidegate_wire.identifiers import NodeId, ProducerId
from tidegate_wire.kafka.acls import Acl, AclBook
from tidegate_wire.kafka.scram import Credential, Scram

DELETED_TOPICS_MAX: Final = 10_000
"""How many ids of deleted topics are remembered.

A node that was offline uses them to decide which directories it may delete. A directory whose id has been forgotten
stays on disk and is reported.
"""

_TOPIC: Final = "topic:"
_NODE: Final = "node:"
_DELETED_TOPIC: Final = "deleted-topic:"
_PRODUCER_IDS: Final = "producer-ids"
_ACL: Final = "acl:"
_USER: Final = "user:"
_ACCESS_CHANGED: Final = "access-changed"
_LISTENERS: Final = "listeners:"

MetadataRecord = tuple[bytes, bytes | None]
Replicas = tuple[NodeId, ...]


@dataclass(frozen=True, slots=True, kw_only=True)
class Topic:
    """A topic. `settings` holds its explicit settings, under Kafka's names."""

    name: str
    topic_id: UUID
    replicas: tuple[Replicas, ...]
    """Each partition's replicas, preferred leader first. During a reassignment, the original ones."""
    settings: Mapping[str, str] = field(default_factory=dict)
    reassigning: Mapping[int, Replicas] = field(default_factory=dict)
    """The target of each reassignment. A cancelled one has the original `replicas` as its target."""
    leaving: Mapping[int, Replicas] = field(default_factory=dict)
    """The nodes of a superseded reassignment target. Some may still vote until the reassignment ends."""

    @property
    def partition_count(self) -> int:
        """How many partitions it has."""
        return len(self.replicas)

    def key(self, index: int) -> ReplicaKey:
        """Return the key that identifies a partition between nodes."""
        return ReplicaKey(self.topic_id, index)

    def hosts(self, index: int) -> Replicas:
        """Return every node that hosts or will host a partition, with the reassignment target first, as in Kafka."""
        target = self.reassigning.get(index)
        if target is None:
            return self.replicas[index]
        return tuple(dict.fromkeys((*target, *self.replicas[index], *self.leaving.get(index, ()))))

    def adding(self, index: int) -> Replicas:
        """The replicas that a move adds."""
        target = self.reassigning.get(index, ())
        return tuple(node for node in target if node not in self.replicas[index])

    def removing(self, index: int) -> Replicas:
        """The replicas that a move takes away."""
        target = self.reassigning.get(index)
        return () if target is None else tuple(node for node in self.hosts(index) if node not in target)

    def moving(self, index: int, target: Replicas) -> Topic:
        """Return the topic with a partition being reassigned to `target`, replacing any earlier target."""
        kept = {*target, *self.replicas[index]}
        before = (*self.reassigning.get(index, ()), *self.leaving.get(index, ()))
        leaving = tuple(node for node in dict.fromkeys(before) if node not in kept)
        others = {known: nodes for known, nodes in self.leaving.items() if known != index}
        return replace(
            self,
            reassigning={**self.reassigning, index: target},
            leaving={**others, index: leaving} if leaving else others,
        )

    def moved(self, index: int) -> Topic:
        """Return the topic with a partition's reassignment completed."""
        replicas = list(self.replicas)
        replicas[index] = self.reassigning[index]
        return replace(
            self,
            replicas=tuple(replicas),
            reassigning={known: nodes for known, nodes in self.reassigning.items() if known != index},
            leaving={known: nodes for known, nodes in self.leaving.items() if known != index},
        )

    def to_record(self) -> MetadataRecord:
        """The record that makes or changes the topic."""
        fields: dict[str, Any] = {
            "id": str(self.topic_id),
            "replicas": [list(nodes) for nodes in self.replicas],
            "settings": dict(self.settings),
        }
        for name, moves in (("reassigning", self.reassigning), ("leaving", self.leaving)):
            if moves:
                fields[name] = {str(index): list(nodes) for index, nodes in moves.items()}
        return f"{_TOPIC}{self.name}".encode(), _encode(fields)


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeInfo:
    """A registered node: its data directory id, and its addresses for clients and for other nodes."""

    host: str
    port: int
    peer_host: str
    peer_port: int
    directory_id: UUID

    @property
    def peer_address(self) -> Address:
        """Where other nodes reach it."""
        return Address(self.peer_host, self.peer_port)


def topic_deleted(name: str) -> MetadataRecord:
    """The record that deletes a topic."""
    return f"{_TOPIC}{name}".encode(), None


def node_registered(node_id: NodeId, info: NodeInfo) -> MetadataRecord:
    """Return the record that registers a node."""
    return f"{_NODE}{node_id}".encode(), _encode(
        {
            "directory_id": str(info.directory_id),
            "host": info.host,
            "port": info.port,
            "peer_host": info.peer_host,
            "peer_port": info.peer_port,
        }
    )


def node_unregistered(node_id: NodeId) -> MetadataRecord:
    """Return the record that removes a node from the cluster."""
    return f"{_NODE}{node_id}".encode(), None


def is_about_node(key: bytes | None) -> bool:
    """Return whether a record registers or unregisters a node."""
    return key is not None and key.startswith(_NODE.encode())


def producer_ids_taken(up_to: ProducerId) -> MetadataRecord:
    """Return the record that reserves every producer id below `up_to`."""
    return _PRODUCER_IDS.encode(), _encode({"next": up_to})


def listeners_registered(node_id: NodeId, listeners: Mapping[str, Address]) -> MetadataRecord:
    """Return the record that sets a node's additional listeners."""
    fields = {name: str(address) for name, address in listeners.items()}
    return f"{_LISTENERS}{node_id}".encode(), _encode(fields) if fields else None


def user_changed(name: str, credentials: Mapping[Scram, Credential]) -> MetadataRecord:
    """Return the record that sets a user's credentials, or deletes the user if there are none."""
    fields = {
        scram.mechanism: {
            "iterations": one.iterations,
            "salt": one.salt.hex(),
            "stored_key": one.stored_key.hex(),
            "server_key": one.server_key.hex(),
        }
        for scram, one in credentials.items()
    }
    return f"{_USER}{name}".encode(), _encode(fields) if fields else None


def acl_added(acl: Acl) -> MetadataRecord:
    """Return the record that adds an ACL."""
    return _acl_key(acl), _encode({})


def acl_removed(acl: Acl) -> MetadataRecord:
    """Return the record that removes an ACL."""
    return _acl_key(acl), None


def access_changed(time_ms: int) -> MetadataRecord:
    """Return the record that sets `MetadataImage.access_changed_ms`."""
    return _ACCESS_CHANGED.encode(), _encode({"ms": time_ms})


def _acl_key(acl: Acl) -> bytes:
    return f"{_ACL}{json.dumps(acl.to_words(), separators=(',', ':'))}".encode()


@dataclass(slots=True)
class Changes:
    """What a series of records changed. `topics` and `nodes` are ordered by the time of the change."""

    topics: dict[str, None] = field(default_factory=dict)
    """The names of topics that were created, changed or deleted."""
    deleted: dict[UUID, str] = field(default_factory=dict)
    """The ids and names of deleted topics. A new topic with the same name may exist by now."""
    nodes: dict[NodeId, None] = field(default_factory=dict)
    """Nodes that registered, moved or left."""


class MetadataImage:
    """The metadata that results from all records so far. `old_node` hosts the topics in the old format."""

    def __init__(self, old_node: NodeId) -> None:
        self.topics: dict[str, Topic] = {}
        self.nodes: dict[NodeId, NodeInfo] = {}
        self.next_producer_id = ProducerId(0)
        self.acls = AclBook()
        self.users: dict[str, dict[Scram, Credential]] = {}
        self.listeners: dict[NodeId, dict[str, Address]] = {}
        self.access_changed_ms = 0
        """When the users or ACLs last changed. It rises with each change, even if the clock is set back."""
        self.version = 0
        """Increases with every change, so that derived data can be cached."""
        self._old_node = old_node
        self._names: dict[UUID, str] = {}
        self._deleted: dict[UUID, str] = {}
        self._changes = Changes()

    def topic_by_id(self, topic_id: UUID) -> Topic | None:
        """The topic of this id."""
        name = self._names.get(topic_id)
        return None if name is None else self.topics[name]

    def is_deleted(self, topic_id: UUID) -> bool:
        """Return whether the topic with this id is known to be deleted. False for an unknown id."""
        return topic_id in self._deleted

    def take_changes(self) -> Changes:
        """What changed since this was last called."""
        changes, self._changes = self._changes, Changes()
        return changes

    def apply(self, key: bytes | None, value: bytes | None, time_ms: int = 0) -> None:
        """Apply the next record. Unknown keys come from a newer version and are skipped.

        Raises PartitionDamaged if the record is malformed.
        """
        self.version += 1
        try:
            name = (key or b"").decode()
            if time_ms and name.startswith((_ACL, _USER)):
                self.access_changed_ms = max(time_ms, self.access_changed_ms + 1)
            if name.startswith(_TOPIC):
                self._apply_topic(name.removeprefix(_TOPIC), value)
            elif name.startswith(_NODE):
                self._apply_node(NodeId(int(name.removeprefix(_NODE))), value)
            elif name.startswith(_DELETED_TOPIC) and value is not None:
                self._remember_deleted(UUID(name.removeprefix(_DELETED_TOPIC)), str(json.loads(value)["name"]))
            elif name.startswith(_ACL):
                change = self.acls.remove if value is None else self.acls.add
                change(Acl.from_words(json.loads(name.removeprefix(_ACL))))
            elif name.startswith(_USER):
                self._apply_user(name.removeprefix(_USER), value)
            elif name.startswith(_LISTENERS):
                self._apply_listeners(NodeId(int(name.removeprefix(_LISTENERS))), value)
            elif name == _ACCESS_CHANGED and value is not None:
                self.access_changed_ms = int(json.loads(value)["ms"])
            elif name == _PRODUCER_IDS and value is not None:
                self.next_producer_id = ProducerId(int(json.loads(value)["next"]))
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise PartitionDamaged(f"a record of {METADATA_TOPIC} can't be read: {key!r}: {error!r}") from error

    def _apply_topic(self, name: str, value: bytes | None) -> None:
        topic = None if value is None else self._read_topic(name, json.loads(value))
        before = self.topics.get(name)
        if before is not None and (topic is None or topic.topic_id != before.topic_id):
            del self.topics[name]
            del self._names[before.topic_id]
            self._remember_deleted(before.topic_id, name)
        if topic is not None:
            self.topics[name] = topic
            self._names[topic.topic_id] = name
            self._deleted.pop(topic.topic_id, None)  # an id that is derived from the name returns with the name
        self._changes.topics[name] = None

    def _read_topic(self, name: str, fields: dict[str, Any]) -> Topic:
        settings = {str(setting): str(text) for setting, text in fields["settings"].items()}
        if "id" not in fields:
            return Topic(
                name=name,
                topic_id=id_of_old_topic(name),
                replicas=((self._old_node,),) * int(fields["partitions"]),
                settings=settings,
            )
        return Topic(
            name=name,
            topic_id=UUID(fields["id"]),
            replicas=tuple(_read_nodes(nodes) for nodes in fields["replicas"]),
            settings=settings,
            reassigning=_read_moves(fields.get("reassigning", {})),
            leaving=_read_moves(fields.get("leaving", {})),
        )

    def _remember_deleted(self, topic_id: UUID, name: str) -> None:
        self._changes.deleted[topic_id] = name
        self._deleted.pop(topic_id, None)
        self._deleted[topic_id] = name
        if len(self._deleted) > DELETED_TOPICS_MAX:
            del self._deleted[next(iter(self._deleted))]

    def _apply_node(self, node_id: NodeId, value: bytes | None) -> None:
        self._changes.nodes[node_id] = None
        if value is None:
            self.nodes.pop(node_id, None)
            self.listeners.pop(node_id, None)
            return
        fields = json.loads(value)
        self.nodes[node_id] = NodeInfo(
            host=str(fields["host"]),
            port=int(fields["port"]),
            peer_host=str(fields["peer_host"]),
            peer_port=int(fields["peer_port"]),
            directory_id=UUID(fields["directory_id"]),
        )

    def _apply_listeners(self, node_id: NodeId, value: bytes | None) -> None:
        if value is None:
            self.listeners.pop(node_id, None)
        else:
            self.listeners[node_id] = {name: Address.parse(text) for name, text in json.loads(value).items()}

    def _apply_user(self, name: str, value: bytes | None) -> None:
        if value is None:
            self.users.pop(name, None)
            return
        fields, credentials = json.loads(value), {}
        for scram in Scram:
            if (one := fields.get(scram.mechanism)) is not None:
                salt, stored_key, server_key = (bytes.fromhex(one[key]) for key in ("salt", "stored_key", "server_key"))
                credentials[scram] = Credential(scram, salt, int(one["iterations"]), stored_key, server_key)
        self.users[name] = credentials

    def to_records(self) -> list[MetadataRecord]:
        """Return the records that rebuild this image."""
        deleted: list[MetadataRecord] = [
            (f"{_DELETED_TOPIC}{topic_id}".encode(), _encode({"name": name}))
            for topic_id, name in self._deleted.items()
        ]
        nodes = [node_registered(node_id, info) for node_id, info in self.nodes.items()]
        topics = [topic.to_record() for topic in self.topics.values()]
        nodes += [listeners_registered(node_id, listeners) for node_id, listeners in self.listeners.items()]
        users = [user_changed(name, credentials) for name, credentials in self.users.items() if credentials]
        return [
            *nodes,
            *deleted,
            *topics,
            *users,
            *map(acl_added, self.acls),
            *([access_changed(self.access_changed_ms)] if self.access_changed_ms else []),
            producer_ids_taken(self.next_producer_id),
        ]

    def begin_anew(self, records: Iterable[MetadataRecord]) -> None:
        """Replace the whole image with a snapshot's records. Raise PartitionDamaged if one is malformed."""
        fresh = MetadataImage(self._old_node)
        for key, value in records:
            fresh.apply(key, value)
        changes = self._changes
        for topic_id, name in self._names.items():
            if topic_id not in fresh._names:
                changes.deleted[topic_id] = name
        changes.topics |= dict.fromkeys((*self.topics, *fresh.topics))
        changes.nodes |= dict.fromkeys((*self.nodes, *fresh.nodes))
        self.topics, self._names, self._deleted = fresh.topics, fresh._names, fresh._deleted
        self.nodes, self.next_producer_id = fresh.nodes, fresh.next_producer_id
        self.users, self.listeners = fresh.users, fresh.listeners
        self.acls.begin_anew(fresh.acls)
        self.access_changed_ms = fresh.access_changed_ms
        self.version += 1


def _read_nodes(nodes: Iterable[Any]) -> Replicas:
    return tuple(NodeId(int(node)) for node in nodes)


def _read_moves(moves: Mapping[str, Any]) -> dict[int, Replicas]:
    return {int(index): _read_nodes(nodes) for index, nodes in moves.items()}


def _encode(fields: Mapping[str, object]) -> bytes:
    return json.dumps(fields, separators=(",", ":"), sort_keys=True).encode()

"""Finds a starting node's cluster, or bootstraps a new cluster.

Every node is configured with some voters, and asks them. If one belongs to a cluster, a node with an empty data
directory joins that cluster. It joins as a founder if the cluster was created with this very directory, and otherwise
as a new node or as the replacement of a lost disk.

A cluster is created only if all voters answer, have the same voter list, and have no cluster. The node with the lowest
id creates it, and syncs the cluster id and the founders' directory ids to disk before it tells any other node.

From then on the metadata log defines the voters. The configured list only says where to look for the cluster.
"""

import asyncio
from collections.abc import Callable, Mapping
from typing import Final, Protocol
from uuid import UUID

import structlog

from tidegate_core.cluster.replication.transport.messages import Channel, Hello, Refused, Welcome
from tidegate_core.cluster.replication.transport.peers import PeerError, PeerNetwork, PeerRefused
from tidegate_core.errors import DataDirError
from tidegate_core.partition.data_dir import Founders
from tidegate_wire.errors import ConfigError
from tidegate_wire.identifiers import NodeId
from tidegate_wire.kafka.messages import ErrorCode

POLL_S: Final = 0.2
"""The pause between two rounds of requests while the node has no cluster."""

HELLO_TIMEOUT_S: Final = 2.0
"""How long to wait for the response to a Hello."""

PROGRESS_S: Final = 5.0
"""How often to log which nodes this one is waiting for."""

ALIVE_S: Final = 3.0
"""A node that sent a request this recently counts as alive, and no other process may take its id."""

TAKEN_S: Final = 2 * ALIVE_S
"""How long a node retries when its id is taken, because the node that it replaces may have only just died."""

RECENT_SENDERS_MAX: Final = 1000
"""The most Hello senders to remember. It is more than any cluster has nodes."""

_log = structlog.get_logger()


class Identity(Protocol):
    """The node's persistent identity, implemented by `DataDir`."""

    @property
    def node_id(self) -> NodeId:
        """The node's id."""

    @property
    def directory_id(self) -> UUID:
        """A random id that was created with the data directory."""

    @property
    def cluster_id(self) -> str | None:
        """The cluster's id, or None until the node has joined one."""

    @property
    def founders(self) -> Founders:
        """The nodes and directory ids with which the cluster was created."""

    def found(self, cluster_id: str, founders: Founders, *, is_replacement: bool) -> None:
        """Durably record that the node belongs to this cluster."""


class HandshakeResponder:
    """Answers the Hello requests of starting nodes."""

    def __init__(
        self,
        identity: Identity,
        *,
        voters: tuple[NodeId, ...],
        incarnation: UUID,
        heard: Mapping[NodeId, tuple[UUID, float]],
        clock_s: Callable[[], float],
    ) -> None:
        self._identity = identity
        self._voters = voters
        self._incarnation = incarnation
        self._heard = heard
        self._clock_s = clock_s
        self.current_voters: Callable[[], tuple[NodeId, ...]] = tuple
        """Returns the metadata's current voters, or none until this node has caught up."""
        self._recent_senders: dict[NodeId, tuple[UUID, float]] = {}
        """Like `heard`, for nodes without a cluster. It keeps two nodes with one id from each creating a cluster."""

    @property
    def node_id(self) -> NodeId:
        """This node."""
        return self._identity.node_id

    def hello(self, message: Hello) -> Welcome | Refused:
        """Return this node's identity, or the reason why the sender may not join."""
        me = self._identity
        if message.node_id == me.node_id and message.incarnation != self._incarnation:
            return Refused(
                ErrorCode.duplicate_broker_registration, f"node id {me.node_id} is taken by the node at this address"
            )
        if message.cluster_id is not None and me.cluster_id is not None and message.cluster_id != me.cluster_id:
            return Refused(
                ErrorCode.inconsistent_cluster_id,
                f"this is cluster {me.cluster_id}, and your data directory belongs to cluster {message.cluster_id}",
            )
        voters = self.current_voters()
        if message.cluster_id is None:
            refused = self._check_newcomer(message, voters)
            if refused is not None:
                return refused
        if self._is_taken(message):
            return Refused(
                ErrorCode.duplicate_broker_registration, f"another node with the id {message.node_id} is running"
            )
        self._recent_senders.pop(message.node_id, None)
        self._recent_senders[message.node_id] = message.directory_id, self._clock_s()
        if len(self._recent_senders) > RECENT_SENDERS_MAX:
            del self._recent_senders[next(iter(self._recent_senders))]
        return Welcome(
            cluster_id=me.cluster_id,
            node_id=me.node_id,
            directory_id=me.directory_id,
            incarnation=self._incarnation,
            founders=me.founders,
            voters=voters,
        )

    def _check_newcomer(self, message: Hello, voters: tuple[NodeId, ...]) -> Refused | None:
        mine, told = sorted(self._voters), sorted(message.voters)
        if self._identity.cluster_id is None and told != mine:
            return Refused(ErrorCode.inconsistent_voter_set, f"the voters are {_listed(mine)}, not {_listed(told)}")
        if voters and message.node_id in told and message.node_id not in voters:
            return Refused(
                ErrorCode.voter_not_found,
                f"the cluster's voters are {_listed(sorted(voters))}, and node {message.node_id} is not one of them",
            )
        return None

    def _is_taken(self, message: Hello) -> bool:
        for known in (self._heard, self._recent_senders):
            directory_id, at_s = known.get(message.node_id, (message.directory_id, 0.0))
            if directory_id != message.directory_id and self._clock_s() - at_s < ALIVE_S:
                return True
        return False


def _listed(nodes: list[NodeId]) -> str:
    return ", ".join(map(str, nodes))


async def find_cluster(
    identity: Identity,
    network: PeerNetwork,
    *,
    voters: tuple[NodeId, ...],
    incarnation: UUID,
    new_cluster_id: Callable[[], str],
) -> None:
    """Wait until the node belongs to a cluster. A node that creates one waits until most voters have joined.

    `voters` is the configured list. Raises DataDirError if the data directory belongs to another cluster, or the voters
    to several. Raises ConfigError if the id is taken, the node lists itself as a voter but is none, or other new nodes
    have different voter lists. Raises OSError if the data directory can't be written.
    """
    others = [voter for voter in voters if voter != identity.node_id]
    loop = asyncio.get_running_loop()
    progress_s = loop.time() + PROGRESS_S
    taken_since_s: float | None = None
    begins = is_elsewhere = False
    # The directory began as a single-node cluster, but `voters` now points elsewhere, so it must not run alone.
    is_hermit = identity.node_id not in voters and [node for node, _ in identity.founders] == [identity.node_id]
    while True:
        hello = Hello(
            cluster_id=identity.cluster_id,
            node_id=identity.node_id,
            directory_id=identity.directory_id,
            incarnation=incarnation,
            voters=voters,
        )
        # A new node also asks its own voter address. If another process answers there, that process owns the id. The
        # other nodes must then not hear from this one, or they would lock the real one out.
        me = [voter for voter in voters if voter == identity.node_id and others and identity.cluster_id is None]
        asked = me if is_elsewhere else me + others
        answers = await asyncio.gather(*(_ask(network, voter, hello) for voter in asked))
        is_elsewhere = bool(me) and isinstance(answers[0], PeerRefused)
        welcomes = [answer for answer in answers if isinstance(answer, Welcome) and answer.node_id != identity.node_id]
        refusals = [answer for answer in answers if isinstance(answer, PeerRefused)]
        if any(refusal.error is ErrorCode.duplicate_broker_registration for refusal in refusals):
            taken_since_s = taken_since_s or loop.time()
            if loop.time() - taken_since_s > TAKEN_S:
                raise ConfigError(
                    f"node id {identity.node_id} is taken: {refusals[0]}",
                    hint="give each node its own --node-id and --data-dir",
                )
        else:
            taken_since_s = None
            is_outvoted = _is_majority_of_one_cluster(identity, voters, welcomes)
            _check_refusals(refusals, is_outvoted=is_outvoted, has_cluster=identity.cluster_id is not None)
            if identity.cluster_id is None:
                begins = _decide(identity, voters, welcomes, new_cluster_id)
            # The creator of a cluster keeps asking until the others have joined, so that they keep its id reserved.
            is_agreed = _is_majority_of_one_cluster(identity, voters, welcomes)
            is_found = not is_hermit or any(welcome.cluster_id == identity.cluster_id for welcome in welcomes)
            if identity.cluster_id is not None and is_found and (is_agreed or not begins):
                return
        if loop.time() >= progress_s:
            progress_s = loop.time() + PROGRESS_S
            heard = {welcome.node_id for welcome in welcomes}
            _log.info(
                "waiting_for_voters",
                node_id=identity.node_id,
                silent=[voter for voter in others if voter not in heard],
                refused_by=[str(refusal) for refusal in refusals],
            )
        await asyncio.sleep(POLL_S)


async def _ask(network: PeerNetwork, voter: NodeId, hello: Hello) -> Welcome | PeerRefused | None:
    try:
        answer = await network.request(voter, Channel.CONTROL, hello, HELLO_TIMEOUT_S)
    except PeerRefused as error:
        return error
    except PeerError:
        return None
    if not isinstance(answer, Welcome):
        return None
    if answer.node_id != voter:
        return PeerRefused(ErrorCode.inconsistent_voter_set, f"node {answer.node_id} answers at its address")
    return answer


def _is_majority_of_one_cluster(identity: Identity, voters: tuple[NodeId, ...], welcomes: list[Welcome]) -> bool:
    """Return whether most voters, including this node, are in one cluster. A node that disagrees is then wrong."""
    cluster_ids = [welcome.cluster_id for welcome in welcomes]
    if identity.node_id in voters:
        cluster_ids.append(identity.cluster_id)
    return any(cluster_id and cluster_ids.count(cluster_id) > len(voters) // 2 for cluster_id in cluster_ids)


def _check_refusals(refusals: list[PeerRefused], *, is_outvoted: bool, has_cluster: bool) -> None:
    for refusal in refusals:
        is_harmless = is_outvoted
        if refusal.error is ErrorCode.inconsistent_cluster_id:
            error: DataDirError | ConfigError = DataDirError(str(refusal), hint="check --data-dir and --voters")
        elif refusal.error is ErrorCode.inconsistent_voter_set:
            error = ConfigError(str(refusal), hint="give every node the same --voters until the cluster has formed")
            is_harmless = is_outvoted or has_cluster  # this node's log defines the voters
        elif refusal.error is ErrorCode.voter_not_found:
            error = ConfigError(
                str(refusal),
                hint="remove this node from its own --voters; then `tidegate server quorum add` makes it a voter",
            )
        else:
            continue  # it may answer later
        if not is_harmless:
            raise error
        _log.warning("voter_disagrees", reason=str(refusal), hint=error.hint)


def _decide(
    identity: Identity, voters: tuple[NodeId, ...], welcomes: list[Welcome], new_cluster_id: Callable[[], str]
) -> bool:
    """Join an existing cluster, or create one if all voters answered and none has one. Return True on creation."""
    known = {welcome.cluster_id: welcome.node_id for welcome in welcomes if welcome.cluster_id is not None}
    if len(known) > 1:
        belongings = ", ".join(f"node {node} to {cluster_id}" for cluster_id, node in known.items())
        raise DataDirError(f"the voters belong to different clusters: {belongings}", hint="check their --data-dir")
    has_begun = any(welcome.voters for welcome in welcomes) or _is_majority_of_one_cluster(identity, voters, welcomes)
    if identity.node_id not in voters and not has_begun:
        # the only voter that has joined could lose its disk, and the voters would then create another cluster
        return False
    for welcome in welcomes:
        if welcome.cluster_id is not None:
            founders = tuple(welcome.founders)
            is_founder = (identity.node_id, identity.directory_id) in founders
            identity.found(welcome.cluster_id, founders, is_replacement=not is_founder)
            _log.info("cluster_joined", cluster_id=welcome.cluster_id, node_id=identity.node_id, is_founder=is_founder)
            return False
    if len(welcomes) == len(voters) - 1 and identity.node_id == min(voters):
        others = ((welcome.node_id, welcome.directory_id) for welcome in welcomes)
        founders = ((identity.node_id, identity.directory_id), *others)
        identity.found(new_cluster_id(), founders, is_replacement=False)
        _log.info("cluster_founded", cluster_id=identity.cluster_id, voters=voters)
        return True
    return False

"""Decides which core `tidegate dev` writes to and under which names, and keeps a data directory with one core.

The edges' logs continue the streams of one cluster. With another cluster, the backlog would go there, and the events
of the two would no longer add up. So a data directory is never used with a second core.
"""

from collections.abc import Container
from dataclasses import dataclass, replace
from typing import Final

from tidegate_devtools.dev.data_dir import EDGE, SECOND_EDGE, DataDir
from tidegate_devtools.dev.errors import OtherCoreError
from tidegate_devtools.dev.state import ExternalCore, Ports
from tidegate_devtools.local import external_core
from tidegate_devtools.local.core_access import CoreAccess
from tidegate_devtools.local.topology import STREAM, Names

USUAL_NAMES: Final = Names(edges=(EDGE, SECOND_EDGE))

OWN_STREAMS: Final = "dev-*"
"""In an external core, the bridge accepts only these streams and the one of the simulated devices."""

_HINT: Final = "use another --data-dir, or delete this one's data with --reset"


@dataclass(frozen=True, slots=True, kw_only=True)
class Placement:
    """Holds the core of an environment, and the environment's names in it."""

    core: CoreAccess
    names: Names = USUAL_NAMES
    is_external: bool = False
    """Whether the core is a cluster that `tidegate dev` did not start."""

    @classmethod
    def own(cls, ports: Ports) -> Placement:
        """Return the placement on three nodes that `tidegate dev` starts."""
        return cls(core=CoreAccess(ports.core))

    @classmethod
    def external(cls, saved: ExternalCore) -> Placement:
        """Return the placement in an external core, where the sites and the bridge have a unique suffix."""
        edges = f"{EDGE}-{saved.tag}", f"{SECOND_EDGE}-{saved.tag}"
        names = Names(stream=saved.stream, edges=edges, bridge=f"dev-bridge-{saved.tag}")
        return cls(core=CoreAccess(saved.addresses, saved.login), names=names, is_external=True)


def require_own_core(data_dir: DataDir) -> None:
    """Raise OtherCoreError if the data directory was used with an external core."""
    if (saved := data_dir.external_core()) is not None:
        raise OtherCoreError(
            f"{data_dir.path} was used with the cluster at {saved.addresses}, so it can't have core nodes of its own",
            hint=f"name that cluster again with --core or --client-properties, {_HINT}",
        )


async def join_external_core(core: CoreAccess, data_dir: DataDir, *, is_reset: bool) -> ExternalCore:
    """Check the cluster, and return what the data directory has to remember of it. Nothing is changed yet.

    Raises:
        OtherCoreError: the data directory was used with another core, and is not about to be reset.
        UnreachableError: the cluster does not answer.
        RefusedError: it rejects the login, or does not allow a new stream.
    """
    saved = None if is_reset else data_dir.external_core()
    if not is_reset and data_dir.has_nodes:
        raise OtherCoreError(
            f"{data_dir.path} was used with core nodes of its own, so it can't be used with another cluster", hint=_HINT
        )
    cluster = await external_core.describe(core)
    if saved is None:
        tag = external_core.unique_tag()
        saved = ExternalCore(cluster_id=cluster.cluster_id, tag=tag, stream=_free_stream(cluster.topics, tag))
    elif saved.cluster_id != cluster.cluster_id:
        raise OtherCoreError(
            f"{data_dir.path} was used with the cluster {saved.cluster_id} at {saved.addresses}, "
            f"but {core.addresses} is the cluster {cluster.cluster_id}",
            hint=_HINT,
        )
    if saved.stream not in cluster.topics:
        await external_core.require_right_to_create(core, saved.stream)
    return replace(saved, addresses=core.addresses, login=dict(core.options))


def _free_stream(existing: Container[str], tag: str) -> str:
    """Choose a stream that does not exist yet, so that simulated events are not mixed with real ones."""
    return f"dev-{STREAM}-{tag}" if STREAM in existing else STREAM

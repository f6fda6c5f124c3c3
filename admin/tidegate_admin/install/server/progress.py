"""Defines the events with which an installation reports its progress."""

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path


@dataclass(frozen=True, slots=True)
class CaCreated:
    """The gateway has a new CA."""

    directory: Path


@dataclass(frozen=True, slots=True)
class ServiceStarted:
    """A service is running, and starts at every boot."""

    unit: str


@dataclass(frozen=True, slots=True)
class NodeGrowing:
    """A new node is getting its vote or its replicas."""

    step: str


@dataclass(frozen=True, slots=True)
class RestoreStep:
    """A restore or a drill has begun or finished a step."""

    text: str


type Progress = CaCreated | ServiceStarted | NodeGrowing | RestoreStep
type OnProgress = Callable[[Progress], None]

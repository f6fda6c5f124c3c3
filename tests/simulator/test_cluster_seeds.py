"""Seeds of whole nodes, and the bugs that they have to find."""

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager

import pytest

from tests.simulator import mutants
from tests.simulator.campaign import run_seed
from tests.simulator.cluster_restores import run_restores_seed
from tests.simulator.cluster_seeds import Plan, run_cluster_seed
from tests.simulator.invariants import Violation

SEEDS = 5
VOTERS_SEEDS = 5
"""A taste; `make check` runs hundreds beside the tests, `make simulate` as many as wanted."""
SEEDS_OF_A_TEST = 5
ONCE_BROKEN = (55, 118, 372, 404)
"""Found faults: who leads was not told again, a topic vanished while it was asked for, a high watermark was missed."""
MUTANT_SEEDS_MAX = 20
FAULTS_SEEDS_MAX = 30
FAULTS = {
    "damage a disk": {"bit flip", "disk replaced", "log_damaged", "replica_fetched_anew"},
    "fail a sync": {"EIO"},
    "fill a disk": {"disk full"},
    "cut power of one in the middle": {"power cut in the middle"},
    "move a partition": {"partition_moved"},
    "isolate leader": {"node_cut_off"},
    "put back a disk": {"disk from the past", "disk_from_the_past"},
    "stick a disk": {"disk_stuck"},
    **{fault: {fault} for fault in ("cut power of all", "kill leader", "cut links", "jump clock", "hang leader")},
}
"""What is done to the cluster, and what a run has to count then: what did happen, and what the nodes said."""


def plan_of(fault: str, rounds: int = 2) -> Plan:
    nodes = 4 if fault == "move a partition" else 3
    return Plan(nodes=nodes, voters=3, rounds=rounds, partitions=2, damages_disks=True, only=(fault,))


@pytest.mark.parametrize("first", range(0, SEEDS, SEEDS_OF_A_TEST))
def test_a_cluster_keeps_its_promises(first: int) -> None:
    for seed in range(first, first + SEEDS_OF_A_TEST):
        run_seed("cluster", seed)


@pytest.mark.slow
@pytest.mark.parametrize("first", range(0, VOTERS_SEEDS, SEEDS_OF_A_TEST))
def test_a_cluster_keeps_its_promises_while_its_voters_change(first: int) -> None:
    for seed in range(first, first + SEEDS_OF_A_TEST):
        run_seed("voters", seed)


@pytest.mark.slow
@pytest.mark.parametrize("seed", ONCE_BROKEN)
def test_what_was_broken_once_is_not_broken_again(seed: int) -> None:
    run_seed("cluster", seed)


@pytest.mark.long
@pytest.mark.slow
@pytest.mark.parametrize("fault", FAULTS)
def test_each_kind_of_fault_does_happen_and_is_repaired(fault: str) -> None:
    """A plan to break something is not enough."""
    missing = set(FAULTS[fault])
    for seed in range(FAULTS_SEEDS_MAX):
        missing -= run_cluster_seed(seed, plan=plan_of(fault)).happened.keys()
        if not missing:
            return
    pytest.fail(f"in {FAULTS_SEEDS_MAX} seeds there was no {missing}")


@pytest.mark.slow
def test_without_the_seal_a_disk_from_the_past_is_noticed_by_a_leader_or_costs_records() -> None:
    is_noticed = is_lost = False
    with mutants.copies_are_not_noticed():
        for seed in range(2 * FAULTS_SEEDS_MAX):
            try:
                is_noticed |= (
                    "disk_from_the_past" in run_cluster_seed(seed, plan=plan_of("put back a disk", 1)).happened
                )
            except Violation:
                is_lost = True
            if is_noticed and is_lost:
                return
    pytest.fail(f"noticed: {is_noticed}, records lost: {is_lost}")


@pytest.mark.slow
@pytest.mark.parametrize("seeds", [(1, 36), pytest.param(range(2, 30), marks=pytest.mark.long)], ids=["few", "many"])
def test_no_restore_uses_an_offset_an_epoch_or_a_producer_id_again(seeds: Sequence[int]) -> None:
    for seed in seeds:
        run_restores_seed(seed)


def test_the_same_seed_does_the_same_again() -> None:
    assert run_cluster_seed(6) == run_cluster_seed(6)


@pytest.mark.slow
@pytest.mark.parametrize("mutant", mutants.CLUSTER_MUTANTS, ids=lambda mutant: mutant.__name__)
def test_a_planted_bug_is_found(mutant: Callable[[], AbstractContextManager[None]]) -> None:
    with mutant():
        for seed in range(MUTANT_SEEDS_MAX):
            try:
                run_cluster_seed(seed)
            except Violation as violation:
                print(f"{mutant.__name__}: seed {seed}, {violation.invariant}")  # noqa: T201  # what the test is for
                return
    pytest.fail(f"{mutant.__name__} was not found by {MUTANT_SEEDS_MAX} seeds")

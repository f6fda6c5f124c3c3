"""Runs a consumer group with members of both protocols on simulated clusters, and plants bugs that must be found."""

import pytest

from tests.simulator import mutants
from tests.simulator.campaign import run_seed
from tests.simulator.cluster_seeds import run_groups_seed
from tests.simulator.invariants import Violation

pytestmark = pytest.mark.slow

SEEDS_MAX = 40


def test_no_partition_has_two_owners_whatever_happens() -> None:
    missing = {
        "partitions kept across coordinators",
        "both protocols at once",
        "classic again",
        "zombie's commit refused",
    }
    for seed in range(SEEDS_MAX):
        missing -= run_seed("groups", seed).happened.keys()
        if not missing:
            return
    pytest.fail(f"in {SEEDS_MAX} seeds there was no {missing}")


@pytest.mark.parametrize("mutant", mutants.GROUP_MUTANTS, ids=lambda mutant: mutant.__name__)
def test_a_planted_bug_is_found(mutant) -> None:
    with mutant():
        for seed in range(SEEDS_MAX):
            try:
                run_groups_seed(seed)
            except Violation as violation:
                if violation.invariant == mutants.GROUP_MUTANTS[mutant]:
                    return
    pytest.fail(f"{mutant.__name__} was not found by {SEEDS_MAX} seeds")

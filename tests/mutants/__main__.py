"""Mutates the modules that decide to delete, acknowledge or restore. Each survivor must have a stated reason.

tests/mutants/modules.py describes the lists of the modules, their tests and the reasons.
"""

# ruff: noqa: T201

import argparse
import sys
import time

from tests.mutants.modules import CHECKOUT, read_modules
from tests.mutants.mutating import MutmutError, mutate


def check(checkout, modules):
    """Print each module's result and the totals, and return the exit code."""
    killed, survivors, unexplained, outdated_reasons, undecided = 0, 0, 0, 0, 0
    for module in modules:
        began_s = time.monotonic()
        try:
            outcome = mutate(checkout, module)
        except MutmutError as error:
            print(f"{module.file}: mutmut has no verdict. Check that its tests pass.\n{error}")
            undecided += 1
            continue
        total = outcome.killed + len(outcome.survivors)
        print(f"{outcome.killed:4} of {total:4} killed in {time.monotonic() - began_s:3.0f} s  {module.file}")
        without_reason = [name for name in outcome.survivors if name not in module.reasons]
        outdated = [name for name in module.reasons if name not in outcome.survivors]
        sys.stdout.writelines(f"     SURVIVED  {name}\n" for name in without_reason)
        sys.stdout.writelines(f"     REMOVE THE REASON, which has no survivor  {name}\n" for name in outdated)
        sys.stdout.flush()
        killed += outcome.killed
        survivors += len(outcome.survivors)
        unexplained += len(without_reason)
        outdated_reasons += len(outdated)
    print(f"{killed} of {killed + survivors} mutants were killed.", end=" ")
    print(f"{survivors - unexplained} survivors have a stated reason, and {unexplained} have none.")
    if unexplained:
        print("Kill each with a test. If it can't change a result, state why in its subject's file in tests/mutants/.")
    if undecided:
        print(f"Modules without a verdict, which are not counted: {undecided}")
    return 1 if unexplained or outdated_reasons or undecided else 0


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.mutants", description=__doc__)
    parser.add_argument("names", nargs="*", metavar="NAME", help="a subject, or a part of a module's path")
    names, modules = parser.parse_args().names or [""], read_modules()
    chosen = {name: [module for module in modules if name == module.subject or name in module.file] for name in names}
    if unknown := [name for name in names if not chosen[name]]:
        parser.error(f"the lists in tests/mutants/ have no subject or module like {', '.join(unknown)}")
    return check(CHECKOUT, [module for module in modules if any(module in found for found in chosen.values())])


if __name__ == "__main__":
    sys.exit(main())

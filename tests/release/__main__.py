"""`python -m tests.release [TARGET ...]`. Its exit code is 0 only if every step has passed on these files."""

# ruff: noqa: T201

import sys
from contextlib import suppress
from pathlib import Path

from tests.release.check import STEPS, ReleaseCheck


def main(root, steps, only=()):
    targets = {step: step.split()[0] for step in steps}
    if unknown := set(only) - set(targets.values()):
        return f"error: {min(unknown)} is not a step. Choose from: {', '.join(dict.fromkeys(targets.values()))}"
    check = ReleaseCheck(root)
    with suppress(KeyboardInterrupt):
        for step, target in targets.items():
            if check.result(step) != "passed" and (not only or target in only):
                print(f"make {step} > {check.path(step, '.log').relative_to(root)}", flush=True)
                check.run(step)
                if check.result(step) == "FILES CHANGED":
                    print("Files changed during that step, so its result does not count. See `git status`.")
                    break
    print(f"\n{check.table(steps)}\n")
    if any(check.result(step) != "passed" for step in steps):
        print("The release check has not passed. Run it again to continue with what is missing.")
        return 1
    print("The release check has passed.")
    return 0


if __name__ == "__main__":
    checkout = Path(__file__).parents[2]
    sys.exit(main(checkout, STEPS, sys.argv[1:]))

"""Tells a program that a signal has killed from one that has given an answer."""

import signal

from tidegate_wire.errors import TidegateError


class ProgramKilledError(TidegateError):
    """A signal has killed a program.

    It is no `RefusedError`, because callers take a refusal for an answer, such as "this login does not work".
    """


def check_not_killed(program: str, returncode: int) -> None:
    """Raise `ProgramKilledError` if the code, as `subprocess` reports it, is that of a signal."""
    if returncode < 0:
        raise ProgramKilledError(
            f"{program} was killed by signal {-returncode} ({signal.strsignal(-returncode)})",
            hint="check that the machine has free memory, and run the command again",
        )

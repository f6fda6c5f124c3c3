"""Lets a failure be stored, and raised again, without holding memory.

An exception that was raised refers to every frame that it passed, and so to their variables: TLS contexts, buffers,
and often the failure before it. Each further `raise` adds more frames. So store `detached(error)`, and later
`raise detached(stored)`.
"""

from contextlib import suppress


def detached[E: Exception](error: E) -> E:
    """Return a copy with the same class, message and attributes, but without a traceback.

    Of its chain, the copy keeps only a copy of the direct cause, by which callers classify the failure.
    """
    copy = _copy(error)
    if isinstance(error.__cause__, Exception):
        with suppress(TypeError):  # some extensions' classes can't be instantiated
            copy.__cause__ = _copy(error.__cause__)
    return copy


def _copy[E: Exception](error: E) -> E:
    """`copy.copy` would call `__init__` with `args`, which are not the arguments of many subclasses."""
    kind = type(error)
    copy = kind.__new__(kind, *error.__reduce__()[1])  # unlike `args`, these include an OSError's file name
    copy.args = error.args
    vars(copy).update(vars(error))
    if hasattr(error, "__notes__"):
        copy.__notes__ = list(error.__notes__)
    return copy

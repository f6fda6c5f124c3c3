"""Speeds up start-up by compiling the methods of dataclasses on first use instead of at import.

Python 3.11 and 3.12 compile each generated method separately (six for a frozen class) in `dataclasses._create_fn`, and
cache no bytecode for them. That takes a quarter of an edge's start-up time, although few of the methods are ever
called. Later versions compile a class's methods together and have no such function, so they are left alone.
"""

import dataclasses
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from types import FunctionType
from typing import Any


@contextmanager
def compiled_on_use() -> Iterator[None]:
    """Defer compiling the methods of the dataclasses defined inside the block. The methods themselves are unchanged."""
    names = vars(dataclasses)
    create = names.get("_create_fn")
    if not isinstance(create, FunctionType):
        yield
        return
    names["_create_fn"] = partial(_Method, create)
    try:
        yield
    finally:
        names["_create_fn"] = create


class _Method:
    """A placeholder that compiles the real method when it is first looked up, and replaces itself with it."""

    def __init__(self, create: Callable[..., FunctionType], name: str, /, *source: Any, **scope: Any) -> None:
        self.__name__ = name
        self._create = partial(create, name, *source, **scope)
        self._function: FunctionType | None = None

    def __get__(self, instance: object, owner: type) -> Any:
        function = self._compiled()
        for cls in owner.__mro__:
            if vars(cls).get(self.__name__) is self:
                function.__qualname__ = f"{cls.__qualname__}.{self.__name__}"
                setattr(cls, self.__name__, function)
        return function.__get__(instance, owner)

    def __call__(self, *arguments: Any, **keywords: Any) -> Any:
        """Support `__repr__`, which its recursion guard calls directly, without an attribute lookup."""
        return self._compiled()(*arguments, **keywords)

    def _compiled(self) -> FunctionType:
        if self._function is None:
            self._function = self._create()
        return self._function

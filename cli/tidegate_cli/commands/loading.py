"""Has the methods of dataclasses compiled when they are first used, and not when a part is imported.

Python 3.11 and 3.12 compile each method by itself, six for a frozen class, and keep no bytecode of them: a quarter of
an edge's start, for methods of which few are ever called. Both do it in `dataclasses._create_fn`. Later versions have
no such function, compile a class's methods together, and are left as they are.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from types import FunctionType
from typing import Any


@contextmanager
def compiled_on_use() -> Iterator[None]:
    """Dataclasses that are defined in here get the very methods that they always do, only later."""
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
    """Stands in a class until it is looked up, and then puts the method in its own place."""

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
        """`__repr__` is not looked up, but called by its guard against recursion."""
        return self._compiled()(*arguments, **keywords)

    def _compiled(self) -> FunctionType:
        if self._function is None:
            self._function = self._create()
        return self._function

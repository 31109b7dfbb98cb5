"""Keep the old names of renamed methods, attributes and keyword arguments working.

docs/stability.md promises that a public name lasts until the next major version. Using an old name
emits a `DeprecationWarning`. Old names do not appear in signatures or in the reference pages.
"""

import functools
import inspect
import warnings
from collections.abc import Callable
from typing import Any, TypeVar, cast

FunctionT = TypeVar("FunctionT", bound=Callable[..., Any])


def warn_renamed(old: str, new: str, stacklevel: int = 3) -> None:
    """Warn that a name is deprecated.

    Args:
        old: The name that the application used.
        new: Its replacement.
        stacklevel: As in `warnings.warn`. The default points at the caller's caller.
    """
    warnings.warn(f"`{old}` is deprecated; use `{new}` instead", DeprecationWarning, stacklevel)


class DeprecatedAlias:
    """A descriptor that forwards the old name of a method or attribute to its new name."""

    def __init__(self, new: str) -> None:
        self._new = new

    def __set_name__(self, _owner: type, name: str) -> None:
        self._old = name

    def __get__(self, instance: object, owner: type) -> Any:
        if instance is None:
            # Tools such as `help` and `unittest.mock` read every class attribute, so do not warn.
            return getattr(owner, self._new, self)
        warn_renamed(self._old, self._new)
        return getattr(instance, self._new)


class DeprecatedWritableAlias(DeprecatedAlias):
    """A `DeprecatedAlias` that also forwards assignments."""

    def __set__(self, instance: object, value: object) -> None:
        warn_renamed(self._old, self._new)
        setattr(instance, self._new, value)

    def __delete__(self, instance: object) -> None:
        # `unittest.mock.patch.object` deletes the attribute before it restores the original value.
        delattr(instance, self._new)


def deprecated_keyword(old: str, new: str) -> Callable[[FunctionT], FunctionT]:
    """Return a decorator that accepts the keyword argument `old` in place of `new`.

    The decorated function raises `TypeError` if it is given both. Its attribute
    `deprecated_keywords` maps the old name to the new name.
    """

    def rename(kwargs: dict[str, Any]) -> None:
        if new in kwargs:
            raise TypeError(f"`{old}` is a deprecated alias of `{new}`; pass only `{new}`")
        warn_renamed(old, new, stacklevel=4)
        kwargs[new] = kwargs.pop(old)

    def decorate(function: FunctionT) -> FunctionT:
        def sync_wrapper(*args: Any, **kwargs: Any) -> Any:
            if old in kwargs:
                rename(kwargs)
            return function(*args, **kwargs)

        async def async_wrapper(*args: Any, **kwargs: Any) -> Any:
            if old in kwargs:
                rename(kwargs)
            return await function(*args, **kwargs)

        wrapper = async_wrapper if inspect.iscoroutinefunction(function) else sync_wrapper
        vars(wrapper)["deprecated_keywords"] = {old: new}
        return cast(FunctionT, functools.update_wrapper(wrapper, function))

    return decorate

"""Advice for users who guess the name of an attribute."""

from typing import NoReturn


class MissingAttribute:
    """A descriptor for an attribute that users would guess, which tells them what to use instead.

    Define it under `if not TYPE_CHECKING`, or type checkers would accept the attribute. A class's
    `__getattr__` could give the same advice, but would slow down access to all its fields.
    """

    def __init__(self, advice: str) -> None:
        self._advice = advice

    def __set_name__(self, _owner: type, name: str) -> None:
        self._name = name

    def __get__(self, _instance: object, owner: type) -> NoReturn:
        raise AttributeError(f"{owner.__name__} has no attribute `{self._name}`; {self._advice}")

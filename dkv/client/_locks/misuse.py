"""Advice for users who expect a lock to work like those of `threading`, Redis or etcd."""

from typing import TYPE_CHECKING, NoReturn

from dkv._text.missing_attribute import MissingAttribute


class NotAPermit:
    """The base of lock objects, which only describe what to acquire."""

    def __bool__(self) -> NoReturn:
        raise TypeError(
            "creating a lock does not acquire it, so it cannot be used as a boolean; use it in a "
            "`with` block, or test the result of its `acquire`"
        )

    if not TYPE_CHECKING:
        release = MissingAttribute("release the permit that `acquire` has returned")

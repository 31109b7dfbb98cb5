"""How test cases for nodes are declared, and what they share."""

from collections.abc import Callable
from typing import Any, NamedTuple

import msgpack

from dkv.cli.conformance.case import expect
from dkv.cli.conformance.driver import Broken
from dkv.cli.conformance.raw_client import Caller, Error, MessageAnswer, RawClient
from dkv.release import FIRST_LEVEL

_Run = Callable[[RawClient, Caller], None]


class ServerCase(NamedTuple):
    rule: str
    go: _Run
    secured: bool
    level: int


class Untestable(Exception):
    """This cluster lacks what a test case needs, so the case is skipped."""


SERVER_CASES: list[ServerCase] = []


def server_case(
    rule: str, *, secured: bool = False, level: int = FIRST_LEVEL
) -> Callable[[_Run], _Run]:
    """Declare a test case of a rule. `secured`: it needs a cluster with security. `level` is the
    feature level that it needs."""

    def declare(go: _Run) -> _Run:
        SERVER_CASES.append(ServerCase(rule, go, secured, level))
        return go

    return declare


# -- what comes back -----------------------------------------------------------------------------
def done(answer: MessageAnswer, place: int = 0) -> Any:
    """Return the result at this place."""
    error = answer.whole or answer.errors.get(place)
    if error:
        raise Broken(f"it should have succeeded: {error}"[:300])
    return answer.results[place]


def refused(answer: MessageAnswer, *codes: str, place: int | None = None) -> Error:
    """Return the error at this place, or that of the whole message. It must have one of these
    codes, and `applied: no`."""
    found = answer.whole if place is None else answer.errors.get(place)
    if found is None:
        where = "as a whole" if place is None else f"at place {place}"
        told = answer.errors or answer.results
        raise Broken(f"it should be refused {where} as {' or '.join(codes)}: {told}"[:300])
    words = f"it should be {' or '.join(codes)} and is {found.get('code')}: {found.get('words')}"
    expect(found.get("code") in codes, words)
    expect(found.get("applied") == "no", f"{found.get('code')} with applied {found.get('applied')}")
    return found


def open_session(caller: Caller) -> int:
    session = done(caller.ask("open_session"))[0]
    if type(session) is not int:
        raise Broken(f"a session's id is {session!r}")
    return session


def close_session(caller: Caller, session: int) -> None:
    done(caller.ask("close_session", session=session))


def value_of(caller: Caller, key: bytes) -> Any:
    """Return the key's value, or None if it is absent."""
    found = done(caller.ask("get", key=key))
    return found and found[0]


def parts_of(returns: str) -> list[tuple[str, str]]:
    """Return (name, type) of each part of a result, as `OperationKind.returns` describes it. A
    single value has no name."""
    if returns[0] not in "[{":
        return [("", returns)]
    return [(part.split()[0], part.split()[1]) for part in returns[1:-1].split(", ")]


def same(what: str, found: Any, wanted: Any) -> None:
    expect(found == wanted, f"{what}: {found!r:.200}, and it should be {wanted!r:.200}")


def txn(*then: Any, when: Any = (), otherwise: Any = (), name: str = "txn") -> tuple[str, bytes]:
    """Return a transaction as an operation."""
    return name, msgpack.packb((when, then, otherwise))

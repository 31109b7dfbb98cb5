"""Test cases about replies (rules C10 to C23): which must be accepted or ignored."""

import itertools
from collections.abc import Callable, Iterable
from typing import Any

import msgpack

from dkv.conformance.case import (
    SILENCE,
    always,
    client_case,
    done,
    expect,
    first,
    refuse,
    rejected,
    uncertain,
)
from dkv.conformance.driver import Broken
from dkv.conformance.fake_node import FakeReply, React, Seen
from dkv.conformance.harness import Harness
from dkv.protocol.frames import PROTOCOL_VERSION

_BEYOND_DOUBLES = 2**53 + 1
_MANY = 48
_LARGE_MS = 10_000
_BEFORE_SILENCE_MS = 1_100  # a client that ignores the error notices the silence only after this
_NO_REPLIES: tuple[tuple[Any, ...], ...] = (  # frames of one value, and of several
    ((),),
    (PROTOCOL_VERSION,),
    ({},),
    ((PROTOCOL_VERSION, 7, "x", None, (), {}, (1,), (1, 2, 3, 4)),),
    ((PROTOCOL_VERSION,), (PROTOCOL_VERSION,)),
)


def _each_reply(harness: Harness, change: Callable[[FakeReply], FakeReply]) -> React:
    """Let the nodes work normally, but change each reply."""
    return lambda seen: [change(harness.carry_out(seen))]


@client_case("C10")
def bytes_and_ints_survive(harness: Harness) -> None:
    harness.store.revision = _BEYOND_DOUBLES - 1
    every = bytes(range(256))
    put = done(harness, harness.call("put", key=b"\x00\xff", value=every), "a put")
    expect(put.get("key_revision") == _BEYOND_DOUBLES, f"{_BEYOND_DOUBLES} became {put}")
    done(harness, harness.call("put", key=b"empty", value=b""), "a put of nothing")
    for key, value in ((b"\x00\xff", every), (b"empty", b"")):
        item = done(harness, harness.call("get", key=key), "a get")
        expect(item.get("found") is True, f"what was put is not found: {item}")
        expect(item.get("value") == value.hex(), _unlike(value, item.get("value")))
    revision = _BEYOND_DOUBLES
    swap = harness.call("put", key=b"\x00\xff", value=b"new", expected=revision)
    done(harness, swap, "a put at the right revision")
    late = rejected(harness, harness.call("put", key=b"\x00\xff", value=b"x", expected=revision))
    expect(late.get("code") == "condition_failed", f"its code became {late.get('code')}")
    expect(late.get("key_revision") == revision + 2, f"{revision + 2} became {late}")
    gone = done(harness, harness.call("delete", key=b"\x00\xff"), "a delete")
    expect(gone.get("deleted") == 1, f"a delete of a key says {gone}")
    absent = done(harness, harness.call("get", key=b"\x00\xff"), "a get")
    expect(absent.get("found") is False, f"what was deleted is found: {absent}")
    status = done(harness, harness.call("status"), "a status")
    expect(status.get("node") == "n1", f"status names {status}")


def _unlike(value: bytes, became: Any) -> str:
    """Say where a value that came back differs."""
    try:
        found = bytes.fromhex(became)
    except (TypeError, ValueError):
        return f"a value of {len(value)} bytes came back as no hex: {str(became)[:80]}"
    pairs = zip(value, found, strict=False)
    same = next((n for n, (a, b) in enumerate(pairs) if a != b), min(len(value), len(found)))
    parts = f"{value[same : same + 8].hex()}… became {found[same : same + 8].hex()}…"
    return f"a value of {len(value)} bytes came back with {len(found)}: from byte {same} on {parts}"


@client_case("C11")
def a_list_of_several_pages(harness: Harness) -> None:
    names = [b"p/%d\xff" % number for number in range(5)]
    for name in (*names, b"q"):
        done(harness, harness.call("put", key=name, value=name), "a put")
    found = done(harness, harness.call("list", prefix=b"p/", limit=2), "a list")
    items = [item[:2] for item in found.get("items", [])]
    true = [[n.hex(), n.hex()] for n in names]
    expect(items == true, f"the pages together were {items}, and not {true}")
    pages = harness.asked("list")
    expect(len(pages) == 3, f"{len(pages)} pages were asked for, not 3")
    ranged = done(harness, harness.call("list", start=names[1], end=names[3], limit=10), "a list")
    items = [item[0] for item in ranged.get("items", [])]
    expect(items == [n.hex() for n in names[1:3]], f"a range has its start, not its end: {items}")


@client_case("C12")
def a_large_reply(harness: Harness) -> None:
    value = bytes(1_048_576)
    done(
        harness,
        harness.call("put", key=b"large/1", value=value, timeout_ms=_LARGE_MS),
        "a large put",
    )
    done(
        harness,
        harness.call("put", key=b"large/2", value=value, timeout_ms=_LARGE_MS),
        "a large put",
    )
    found = done(
        harness, harness.call("list", prefix=b"large/", timeout_ms=_LARGE_MS), "a list of 2 MiB"
    )
    lengths = [len(item[1]) // 2 for item in found.get("items", [])]
    expect(lengths == [len(value)] * 2, f"its values have {lengths} bytes")


@client_case("C13")
def elements_of_a_newer_node(harness: Harness) -> None:
    news = ([1, {"deep": b"\x00"}], None)

    def grown(result: Any) -> Any:
        if isinstance(result, tuple):
            return (*result, *news)
        return {**result, "novel": news} if isinstance(result, dict) else result

    def newer(reply: FakeReply) -> FakeReply:
        errors = reply.errors and tuple({**error, "novel": news} for error in reply.errors)
        results = tuple(map(grown, reply.results))
        return reply._replace(results=results, errors=errors, more=(reply.more or (None,)) + news)

    harness.react = _each_reply(harness, newer)
    done(harness, harness.call("put", key=b"k", value=b"v"), "a put")
    item = done(harness, harness.call("get", key=b"k"), "a get")
    expect(item.get("value") == b"v".hex(), f"the value became {item.get('value')}")
    error = rejected(harness, harness.call("put", key=b"k", value=b"w", expected=0), "a put")
    expect(error.get("code") == "condition_failed", f"its code became {error.get('code')}")
    done(harness, harness.call("status"), "a status")


@client_case("C14")
def codes_of_a_newer_node(harness: Harness) -> None:
    def refusal(code: str, applied: str, retry: str) -> list[FakeReply]:
        return refuse(code, applied, retry=retry)

    harness.react = first("put", 1, lambda _seen: refusal("novel_busy", "no", "later"))
    done(harness, harness.call("put", key=b"k", value=b"1"), "a put that was to be repeated later")
    harness.react = first("put", 1, lambda _seen: refusal("novel_denied", "no", "never"))
    error = rejected(harness, harness.call("put", key=b"k", value=b"2"), "a put refused for good")
    expect(error.get("code") == "novel_denied", f"the code became {error.get('code')}")
    harness.react = first("put", 1, lambda _seen: refusal("novel_doubt", "unknown", "never"))
    uncertain(harness, harness.call("put", key=b"k", value=b"3"), "a put of unknown outcome")


_WRONG = ((b"wrong", 9, 9, 1, "app", 0),)


@client_case("C15")
def messages_that_are_no_reply(harness: Harness) -> None:
    """Frames of all kinds come before the reply. Some hold a reply that nobody waits for."""

    def react(seen: Seen) -> list[FakeReply]:
        stranger = (seen.message.id, seen.place, None, 9, _WRONG)
        others = ((3, stranger), ("DKV", stranger), (PROTOCOL_VERSION, stranger[:4]))
        for values in (*_NO_REPLIES, *((other,) for other in others)):
            harness.babble(seen, tuple(msgpack.packb(value) for value in values))
        harness.babble(seen, (b"\xc1\xff",))
        harness.babble(seen, (b"",))
        return [
            FakeReply(_WRONG, id=seen.message.id + 1_000_000),
            harness.carry_out(seen)._replace(after_s=0.05),
        ]

    harness.react = always("get", react)
    done(harness, harness.call("put", key=b"k", value=b"right"), "a put")
    for _ in range(2):
        item = done(harness, harness.call("get", key=b"k"), "a get after messages that are none")
        expect(item.get("value") == b"right".hex(), f"a stranger's reply was taken: {item}")


@client_case("C17")
def replies_that_come_twice(harness: Harness) -> None:
    def react(seen: Seen) -> list[FakeReply] | None:
        if seen.name not in ("get", "put"):
            return None
        reply = harness.carry_out(seen)
        return [reply, reply, reply._replace(after_s=0.03)]

    harness.react = react
    for number in range(4):
        name = b"k%d" % number
        done(harness, harness.call("put", key=name, value=name), "a put")
        item = done(harness, harness.call("get", key=name), "a get")
        expect(item.get("value") == name.hex(), f"a get was given another's reply: {item}")


@client_case("C17")
def a_late_reply(harness: Harness) -> None:
    """The first get gets no reply in time. Its replies arrive while the second get waits."""
    for name in (b"first", b"second"):
        done(harness, harness.call("put", key=name, value=name), "a put")
    late: list[Seen] = []

    def keep(seen: Seen) -> list[FakeReply]:
        late.append(seen)
        return SILENCE

    harness.react = always("get", keep)
    rejected(harness, harness.call("get", key=b"first", timeout_ms=600), "a get without an answer")

    def react(seen: Seen) -> list[FakeReply]:
        old = [each for each in late if each.client == seen.client]
        replies = [harness.carry_out(each)._replace(id=each.message.id) for each in old]
        return [*replies, harness.carry_out(seen)._replace(after_s=0.1)]

    harness.react = always("get", react)
    item = done(harness, harness.call("get", key=b"second"), "a get")
    expect(item.get("value") == b"second".hex(), f"a late reply was taken for another's: {item}")


@client_case("C21", size=2)
def a_slow_reply(harness: Harness) -> None:
    done(harness, harness.call("put", key=b"k", value=b"v"), "a put")
    before = len(harness.asked("get"))
    harness.react = always("get", lambda seen: [harness.carry_out(seen)._replace(after_s=0.9)])
    item = done(harness, harness.call("get", key=b"k"), "a get answered after 0.9 s")
    expect(item.get("value") == b"v".hex(), f"the value became {item.get('value')}")
    count = len(harness.asked("get")) - before
    expect(count == 1, f"it was sent {count} times while its answer was on its way")


# -- many at once --------------------------------------------------------------------------------
def _put_many(harness: Harness, timeout_ms: int | None = None, **more: int) -> list[int]:
    count = min(_MANY, harness.outstanding)
    return [
        harness.call("put", key=b"m/%d" % n, value=b"%d" % n, timeout_ms=timeout_ms, **more)
        for n in range(count)
    ]


def _all_done(harness: Harness, numbers: Iterable[int]) -> None:
    """Each put was executed once, and was told its own revision."""
    numbers = list(numbers)
    for place, number in enumerate(numbers):
        revision = done(harness, number, "a put of many").get("key_revision")
        known = harness.store.keys.get(b"m/%d" % place)
        if known is None or known.value != b"%d" % place:
            raise Broken(f"the put of m/{place} was not executed")
        true = known.key_revision
        expect(revision == true, f"m/{place} is at revision {true}, its call was told {revision}")
    count = len(harness.store.executed)
    expect(count == len(numbers), f"{len(numbers)} puts were executed {count} times")


def _get_many(harness: Harness, after_s: Callable[[Seen], float]) -> None:
    """Put many keys and read them at the same time. Each get is answered by itself, `after_s`."""
    _all_done(harness, _put_many(harness))
    for node in harness.nodes.values():
        node.splits = True
    harness.react = always(
        "get", lambda seen: [harness.carry_out(seen)._replace(after_s=after_s(seen))]
    )
    numbers = [harness.call("get", key=b"m/%d" % n) for n in range(min(_MANY, harness.outstanding))]
    for place, number in enumerate(numbers):
        item = done(harness, number, "a get of many")
        true = (b"%d" % place).hex()
        expect(item.get("value") == true, f"m/{place} has the value {true}, its call: {item}")


@client_case("C18", outstanding=2)
def pieces_in_any_order(harness: Harness) -> None:
    """The later a get, the earlier its answer."""
    count = itertools.count()
    _get_many(harness, lambda _seen: 0.1 - 0.002 * (next(count) % _MANY))


@client_case("C22", outstanding=2)
def many_replies_in_one_frame(harness: Harness) -> None:
    """What arrives within a tenth of a second is answered at the same moment, the last first."""
    count = itertools.count()
    _get_many(harness, lambda seen: 0.15 - seen.at_s % 0.1 - 1e-6 * next(count))


@client_case("C20", outstanding=2)
def a_message_refused_as_a_whole(harness: Harness) -> None:
    """A client that sends each operation alone passes."""
    done(harness, harness.call("put", key=b"k", value=b"before"), "a put")
    harness.store.executed.clear()
    harness.nodes["n1"].forgets = 2
    _all_done(harness, _put_many(harness, _BEFORE_SILENCE_MS))


@client_case("C23", outstanding=2)
def one_of_many_is_refused(harness: Harness) -> None:
    """The keys exist already, so their puts fail. Others are done, also in the same message."""
    done(harness, harness.call("put", key=b"m/1", value=b"before"), "a put")
    done(harness, harness.call("put", key=b"m/7", value=b"before"), "a put")
    numbers = _put_many(harness, expected=0)
    for place, number in enumerate(numbers):
        if place not in (1, 7):
            done(harness, number, f"the put of m/{place}, beside one that is refused")
            continue
        error = rejected(harness, number, f"the put of m/{place}")
        at = harness.store.keys[b"m/%d" % place].key_revision
        expect(error.get("key_revision") == at, f"{at} became {error.get('key_revision')}")

"""Members with different size limits, as during a rolling restart, stay consistent."""

import asyncio

import pytest

from dkv._errors import Code
from dkv._limits import MAX_MESSAGE_BYTES, MAX_TXN_LIST_LENGTH, SECOND, RequestLimits
from dkv._packing import pack
from dkv._protocol.schema import RawOp
from dkv.client import Do, Invalid, Uncertain
from tests.support.protocol.requests import session_header
from tests.support.simulator.client_process import ClientProcess
from tests.support.simulator.world import World

STRICT = RequestLimits(value_bytes_max=MAX_MESSAGE_BYTES)
LENIENT = RequestLimits(txn_ops_max=1_024)
LARGE_VALUE = bytes(STRICT.value_bytes_max + 1)
KEYS = [b"%d" % number for number in range(MAX_TXN_LIST_LENGTH + 1)]
LARGE_PUT = ("put", b"0", LARGE_VALUE)
LONG_TXN = ("txn", pack(((), [("put", key, b"") for key in KEYS], ())))
NESTED_TXN = ("txn", pack(((), [LONG_TXN], ())))
oversized_writes = pytest.mark.parametrize(
    "op", [LARGE_PUT, LONG_TXN, NESTED_TXN], ids=["value", "txn", "nested"]
)


def restart_with(world: World, limits: RequestLimits, *names: str) -> None:
    for name in names:
        spec = world.nodes[name].spec
        world.crash(name)
        world.start_node(name, spec._replace(settings=spec.settings._replace(limits=limits)))
        world.run_until(world.is_serving)


def start_world(limits: RequestLimits) -> World:
    world = World(1, request_limits=limits, traced=False)
    world.serve()
    return world


@oversized_writes
def test_write_is_applied_once_whichever_nodes_reject_its_attempts(op: RawOp) -> None:
    world = start_world(STRICT)
    restart_with(world, LENIENT, "n1")
    header = session_header(world.open_session("n1"))
    outcomes = [world.call_many(name, op, **header)[0] for name in ("n2", "n1", "n3", "n1")]
    assert [outcome.ok for outcome in outcomes] == [False, True, False, True]
    assert [world.get(name, b"0").item.version for name in world.names] == [1, 1, 1]


@oversized_writes
@pytest.mark.parametrize("has_session", [True, False])
def test_batch_does_not_evade_limit(op: RawOp, has_session: bool) -> None:
    world = start_world(STRICT)
    header = session_header(world.open_session("n1")) if has_session else {}
    world.send("n1", ("put", b"small", b""), op, **header)
    world.run(SECOND)
    assert world.get("n1", b"0").result is None


@pytest.mark.parametrize("depth", [0, 2])
def test_limit_applies_to_read_only_transactions(depth: int) -> None:
    world = start_world(STRICT)
    restart_with(world, LENIENT, "n1")
    body = pack(((), [("list",)] * len(KEYS), ()))
    for _ in range(depth):
        body = pack(((), [("txn", body)], ()))
    assert world.call("n1", "read_txn", body=body).ok
    assert world.call("n2", "read_txn", body=body).code == "txn_too_large"


def test_oversized_calls_do_not_fail_concurrent_calls() -> None:
    with ClientProcess(start_world(STRICT), "app") as process:
        kv = process.kv

        async def write() -> list[bool]:
            results = await asyncio.gather(
                kv.put("k", "1"),
                kv.put("large", LARGE_VALUE),
                kv.put("k", "2"),
                kv.txn([], [Do.put(key, "") for key in KEYS]),
                kv.put("k", "3"),
                return_exceptions=True,
            )
            return [isinstance(result, Invalid) for result in results]

        for _ in range(2):
            assert process.run(write()) == [False, True, False, True, False]
        assert process.run(kv.get("k")).version == 6


def test_retry_that_stricter_node_rejects_is_uncertain() -> None:
    world = start_world(LENIENT)
    with ClientProcess(world, "app") as process:
        process.kv.timeout = 60.0
        process.run(process.kv.put("k", "opens the session"))
        process.engine.reply_loss = 1.0
        put = process.start(process.kv.put("k", LARGE_VALUE))
        world.run(SECOND)
        restart_with(world, STRICT, *world.names)
        process.engine.reply_loss = 0.0
        world.run_until(put.done)
        error = put.exception()
        assert isinstance(error, Uncertain)
        assert error.code is Code.TOO_LARGE
    assert world.get("n1", b"k").item.version == 2


def test_value_above_lowered_limit_stays_usable() -> None:
    world = start_world(LENIENT)
    assert world.put("n1", b"k", LARGE_VALUE).ok
    restart_with(world, STRICT, *world.names)
    assert world.put("n1", b"k", LARGE_VALUE).code == "too_large"
    assert world.get("n1", b"k").item.value == LARGE_VALUE
    assert LARGE_VALUE in pack(world.call("n1", "snapshot").result)
    with ClientProcess(world, "app") as process:

        async def delete_and_watch() -> bytes:
            async with process.kv.watch("k", prev_kv=True) as watch:
                await process.kv.delete("k")
                return bytes((await anext(watch)).prev_kv.value)

        assert process.run(delete_and_watch()) == LARGE_VALUE

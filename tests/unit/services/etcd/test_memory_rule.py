"""The port's rule for memory (docs/decisions/etcd-port.md), with paced clients in virtual time."""

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from random import Random
from typing import Any
from unittest.mock import Mock, patch

import pytest

from dkv._limits import KIB, MIB
from dkv_services.etcd.errors import OK, RESOURCE_EXHAUSTED, UNAVAILABLE
from dkv_services.etcd.limits import ETCD_MAX_LAG_S, ETCD_TRANSFER_S
from dkv_services.etcd.memory import MemoryAccount, MemoryPool
from tests.support.etcd.paced_clients import PAGE_BYTES, PacedCall, PacedPort, VirtualTimeLoop
from tests.support.seeds import seeds

LIMIT = 16 * MIB
MAX_WRITE_BYTES = 1_100 * KIB  # In JSON.
TOLD_TO_RETRY = (RESOURCE_EXHAUSTED, UNAVAILABLE, "reset")
SLOW = 80 * KIB  # Bytes per second.
PROMPTLY_S = 0.5
# How long one group of slow clients can hold up a call.
PATIENCE_S = ETCD_TRANSFER_S + ETCD_MAX_LAG_S


def run_port(
    scenario: Callable[[PacedPort], Coroutine[Any, Any, None]], limit: int = LIMIT
) -> None:
    """Run a scenario, which must end in virtual time and leave no memory charged."""

    async def main() -> None:
        port = PacedPort(limit)
        async with asyncio.timeout(1_000):
            await scenario(port)
        await asyncio.sleep(1)
        assert (port.memory.used_bytes, port.memory.accounts) == (0, {})
        assert asyncio.all_tasks() == {asyncio.current_task()}

    with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
        runner.run(main())


def start(port: PacedPort, protocol: str, *calls: PacedCall) -> asyncio.Future[Any]:
    """Start calls: all on one gRPC connection, or each on its own JSON connection."""
    if protocol == "grpc":
        return asyncio.gather(port.run_grpc(*calls))
    return asyncio.gather(*map(port.run_json, calls))


def resume(*calls: PacedCall) -> None:
    for call in calls:
        call.bytes_per_s = 1e9
        call.stalls_after_bytes = float("inf")


@contextmanager
def find_violations(pool: MemoryPool) -> Iterator[list[str]]:
    """Check every charge and eviction. An exception would only fail the call that is running."""
    violations: list[str] = []
    charge, evict = MemoryAccount.charge, MemoryAccount.evict

    def checked_charge(account: MemoryAccount, size: int) -> None:
        charge(account, size)
        if pool.used_bytes > LIMIT:
            violations.append(f"{pool.used_bytes} bytes are in use")

    def checked_evict(account: MemoryAccount, reason: str) -> None:
        is_full = pool.used_bytes > LIMIT * 31 / 32
        is_full |= account.is_slow() and pool.used_bytes + 2 * MAX_WRITE_BYTES > LIMIT
        is_awaited = pool.exclusive_reader and pool.used_bytes + PAGE_BYTES + KIB > LIMIT * 3 / 4
        if not (is_full or (is_awaited and account.is_slow())):
            violations.append(f"evicted at {pool.used_bytes} bytes: {reason}")
        evict(account, reason)

    with patch.multiple(MemoryAccount, charge=checked_charge, evict=checked_evict):
        yield violations


def random_call(random: Random, protocol: str, write_share: float) -> PacedCall:
    if random.random() < write_share:
        call = PacedCall("KV.Put", random.randint(40 * KIB, 800 * KIB), key=random.randbytes(8))
    else:
        is_stream = protocol == "grpc" and random.random() < 0.2
        pages = random.choice((1, 1, 2, 4, 8, 30))
        call = PacedCall("KV.RangeStream" if is_stream else "KV.Range", pages * PAGE_BYTES)
    match random.choice(("fast", "slow", "stalled")):
        case "slow":
            call.bytes_per_s = random.choice((KIB, SLOW, MIB))
        case "stalled":
            call.stalls_after_bytes = call.size * random.choice((0.01, 0.5, 0.99))
    return call


@pytest.mark.ci
@pytest.mark.parametrize("seed", seeds(ci=10, nightly=300))
def test_any_mix_of_clients_is_served_within_the_limit(seed: int) -> None:
    random = Random(seed)
    write_share = random.choice((0.3, 0.6, 0.95))
    calls: list[PacedCall] = []
    fast_calls: list[PacedCall] = []

    async def scenario(port: PacedPort) -> None:
        clients = []
        with find_violations(port.memory) as violations:
            for _ in range(random.randint(6, 12)):
                protocol = random.choice(("grpc", "json"))
                count = random.randint(1, 12 if protocol == "grpc" else 3)
                group = [random_call(random, protocol, write_share) for _ in range(count)]
                small = [PacedCall("KV.Range", 0), PacedCall("KV.Put", 10, key=random.randbytes(8))]
                calls.extend(group + small)
                clients.append(start(port, protocol, *group, *small))
                await asyncio.sleep(random.choice((0, 0, 1, 3)))
            fast_calls.extend(call for call in calls if call.bytes_per_s >= 1e9)
            fast_calls[:] = [call for call in fast_calls if call.stalls_after_bytes > call.size]
            await asyncio.sleep(3 * PATIENCE_S)
            # A client that just keeps pace with a large response is waited for, one after another.
            for _ in range(sum(call.bytes_per_s == MIB and call.size > 4 * MIB for call in calls)):
                if any(call.outcome is None for call in fast_calls):
                    await asyncio.sleep(PATIENCE_S)
            assert all(call.outcome is not None for call in fast_calls), "stuck behind others"
            resume(*calls)
            await asyncio.gather(*clients)
        assert not violations
        applied = {call.key for call in calls if call.method == "KV.Put" and call.outcome == OK}
        assert port.kv.written_keys == applied

    run_port(scenario)
    assert {call.outcome for call in calls} <= {OK, *TOLD_TO_RETRY}
    for call in fast_calls:
        if call.size <= 10:
            assert (call.outcome, call.duration_s < PROMPTLY_S) == (OK, True), call
        elif call.method != "KV.Put":
            assert call.outcome == OK, call


PROTOCOLS = pytest.mark.parametrize("protocol", ["grpc", "json"])
METHODS = pytest.mark.parametrize("method", ["KV.Put", "KV.Range"])


@pytest.mark.ci
@PROTOCOLS
@METHODS
def test_stalled_clients_are_served_while_there_is_room(protocol: str, method: Any) -> None:
    async def scenario(port: PacedPort) -> None:
        stalled = [PacedCall(method, MIB, stalls_after_bytes=900 * KIB) for _ in range(4)]
        others = [PacedCall("KV.Put", MIB), PacedCall("KV.Range", MIB)]
        client = start(port, protocol, *stalled)
        await asyncio.sleep(100)
        await start(port, protocol, *others)
        resume(*stalled)
        await client
        assert {call.outcome for call in stalled + others} == {OK}
        assert max(call.duration_s for call in others) < PROMPTLY_S

    run_port(scenario)


@pytest.mark.ci
@PROTOCOLS
@METHODS
def test_waiting_read_evicts_only_as_many_slow_clients_as_it_must(
    protocol: str, method: Any
) -> None:
    async def scenario(port: PacedPort) -> None:
        slow: list[PacedCall] = []
        clients = []
        while port.memory.used_bytes < LIMIT * 5 / 8:
            slow.append(PacedCall(method, MIB, stalls_after_bytes=800 * KIB))
            clients.append(start(port, protocol, slow[-1]))
            await asyncio.sleep(0.2)
        read = PacedCall("KV.Range", LIMIT // 4)
        await start(port, protocol, read)
        assert (read.outcome, read.duration_s < ETCD_MAX_LAG_S + 1) == (OK, True)
        resume(*slow)
        await asyncio.gather(*clients)
        failed = [call for call in slow if call.outcome in TOLD_TO_RETRY]
        assert 0 < len(failed) < len(slow) / 2

    run_port(scenario)


def test_announced_requests_take_no_memory() -> None:
    async def scenario(port: PacedPort) -> None:
        announced = [PacedCall("KV.Put", MIB, stalls_after_bytes=5) for _ in range(20)]
        write = PacedCall("KV.Put", MIB)
        client = start(port, "grpc", *announced, write)
        await asyncio.sleep(PROMPTLY_S)
        assert (write.outcome, port.memory.used_bytes < MIB) == (OK, True)
        for call in announced:
            resume(call)
            await asyncio.sleep(PROMPTLY_S)
        await client
        assert {call.outcome for call in announced} == {OK}

    run_port(scenario)


@pytest.mark.ci
@PROTOCOLS
def test_newest_incomplete_requests_are_refused_at_the_limit(protocol: str) -> None:
    async def scenario(port: PacedPort) -> None:
        writes = [
            PacedCall("KV.Put", MIB, stalls_after_bytes=MIB, key=b"%d" % number)
            for number in range(20)
        ]
        client = start(port, protocol, *writes)
        await asyncio.sleep(1)
        for call in writes:
            resume(call)
            await asyncio.sleep(0.2)
        await client
        outcomes = [call.outcome for call in writes]
        assert outcomes[:10] + outcomes[-3:] == 10 * [OK] + 3 * [RESOURCE_EXHAUSTED]
        assert port.kv.written_keys == {call.key for call in writes if call.outcome == OK}

    run_port(scenario)


@pytest.mark.ci
def test_stalled_connection_with_many_reads_delays_others_only_once() -> None:
    async def scenario(port: PacedPort) -> None:
        stalled = [PacedCall("KV.Range", 4 * MIB, stalls_after_bytes=KIB) for _ in range(20)]
        client = start(port, "grpc", *stalled)
        await asyncio.sleep(1)
        read = PacedCall("KV.Range", MIB)
        await start(port, "grpc", read)
        assert (read.outcome, read.duration_s < 2 * ETCD_MAX_LAG_S + 1) == (OK, True)
        resume(*stalled)
        await client

    run_port(scenario)


@pytest.mark.ci
def test_slow_range_stream_outlasts_the_eviction_of_large_holders() -> None:
    async def scenario(port: PacedPort) -> None:
        stream = PacedCall("KV.RangeStream", 3 * PAGE_BYTES, bytes_per_s=10 * KIB)
        stalled = [PacedCall("KV.Range", 4 * MIB, stalls_after_bytes=KIB) for _ in range(6)]
        client = start(port, "grpc", *stalled)
        await start(port, "grpc", stream)
        resume(*stalled)
        await client
        assert stream.outcome == OK
        assert RESOURCE_EXHAUSTED in [call.outcome for call in stalled]

    run_port(scenario)


@pytest.mark.ci
def test_reads_that_share_a_fast_connection_are_not_slow() -> None:
    async def scenario(port: PacedPort) -> None:
        reads = [PacedCall("KV.Range", 8 * MIB) for _ in range(16)]
        await port.run_grpc(*reads, link_bytes_per_s=6 * MIB)
        assert {call.outcome for call in reads} == {OK}

    run_port(scenario, limit=128 * MIB)


@pytest.mark.ci
def test_json_stream_keeps_pace_within_a_long_line() -> None:
    async def scenario(port: PacedPort) -> None:
        client = start(port, "json", PacedCall("KV.RangeStream", PAGE_BYTES, bytes_per_s=SLOW))
        while not client.done():
            assert not any(account.is_slow() for account in port.memory.accounts)
            await asyncio.sleep(0.1)

    run_port(scenario)


def with_pool(test: Callable[[MemoryPool], Coroutine[Any, Any, None]]) -> Callable[[], None]:
    """Run a test with a pool of 128 MiB in virtual time."""

    async def main() -> None:
        async with asyncio.timeout(100):
            await test(MemoryPool(128 * MIB, asyncio.get_running_loop().time))

    def run() -> None:
        with asyncio.Runner(loop_factory=VirtualTimeLoop) as runner:
            runner.run(main())

    return run


def begin_response(account: MemoryAccount, size: int) -> MemoryAccount:
    account.resize_response(size)
    account.pool.begin_sending(account)
    account.begin_client_wait()
    return account


@with_pool
async def test_client_on_an_ordinary_link_is_waited_for_and_logged(pool: MemoryPool) -> None:
    pool.limit_bytes = 512 * MIB
    sender = begin_response(MemoryAccount(pool), 250 * MIB)
    with patch("dkv_services.etcd.memory.throttled_logger", Mock()) as logger:
        reservation = asyncio.create_task(pool.reserve(MemoryAccount(pool), 250 * MIB))
        for _ in range(21):  # At 100 Mbit/s.
            await asyncio.sleep(1)
            sender.record_transfer(12 * MIB)
    assert (sender.is_closed, reservation.done()) == (False, False)
    assert "a large read has waited" in logger.warning.call_args.args[0]
    sender.close()
    await reservation


@with_pool
async def test_read_does_not_wait_for_events_that_are_sent_after_it(pool: MemoryPool) -> None:
    async def read() -> None:
        for _ in range(60):
            await pool.reserve(reader, MIB)

    idle, reader, *watches = (MemoryAccount(pool) for _ in range(4))
    idle.charge(40 * MIB)
    for watch in watches:
        begin_response(watch, MIB)
    task = asyncio.create_task(read())
    for watch in 3 * watches:  # One of them is always sending.
        await asyncio.sleep(0.5)
        watch.record_transfer(MIB)
        watch.end_response()
        begin_response(watch, MIB)
    assert task.done()


@with_pool
async def test_write_that_would_not_fit_waits_for_a_response(pool: MemoryPool) -> None:
    sender = begin_response(MemoryAccount(pool), 100 * MIB)
    write = asyncio.create_task(pool.start_write(MemoryAccount(pool), 15 * MIB))
    await asyncio.sleep(1)
    assert not write.done()
    sender.close()
    await write


@with_pool
async def test_stalled_renewals_outlast_a_large_stalled_read(pool: MemoryPool) -> None:
    renewals = begin_response(MemoryAccount(pool), 12 * KIB)
    read = begin_response(MemoryAccount(pool), 60 * MIB)
    read.record_transfer(30 * MIB)
    await pool.reserve(MemoryAccount(pool), 60 * MIB)
    assert (renewals.is_closed, read.is_closed) == (False, True)


def test_eviction_of_a_slow_client_names_the_remedy_for_a_shared_link() -> None:
    pool = MemoryPool(LIMIT, clock := Mock(return_value=0))
    reader = MemoryAccount(pool, on_evict := Mock())
    reader.charge(LIMIT)
    reader.begin_client_wait()
    clock.return_value = 2 * ETCD_MAX_LAG_S
    MemoryAccount(pool).charge(1)
    assert "share a slow link, raise --etcd-memory-max" in on_evict.call_args.args[0]

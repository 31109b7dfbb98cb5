"""etcd's KV service on a `MemoryCluster`.

These tests cover what is specific to dkv: limits, pagination, permissions, lost responses, and the
cost of a call. `tests/system/etcd/` compares the ordinary responses with those of a real etcd.
"""

import asyncio
from collections.abc import Callable, Iterator
from typing import Any, get_type_hints
from unittest.mock import patch

import pytest

from dkv._ids import Address
from dkv._limits import KIB, MAX_LIST_BYTES, MAX_LIST_LIMIT, MAX_TXN_KEYS, MIB
from dkv._protocol.ops import Hash, Operation
from dkv._protocol.txn import TxnBody
from dkv.client import Code, Compacted, Do, Uncertain
from dkv.client._results import Response
from dkv.testing import MemoryCluster
from dkv_services.etcd.budgets import Budgets, ResourceAccount
from dkv_services.etcd.call import ITEM_OVERHEAD_BYTES, EtcdCall
from dkv_services.etcd.errors import INVALID_ARGUMENT, OUT_OF_RANGE, RESOURCE_EXHAUSTED, UNAVAILABLE
from dkv_services.etcd.handlers import kv
from dkv_services.etcd.node_view import NodeView
from dkv_services.etcd.proto import etcd_pb2 as pb
from dkv_services.etcd.scheduler import TASK_OWNER
from dkv_services.etcd.settings import PortSettings
from tests.support.backup.long_history import compact_keeping, read_long_history
from tests.support.etcd.handlers import (
    DENIED,
    CallError,
    PortFixture,
    as_port_client,
    expect_error,
    with_port,
)
from tests.support.etcd.messages import MessageDict, to_dict

MOD = pb.Compare.MOD
VALUE = pb.Compare.VALUE
BY_MOD = pb.RangeRequest.MOD
DESCEND = pb.RangeRequest.DESCEND
ALL_KEYS = {"key": b"\0", "range_end": b"\0"}
TIMED_OUT = UNAVAILABLE, "etcdserver: request timed out"
COMPACTED = OUT_OF_RANGE, "etcdserver: mvcc: required revision has been compacted"
INTERRUPTED = (
    UNAVAILABLE,
    "etcdserver: dkv: a concurrent compaction interrupted the read; try again",
)


class RecordingCall(EtcdCall):
    """Records the operations that it sends, and runs a hook after each."""

    def __init__(self, node: NodeView, kv: Any, timeout: float) -> None:
        super().__init__(node, kv, timeout=timeout)
        self.ops: list[str] = []
        self.after_request: Callable[[], object] = lambda: None

    async def execute(self, op: Operation | TxnBody) -> Response:
        self.ops.append("txn" if isinstance(op, TxnBody) else op.kind.name)
        try:
            return await super().execute(op)
        finally:
            self.after_request()


class KvFixture:
    """Runs handlers synchronously. `admin` is a dkv client that bypasses the etcd port."""

    def __init__(self, cluster: MemoryCluster, runner: asyncio.Runner) -> None:
        self.cluster = cluster
        self.run = runner.run
        self.admin = cluster.client()
        self.clients = [as_port_client(cluster.async_client())]
        self.node = NodeView(self.clients[0], PortSettings("n1", "", Address("", 0)))
        self.run(self.node.initialize())
        self.call = RecordingCall(self.node, self.node.kv, 30)

    def act_as(self, **options: Any) -> None:
        self.clients.append(as_port_client(self.cluster.async_client(**options)))
        self.call = RecordingCall(self.node, self.clients[-1], 30)

    def invoke(self, handler: Any, **fields: Any) -> Any:
        """Call a handler with a request that has these fields, and return its response."""
        return self.run(self._invoke(handler, fields))

    def error(self, handler: Any, **fields: Any) -> CallError:
        """Like `invoke`, but expect an error and return it."""
        return self.run(expect_error(self._invoke(handler, fields)))

    async def _invoke(self, handler: Any, fields: MessageDict) -> Any:
        self.call.ops.clear()
        # Release the memory that was charged for the previous response.
        self.call.account.end_response()
        request_type = get_type_hints(handler)["request"]
        return await handler(self.call, request_type(**fields))

    def fill(self, count: int, value: bytes = b"") -> list[bytes]:
        keys = [b"k/%05d" % number for number in range(count)]
        step = 1 if len(value) > KIB else 128
        for first in range(0, count, step):
            self.admin.txn(then=[Do.put(key, value) for key in keys[first : first + step]])
        return keys


@pytest.fixture
def port() -> Iterator[KvFixture]:
    with MemoryCluster() as cluster, asyncio.Runner() as runner:
        port = KvFixture(cluster, runner)
        yield port
        for client in port.clients:
            runner.run(client.close())


def put(key: bytes, value: bytes = b"", **options: Any) -> MessageDict:
    return {"request_put": {"key": key, "value": value, **options}}


def get(key: bytes, **options: Any) -> MessageDict:
    return {"request_range": {"key": key, **options}}


def delete(key: bytes, **options: Any) -> MessageDict:
    return {"request_delete_range": {"key": key, **options}}


def get_keys(response: pb.RangeResponse) -> list[bytes]:
    return [pair.key for pair in response.kvs]


# -- ranges ---------------------------------------------------------------------------------------
def test_multi_page_range_is_one_response(port: KvFixture) -> None:
    keys = port.fill(7, b"x" * 400 * KIB)
    for options, expected, more in (
        ({}, keys, False),
        ({"limit": 4}, keys[:4], True),
        ({"limit": 7}, keys, False),
        ({"limit": 2, "sort_target": BY_MOD, "sort_order": DESCEND}, keys[:-3:-1], True),
        ({"limit": 2, "min_mod_revision": 6}, keys[4:6], True),
        ({"limit": 3, "max_mod_revision": 4}, keys[:3], False),
    ):
        response = port.invoke(kv.range_, **ALL_KEYS, **options)
        assert (get_keys(response), response.more, response.count) == (expected, more, 7)
        assert len(port.call.ops) > 1


@pytest.mark.parametrize("is_old", [False, True])
def test_few_items_of_a_sorted_range_need_only_their_own_values(
    port: KvFixture, monkeypatch: pytest.MonkeyPatch, is_old: bool
) -> None:
    monkeypatch.setattr("dkv_services.etcd.handlers.ranges._VALUES_PER_REQUEST", 2)
    keys = port.fill(20, b"x" * 400 * KIB)
    lease = port.admin.lease_grant(60)
    port.admin.put(keys[0], "on the first page")
    port.admin.put(keys[10], "leased", lease=lease)
    revision = port.admin.put(keys[-1], "newest").mod_revision

    def change_them() -> None:
        port.admin.put(keys[10], "later")
        port.admin.delete(keys[-1])

    if is_old:
        change_them()
    port.call.after_request = change_them
    options = {"limit": 3, "sort_target": BY_MOD, "sort_order": DESCEND}
    response = port.invoke(kv.range_, **ALL_KEYS, **options, revision=revision if is_old else 0)
    assert [(pair.key, pair.value, pair.lease) for pair in response.kvs] == [
        (keys[-1], b"newest", 0),
        (keys[10], b"leased", lease),
        (keys[0], b"on the first page", 0),
    ]
    assert (response.more, response.count) == (True, 20)
    assert port.call.ops == ["list"] * 4  # Two pages, and the values that the second lacks.
    kept_bytes = sum(len(pair.key + pair.value) + ITEM_OVERHEAD_BYTES for pair in response.kvs)
    assert port.call.account.response_bytes == kept_bytes


def test_range_that_is_sorted_by_value_reads_all_values(
    port: KvFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dkv_services.etcd.handlers.ranges._VALUES_PER_REQUEST", 2)
    keys = port.fill(7, b"x" * 400 * KIB)
    port.admin.put(keys[-1], "a")
    response = port.invoke(kv.range_, **ALL_KEYS, limit=1, sort_target=pb.RangeRequest.VALUE)
    assert get_keys(response) == keys[-1:]


async def read_stream(call: EtcdCall, request: pb.RangeRequest) -> list[pb.RangeResponse]:
    """Collect a `RangeStream`, and check that the call reads and holds one page at a time."""
    assert isinstance(call, RecordingCall)
    parts = []
    async for response in kv.range_stream(call, request):
        parts.append(response.range_response)
        assert len(call.ops) == len(parts)
        value_bytes = sum(len(pair.value) for pair in response.range_response.kvs)
        assert value_bytes <= call.account.used_bytes < 2 * MAX_LIST_BYTES
        call.account.end_response()
    return parts


@pytest.mark.ci
def test_range_stream_merges_into_range_response(port: KvFixture) -> None:
    keys = port.fill(7, b"x" * 400 * KIB)
    variants: list[MessageDict] = [
        *({"limit": limit} for limit in (-1, 0, 3, 4, 7, 8)),
        {"revision": 4},
        {"revision": 4, "limit": 5},
        {"keys_only": True},
        {"count_only": True, "limit": 1},
        {"key": keys[1], "range_end": b""},
        {"key": keys[1], "range_end": keys[0]},
        {"key": b"z"},
    ]
    for options in variants:
        *parts, last = port.invoke(read_stream, **ALL_KEYS | options)
        assert all(list(to_dict(part)) == ["kvs"] for part in parts)
        merged = pb.RangeResponse()
        for part in *parts, last:
            merged.MergeFrom(part)
        assert merged == port.invoke(kv.range_, **ALL_KEYS | options), options


def test_range_stream_shows_one_revision_or_fails(port: KvFixture) -> None:
    keys = port.fill(7, b"x" * 400 * KIB)
    port.call.after_request = lambda: port.admin.delete(keys[-1])
    parts = port.invoke(read_stream, **ALL_KEYS)
    assert [key for part in parts for key in get_keys(part)] == keys
    assert parts[-1].header.revision == parts[-1].kvs[-1].mod_revision
    port.call.after_request = lambda: port.admin.compact(
        revision=port.admin.put(b"other", b"").mod_revision
    )
    assert port.error(read_stream, **ALL_KEYS) == COMPACTED


def test_range_stream_checks_options_and_permissions(port: KvFixture) -> None:
    assert port.error(read_stream).code == INVALID_ARGUMENT
    assert "sort orders" in port.error(read_stream, **ALL_KEYS, sort_order=DESCEND).message
    assert "revision filters" in port.error(read_stream, **ALL_KEYS, min_mod_revision=1).message
    port.act_as(name="web", read=["k/"])
    assert port.invoke(read_stream, key=b"k/", range_end=b"k0")
    assert port.error(read_stream, **ALL_KEYS) == DENIED


@pytest.mark.ci
def test_limit_may_exceed_page_size(port: KvFixture) -> None:
    keys = port.fill(MAX_LIST_LIMIT + 2)
    response = port.invoke(kv.range_, **ALL_KEYS, limit=MAX_LIST_LIMIT + 1)
    assert (get_keys(response), response.more, response.count) == (keys[:-1], True, len(keys))


def test_more_flag_ignores_keys_created_after_revision(port: KvFixture) -> None:
    revision = port.invoke(kv.put, key=b"a").header.revision
    port.invoke(kv.put, key=b"b")
    response = port.invoke(kv.range_, **ALL_KEYS, limit=1, revision=revision)
    assert (get_keys(response), response.more, response.count) == ([b"a"], False, 1)


def test_header_has_revision_of_first_page(port: KvFixture) -> None:
    keys = port.fill(4, b"x" * 600 * KIB)
    port.call.after_request = lambda: port.admin.put(keys[-1], "new")
    response = port.invoke(kv.range_, **ALL_KEYS)
    assert response.header.revision == response.kvs[-1].mod_revision == 5


def test_latest_range_restarts_after_compaction(port: KvFixture) -> None:
    keys = port.fill(4, b"x" * 600 * KIB)

    def compact_once() -> None:
        if len(port.call.ops) == 1:
            port.admin.put(keys[-1], "new")
            port.cluster.compact()

    port.call.after_request = compact_once
    response = port.invoke(kv.range_, **ALL_KEYS)
    assert (get_keys(response), response.kvs[-1].value) == (keys, b"new")
    assert port.error(kv.range_, **ALL_KEYS, revision=response.header.revision) == COMPACTED


def test_only_a_read_that_names_a_revision_fails_as_compacted(port: KvFixture) -> None:
    port.fill(4, b"x" * 600 * KIB)
    revision = port.admin.put(b"other", b"").mod_revision
    port.call.after_request = lambda: port.admin.compact(
        revision=port.admin.put(b"other", b"").mod_revision
    )
    read = get(**ALL_KEYS)
    assert port.error(kv.txn, success=[get(**ALL_KEYS, revision=revision)]) == COMPACTED
    assert port.error(kv.range_, **ALL_KEYS) == INTERRUPTED
    assert port.error(kv.txn, success=[{"request_txn": {"success": [read]}}]) == INTERRUPTED
    assert port.error(kv.txn, success=[read], failure=[put(b"k")]) == INTERRUPTED
    assert port.error(kv.txn, success=[read], failure=[get(b"k", revision=1)]) == INTERRUPTED
    assert port.error(kv.txn, success=[put(b"k"), read]) == TIMED_OUT


def test_compaction_can_also_interrupt_the_first_page_of_a_transaction(port: KvFixture) -> None:
    old_read = {"request_txn": {"success": [get(b"k", revision=1)]}}
    with patch.object(port.call.kv, "execute", side_effect=Compacted(Code.COMPACTED, "gone")):
        assert port.error(kv.txn, success=[get(**ALL_KEYS)]) == INTERRUPTED
        assert port.error(kv.txn, success=[get(**ALL_KEYS), old_read]) == COMPACTED


def test_bounds_may_be_longer_than_any_key(port: KvFixture) -> None:
    longest = b"a" * 4096
    last = b"\xff" * 4096
    for key in longest, b"b", last:
        port.invoke(kv.put, key=key)
    assert get_keys(port.invoke(kv.range_, key=longest + b"\0", range_end=b"\0")) == [b"b", last]
    assert get_keys(port.invoke(kv.range_, key=b"a", range_end=longest + b"\0")) == [longest]
    for key in longest, last:
        assert get_keys(port.invoke(kv.range_, key=key, keys_only=True)) == [key]
        assert port.invoke(kv.range_, key=key + b"x").count == 0
        assert port.invoke(kv.delete_range, key=key + b"x").deleted == 0
        assert port.invoke(kv.txn, compare=[{"key": key + b"x", "version": 0}]).succeeded
    assert port.error(kv.put, key=longest + b"x") == (
        INVALID_ARGUMENT,
        "etcdserver: key is too long (4097 bytes): dkv's limit is 4096 bytes",
    )


@pytest.mark.ci
def test_range_is_charged_only_for_items_within_limit(port: KvFixture) -> None:
    keys = port.fill(12, b"x" * 600 * KIB)
    port.node.singleton(Budgets).memory.limit_bytes = 6_000 * KIB
    assert get_keys(port.invoke(kv.range_, **ALL_KEYS, limit=1, sort_order=DESCEND)) == keys[-1:]
    assert "--etcd-memory-max" in port.error(kv.range_, **ALL_KEYS).message


@pytest.mark.ci
def test_response_size_is_limited(port: KvFixture) -> None:
    port.fill(3, b"x" * 800 * KIB)
    port.node.singleton(Budgets).memory.limit_bytes = 16 * MIB
    code, message = port.error(kv.txn, success=[put(b"a"), *[{"request_range": ALL_KEYS}] * 127])
    assert code == RESOURCE_EXHAUSTED
    assert "the write was applied, but the response exceeds dkv's limit of 8 MiB" in message


def fill_memory(port: KvFixture) -> ResourceAccount:
    """Return the account of an unread response that takes nearly all memory."""
    slow = EtcdCall(port.node, port.node.kv).account
    slow.charge(slow.budget.memory.limit_bytes - MIB)
    slow.budget.memory.begin_sending(slow)
    return slow


def test_read_that_waits_for_memory_keeps_no_result(port: KvFixture) -> None:
    async def read_behind_slow_client() -> pb.RangeResponse:
        slow = fill_memory(port)
        read = asyncio.create_task(kv.range_(port.call, pb.RangeRequest(key=b"k")))
        while not (slow.budget.memory.exclusive_reader or read.done()):
            await asyncio.sleep(0)
        await port.node.kv.put(b"k", b"newer")
        slow.close()
        return await read

    port.admin.put(b"k", bytes(100 * KIB))
    assert port.run(read_behind_slow_client()).kvs[0].value == b"newer"
    assert port.call.account.used_bytes < KIB


def test_txn_that_lists_keys_waits_for_memory_before_it_writes(port: KvFixture) -> None:
    async def write_behind_slow_client() -> None:
        slow = fill_memory(port)
        request = pb.TxnRequest(success=[put(b"k"), {"request_range": ALL_KEYS}])
        write = asyncio.create_task(kv.txn(port.call, request))
        await asyncio.sleep(0)
        assert not port.call.ops
        slow.close()
        assert (await write).succeeded

    port.run(write_behind_slow_client())
    assert port.call.account.used_bytes < 10 * KIB


# -- writes ---------------------------------------------------------------------------------------
def test_concurrent_writes_share_log_entry_but_have_distinct_revisions(port: KvFixture) -> None:
    keys = port.fill(10)

    async def write() -> list[Any]:
        swap = pb.TxnRequest(
            compare=[{"key": b"s", "target": MOD}], success=[put(b"s")], failure=[get(b"s")]
        )
        return await asyncio.gather(
            kv.txn(port.call, swap),
            *[kv.put(port.call, pb.PutRequest(key=key)) for key in keys[:5]],
            *[kv.delete_range(port.call, pb.DeleteRangeRequest(key=key)) for key in keys[5:]],
        )

    # A client's first write takes an extra log entry, to open a session.
    first = port.invoke(kv.put, key=b"opens the session").header.revision + 1
    entries = port.admin.execute(Hash()).result[0]
    revisions = [response.header.revision for response in port.run(write())]
    assert revisions == [*range(first, first + 11)]
    assert port.admin.execute(Hash()).result[0] - entries <= 2  # One for puts, one for deletions.


def test_compare_and_swap_is_a_plain_write_unless_it_fails(port: KvFixture) -> None:
    def swap(revision: int, op: MessageDict) -> pb.TxnResponse:
        compare = {"key": b"k", "target": MOD, "mod_revision": revision}
        return port.invoke(kv.txn, compare=[compare], success=[op], failure=[get(b"k")])

    (put_response,) = swap(0, put(b"k", b"1")).responses
    assert to_dict(put_response) == {"response_put": {"header": {"revision": 2}}}
    assert port.call.ops == ["put"]
    failed = swap(1, delete(b"k"))
    assert not failed.succeeded
    assert failed.responses[0].response_range.kvs[0].value == b"1"
    assert swap(2, delete(b"k")).responses[0].response_delete_range.deleted == 1
    assert port.call.ops == ["delete"]
    assert swap(0, delete(b"k")).responses[0].response_delete_range.deleted == 0


def test_txn_with_put_returns_large_reads(port: KvFixture) -> None:
    keys = port.fill(3, b"x" * 600 * KIB)
    response = port.invoke(kv.txn, success=[*map(get, keys), put(keys[2], b"new"), get(keys[2])])
    ranges = [op.response_range for op in response.responses if op.HasField("response_range")]
    assert [len(result.kvs[0].value) for result in ranges] == [600 * KIB] * 3 + [3]


def test_full_txn_supports_prev_kv_on_every_put(port: KvFixture) -> None:
    keys = port.fill(128, b"old")
    response = port.invoke(kv.txn, success=[put(key, b"new", prev_kv=True) for key in keys])
    before = [op.response_put.prev_kv for op in response.responses]
    assert [(pair.key, pair.value) for pair in before] == [(key, b"old") for key in keys]


def test_duplicate_key_is_rejected_in_untaken_branch(port: KvFixture) -> None:
    nested = {"request_txn": {"failure": [delete(b"a", range_end=b"c")]}}
    for ops in [put(b"b"), put(b"b")], [put(b"b"), nested], [nested, put(b"b")]:
        assert "duplicate key" in port.error(kv.txn, failure=ops).message
    assert port.invoke(kv.txn, failure=[nested, put(b"c")]).succeeded


@pytest.mark.ci
def test_large_deletion_takes_one_revision_per_4096_keys(port: KvFixture) -> None:
    keys = port.fill(2 * MAX_TXN_KEYS + 1)
    before = port.invoke(kv.put, key=b"z").header.revision
    response = port.invoke(kv.delete_range, key=keys[0], range_end=keys[MAX_TXN_KEYS])
    assert (response.deleted, response.header.revision) == (MAX_TXN_KEYS, before + 1)
    response = port.invoke(kv.delete_range, key=b"k/", range_end=b"k0", prev_kv=True)
    assert (response.deleted, response.header.revision) == (MAX_TXN_KEYS + 1, before + 3)
    assert [pair.key for pair in response.prev_kvs] == keys[MAX_TXN_KEYS:]
    assert get_keys(port.invoke(kv.range_, **ALL_KEYS)) == [b"z"]


@pytest.mark.ci
def test_range_of_long_keys_is_deleted_in_batches_but_not_in_a_txn(port: KvFixture) -> None:
    keys = [(b"k/%03d" % number).ljust(4_000, b"x") for number in range(300)]
    for start in range(0, len(keys), 100):
        before = port.invoke(kv.txn, success=map(put, keys[start : start + 100])).header.revision
    code, message = port.error(kv.txn, success=[delete(b"k/", range_end=b"k0")])
    assert code == INVALID_ARGUMENT
    assert "outside a transaction" in message
    response = port.invoke(kv.delete_range, key=b"k/", range_end=b"k0", prev_kv=True)
    assert (response.deleted, response.header.revision) == (len(keys), before + 2)
    assert [pair.key for pair in response.prev_kvs] == keys


@pytest.mark.ci
def test_batched_deletion_includes_concurrently_added_keys(port: KvFixture) -> None:
    keys = port.fill(MAX_TXN_KEYS + 1)
    port.call.after_request = lambda: len(port.call.ops) == 2 and port.admin.put(keys[0] + b"+", "")
    assert port.invoke(kv.delete_range, **ALL_KEYS).deleted == len(keys) + 1


@pytest.mark.ci
def test_deletion_batch_may_end_with_maximum_length_key(port: KvFixture) -> None:
    keys = port.fill(MAX_TXN_KEYS)
    port.admin.put(keys[-2].ljust(4096, b"x"), "")
    assert port.invoke(kv.delete_range, **ALL_KEYS).deleted == len(keys) + 1


def test_value_may_equal_a_lowered_size_limit(port: KvFixture) -> None:
    too_large = (INVALID_ARGUMENT, "etcdserver: request is too large")
    limits = port.node.cluster_info.limits
    assert port.error(kv.put, key=b"k", value=b"x" * limits["value_bytes_max"]) == too_large
    limits["value_bytes_max"] = KIB
    port.invoke(kv.put, key=b"k", value=b"x" * KIB)
    assert port.error(kv.put, key=b"k", value=b"x" * (KIB + 1)) == too_large


def test_failed_compare_and_swap_ignores_missing_lease(port: KvFixture) -> None:
    compare = {"key": b"k", "target": MOD, "mod_revision": 9}
    assert not port.invoke(kv.txn, compare=[compare], success=[put(b"k", lease=7)]).succeeded


@pytest.mark.parametrize("innermost", [put(b"k"), get(b"k")])
def test_txn_nesting_is_limited_to_16_levels(port: KvFixture, innermost: MessageDict) -> None:
    ops = [innermost]
    for _ in range(15):
        ops = [{"request_txn": {"success": ops}}]
    assert port.invoke(kv.txn, success=ops).succeeded
    code, message = port.error(kv.txn, success=[{"request_txn": {"success": ops}}])
    assert code == INVALID_ARGUMENT
    assert "dkv's limits (16 nesting levels" in message


# -- lost responses -------------------------------------------------------------------------------
def test_write_with_lost_response_is_applied_once(port: KvFixture) -> None:
    port.invoke(kv.put, key=b"k", value=b"old")
    port.cluster.lose_responses(1)
    compare = {"key": b"k", "target": VALUE, "value": b"old"}
    response = port.invoke(kv.txn, compare=[compare], success=[put(b"k", prev_kv=True), get(b"k")])
    assert response.responses[0].response_put.prev_kv.value == b"old"
    assert response.responses[1].response_range.kvs[0].version == 2


def test_compare_and_swap_with_unknown_outcome_is_not_retried_as_txn(port: KvFixture) -> None:
    swap = {"compare": [{"key": b"k", "target": MOD}], "success": [put(b"k")]}
    error = Uncertain(Code.TIMEOUT, "no response", "unknown")
    with patch.object(port.call.kv, "execute", side_effect=error):
        assert port.error(kv.txn, **swap) == TIMED_OUT
    assert port.call.ops == ["put"]


def test_failure_after_write_is_reported_as_timeout(port: KvFixture) -> None:
    port.invoke(kv.put, key=b"k")
    port.call.after_request = port.cluster.compact
    assert port.error(kv.put, key=b"k", prev_kv=True) == TIMED_OUT
    assert port.error(kv.delete_range, key=b"k", prev_kv=True) == TIMED_OUT
    assert port.admin.get("k") is None


# -- permissions ----------------------------------------------------------------------------------
def test_call_needs_permissions_only_for_its_own_keys(port: KvFixture) -> None:
    port.act_as(name="web", write=["web/"], read=["config/"])
    port.invoke(kv.put, key=b"web/a")
    assert port.invoke(kv.put, key=b"web/a", prev_kv=True).prev_kv.version == 1
    assert port.invoke(kv.range_, key=b"config/b", range_end=b"config/a", revision=2).count == 0
    assert port.invoke(kv.txn).header.revision == 3
    response = port.invoke(kv.delete_range, key=b"web/", range_end=b"web0", prev_kv=True)
    assert [pair.key for pair in response.prev_kvs] == [b"web/a"]

    swap = {"compare": [{"key": b"web/a", "target": MOD}], "success": [put(b"web/a")]}
    assert port.error(kv.txn, **swap, failure=[get(b"secret")]) == DENIED
    assert port.error(kv.txn, compare=[{"key": b"secret", "version": -1}]) == DENIED
    assert port.error(kv.put, key=b"config/a") == DENIED
    assert port.error(kv.range_, key=b"secret") == DENIED
    assert port.error(kv.range_, **ALL_KEYS, count_only=True) == DENIED
    assert port.error(kv.delete_range, **ALL_KEYS) == DENIED
    assert port.error(kv.compact, revision=2) == DENIED


def test_a_reader_may_send_a_transaction_without_writes(port: KvFixture) -> None:
    port.act_as(name="viewer", role="reader")
    assert port.invoke(kv.txn, success=[get(b"k")]).succeeded
    assert port.error(kv.txn, failure=[put(b"k")]) == DENIED


def test_a_revision_is_compacted_only_once(port: KvFixture) -> None:
    port.invoke(kv.put, key=b"k")
    for revision in 1, 2:
        assert port.invoke(kv.compact, revision=revision).header.revision == 2
        assert port.error(kv.compact, revision=revision) == COMPACTED
    assert "future revision" in port.error(kv.compact, revision=3).message


@pytest.mark.parametrize(("revision", "floor"), [(-1, 0), (0, 0), (3, 3), (4, 4), (5, 5)])
def test_compaction_erases_the_long_history_even_if_it_reports_an_error(
    port: KvFixture, revision: int, floor: int
) -> None:
    for written in range(2, 6):
        port.admin.put("secret", str(written))
    compact_keeping(port.admin, 4)
    assert port.error(kv.range_, key=b"secret", revision=3) == COMPACTED
    if revision > 4:
        port.invoke(kv.compact, revision=revision)
    else:
        assert port.error(kv.compact, revision=revision) == COMPACTED
    history = read_long_history(port.admin)
    assert history["floors"] == [["", floor]]
    assert history["versions"][-1][1] == max(floor, 2)


@pytest.mark.parametrize("port_count", [1, 3])
def test_only_one_of_several_equal_compactions_succeeds(port_count: int) -> None:
    @with_port
    async def scenario(port: PortFixture) -> None:
        calls = [port.new_call() for _ in range(port_count)]
        for call in calls:
            revision = (await kv.put(call, pb.PutRequest(key=b"k"))).header.revision
        request = pb.CompactionRequest(revision=revision)
        # With a time slice of zero, the port's messages leave after every step of a task.
        with patch("dkv_services.etcd.scheduler.SLICE_S", 0):
            TASK_OWNER.set(port.call.account)
            outcomes = await asyncio.gather(
                *[kv.compact(call, request) for call in 4 * calls], return_exceptions=True
            )
        errors = [(error.code, error.message) for error in outcomes if isinstance(error, Exception)]
        assert errors == (len(outcomes) - 1) * [COMPACTED]

    scenario()

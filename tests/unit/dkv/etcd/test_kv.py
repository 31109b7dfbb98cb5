"""etcd's KV service on a `MemoryCluster`: what a comparison with etcd cannot show.

That is dkv's limits and pages, rights, lost answers, and what a call costs the nodes.
`tests/system/etcd/` compares the ordinary answers with those of etcd.
"""

import asyncio
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from dkv.client import Do, RequestError, Response
from dkv.etcd.budgets import BudgetLimits, Budgets
from dkv.etcd.call import Call, Message
from dkv.etcd.errors import EtcdError, etcd_error
from dkv.etcd.node_view import NodeView
from dkv.etcd.services import kv
from dkv.etcd.settings import PortSettings
from dkv.ids import Address
from dkv.limits import KIB, MAX_LIST_LIMIT, MAX_TXN_KEYS
from dkv.testing import MemoryCluster

# targets of a compare
MOD = 2
VALUE = 3
BY_MOD = 3
DESCEND = 2
ALL = {"key": b"\0", "range_end": b"\0"}
DENIED = 7, "etcdserver: permission denied"
TIMED_OUT = 14, "etcdserver: request timed out"
COMPACTED = 11, "etcdserver: mvcc: required revision has been compacted"


class SeenCall(Call):
    """Notes the operations that it sends, and lets another client act after each."""

    def __init__(self, node: NodeView, kv: Any, timeout: float) -> None:
        super().__init__(node, kv, timeout=timeout)
        self.ops: list[str] = []
        self.meanwhile: Callable[[], object] = lambda: None

    async def ask(self, op: str, **arguments: Any) -> Response:
        self.ops.append(op)
        try:
            return await super().ask(op, **arguments)
        finally:
            self.meanwhile()


class Port:
    """Calls handlers as the server does. `admin` is a client of dkv itself."""

    def __init__(self, cluster: MemoryCluster, runner: asyncio.Runner) -> None:
        self.cluster = cluster
        self.run = runner.run
        self.admin = cluster.client()
        self.clients = [cluster.async_client()]
        self.node = NodeView(self.clients[0], PortSettings("n1", "", Address("", 0)))
        self.run(self.node.begin())
        self.call = SeenCall(self.node, self.node.kv, 30)

    def act_as(self, **options: Any) -> None:
        self.clients.append(self.cluster.async_client(**options))
        self.call = SeenCall(self.node, self.clients[-1], 30)

    def ask(self, handler: Any, **request: Any) -> Message:
        self.call.ops.clear()
        self.call.account.resize_response(0)
        response: Message = self.run(handler(self.call, request))
        return response

    def error(self, handler: Any, **request: Any) -> tuple[int, str]:
        with pytest.raises((EtcdError, RequestError)) as caught:
            self.ask(handler, **request)
        error = caught.value if isinstance(caught.value, EtcdError) else etcd_error(caught.value)
        return error.code, error.message

    def fill(self, count: int, value: bytes = b"") -> list[bytes]:
        keys = [b"k/%05d" % number for number in range(count)]
        step = 1 if len(value) > KIB else 128
        for first in range(0, count, step):
            self.admin.txn(then=[Do.put(key, value) for key in keys[first : first + step]])
        return keys


@pytest.fixture
def port() -> Iterator[Port]:
    with MemoryCluster() as cluster, asyncio.Runner() as runner:
        port = Port(cluster, runner)
        yield port
        assert not port.node.part(Budgets).in_flight.total()
        for client in port.clients:
            runner.run(client.close())


def put(key: bytes, value: bytes = b"", **options: Any) -> Message:
    return {"request_put": {"key": key, "value": value, **options}}


def get(key: bytes, **options: Any) -> Message:
    return {"request_range": {"key": key, **options}}


def delete(key: bytes, **options: Any) -> Message:
    return {"request_delete_range": {"key": key, **options}}


def keys_of(response: Message, field: str = "kvs") -> list[bytes]:
    return [pair["key"] for pair in response[field]]


# -- ranges ---------------------------------------------------------------------------------------
def test_a_range_of_several_pages_is_one_reply(port: Port) -> None:
    keys = port.fill(7, b"x" * 400 * KIB)
    for options, expected, more in (
        ({}, keys, False),
        ({"limit": 4}, keys[:4], True),
        ({"limit": 7}, keys, False),
        ({"limit": 2, "sort_target": BY_MOD, "sort_order": DESCEND}, keys[:-3:-1], True),
        ({"limit": 2, "min_mod_revision": 6}, keys[4:6], True),
        ({"limit": 3, "max_mod_revision": 4}, keys[:3], False),
    ):
        reply = port.ask(kv.range_, **ALL, **options)
        assert (keys_of(reply), reply["more"], reply["count"]) == (expected, more, 7)
        assert len(port.call.ops) > 1


def test_a_limit_may_exceed_that_of_a_page(port: Port) -> None:
    keys = port.fill(MAX_LIST_LIMIT + 2)
    reply = port.ask(kv.range_, **ALL, limit=MAX_LIST_LIMIT + 1)
    assert (keys_of(reply), reply["more"], reply["count"]) == (keys[:-1], True, len(keys))


def test_a_key_that_was_created_later_is_not_more(port: Port) -> None:
    revision = port.ask(kv.put, key=b"a")["header"]["revision"]
    port.ask(kv.put, key=b"b")
    reply = port.ask(kv.range_, **ALL, limit=1, revision=revision)
    assert (keys_of(reply), reply["more"], reply["count"]) == ([b"a"], False, 1)


def test_the_header_has_the_revision_that_the_pages_show(port: Port) -> None:
    keys = port.fill(4, b"x" * 600 * KIB)
    port.call.meanwhile = lambda: port.admin.put(keys[-1], "new")
    reply = port.ask(kv.range_, **ALL)
    assert reply["header"]["revision"] == reply["kvs"][-1]["mod_revision"] == 5


def test_a_range_of_the_present_begins_again_after_a_compaction(port: Port) -> None:
    keys = port.fill(4, b"x" * 600 * KIB)

    def compact_once() -> None:
        if len(port.call.ops) == 1:
            port.admin.put(keys[-1], "new")
            port.cluster.compact()

    port.call.meanwhile = compact_once
    reply = port.ask(kv.range_, **ALL)
    assert (keys_of(reply), reply["kvs"][-1]["value"]) == (keys, b"new")
    assert port.error(kv.range_, **ALL, revision=reply["header"]["revision"]) == COMPACTED


def test_bounds_may_be_longer_than_any_key(port: Port) -> None:
    longest = b"a" * 4096
    last = b"\xff" * 4096
    for key in longest, b"b", last:
        port.ask(kv.put, key=key)
    assert keys_of(port.ask(kv.range_, key=longest + b"\0", range_end=b"\0")) == [b"b", last]
    assert keys_of(port.ask(kv.range_, key=b"a", range_end=longest + b"\0")) == [longest]
    for key in longest, last:
        assert keys_of(port.ask(kv.range_, key=key, keys_only=True)) == [key]
        assert port.ask(kv.range_, key=key + b"x")["count"] == 0
        assert port.ask(kv.delete_range, key=key + b"x")["deleted"] == 0
        assert port.ask(kv.txn, compare=[{"key": key + b"x", "version": 0}])["succeeded"]
    assert port.error(kv.put, key=longest + b"x") == (
        3,
        "etcdserver: key is too long: dkv's limit is 4096 bytes",
    )


def test_ranges_are_charged_to_their_user_and_a_limit_needs_little(port: Port) -> None:
    keys = port.fill(12, b"x" * 600 * KIB)
    port.node.part(Budgets).limits = BudgetLimits(user_bytes=3000 * KIB)
    assert keys_of(port.ask(kv.range_, **ALL, limit=1, sort_order=DESCEND)) == keys[-1:]
    assert not port.call.account.is_closed
    port.ask(kv.range_, **ALL)
    assert port.call.account.is_closed


@pytest.mark.slow
def test_a_reply_has_a_limit(port: Port) -> None:
    port.fill(3, b"x" * 800 * KIB)
    code, message = port.error(kv.txn, success=[put(b"a"), *[{"request_range": ALL}] * 127])
    assert code == 8
    assert "the write was done, but the reply exceeds dkv's limit of 256 MiB" in message


# -- writes ---------------------------------------------------------------------------------------
def test_calls_of_one_moment_share_an_entry_and_each_has_its_own_revision(port: Port) -> None:
    keys = port.fill(10)

    async def write() -> list[Message]:
        swap = [{"key": b"s", "target": MOD}], [put(b"s")], [get(b"s")]
        return await asyncio.gather(
            kv.txn(port.call, dict(zip(("compare", "success", "failure"), swap, strict=True))),
            *[kv.put(port.call, {"key": key}) for key in keys[:5]],
            *[kv.delete_range(port.call, {"key": key}) for key in keys[5:]],
        )

    first = port.ask(kv.put, key=b"opens the session")["header"]["revision"] + 1
    entries = port.admin.state_hash()["index"]
    revisions = [reply["header"]["revision"] for reply in port.run(write())]
    assert revisions == [*range(first, first + 11)]
    assert port.admin.state_hash()["index"] - entries <= 2  # the puts, and the deletions


def test_compare_and_swap_is_a_plain_write_unless_it_fails(port: Port) -> None:
    def swap(revision: int, op: Message) -> Message:
        compare = {"key": b"k", "target": MOD, "mod_revision": revision}
        return port.ask(kv.txn, compare=[compare], success=[op], failure=[get(b"k")])

    assert swap(0, put(b"k", b"1"))["responses"] == [{"response_put": {"header": {"revision": 2}}}]
    assert port.call.ops == ["put"]
    failed = swap(1, delete(b"k"))
    assert not failed["succeeded"]
    assert failed["responses"][0]["response_range"]["kvs"][0]["value"] == b"1"
    assert swap(2, delete(b"k"))["responses"][0]["response_delete_range"]["deleted"] == 1
    assert port.call.ops == ["delete"]
    assert swap(0, delete(b"k"))["responses"][0]["response_delete_range"]["deleted"] == 0


def test_large_reads_beside_a_put_are_answered(port: Port) -> None:
    keys = port.fill(3, b"x" * 600 * KIB)
    reply = port.ask(kv.txn, success=[*map(get, keys), put(keys[2], b"new"), get(keys[2])])
    found = [each["response_range"] for each in reply["responses"] if "response_range" in each]
    assert [len(each["kvs"][0]["value"]) for each in found] == [600 * KIB] * 3 + [3]


def test_every_put_of_a_full_transaction_may_ask_for_its_previous_pair(port: Port) -> None:
    keys = port.fill(128, b"old")
    reply = port.ask(kv.txn, success=[put(key, b"new", prev_kv=True) for key in keys])
    before = [each["response_put"]["prev_kv"] for each in reply["responses"]]
    assert [(pair["key"], pair["value"]) for pair in before] == [(key, b"old") for key in keys]


def test_a_duplicate_key_is_refused_in_the_branch_that_is_not_taken(port: Port) -> None:
    nested = {"request_txn": {"failure": [delete(b"a", range_end=b"c")]}}
    for ops in [put(b"b"), put(b"b")], [put(b"b"), nested], [nested, put(b"b")]:
        assert "duplicate key" in port.error(kv.txn, failure=ops)[1]
    assert port.ask(kv.txn, failure=[nested, put(b"c")])["succeeded"]


def test_a_deletion_takes_one_revision_for_each_4096_keys(port: Port) -> None:
    keys = port.fill(2 * MAX_TXN_KEYS + 1)
    before = port.ask(kv.put, key=b"z")["header"]["revision"]
    reply = port.ask(kv.delete_range, key=keys[0], range_end=keys[MAX_TXN_KEYS])
    assert (reply["deleted"], reply["header"]["revision"]) == (MAX_TXN_KEYS, before + 1)
    code, message = port.error(kv.txn, success=[delete(b"k/", range_end=b"k0")])
    assert code == 3
    assert "4096 keys" in message
    reply = port.ask(kv.delete_range, key=b"k/", range_end=b"k0", prev_kv=True)
    assert (reply["deleted"], reply["header"]["revision"]) == (MAX_TXN_KEYS + 1, before + 3)
    assert keys_of(reply, "prev_kvs") == keys[MAX_TXN_KEYS:]
    assert keys_of(port.ask(kv.range_, **ALL)) == [b"z"]


def test_a_deletion_in_parts_takes_keys_that_are_put_meanwhile(port: Port) -> None:
    keys = port.fill(MAX_TXN_KEYS + 1)
    port.call.meanwhile = lambda: len(port.call.ops) == 2 and port.admin.put(keys[0] + b"+", "")
    assert port.ask(kv.delete_range, **ALL)["deleted"] == len(keys) + 1


def test_a_part_of_a_deletion_may_end_with_the_longest_key(port: Port) -> None:
    keys = port.fill(MAX_TXN_KEYS)
    port.admin.put(keys[-2].ljust(4096, b"x"), "")
    assert port.ask(kv.delete_range, **ALL)["deleted"] == len(keys) + 1


def test_a_value_may_fill_a_low_limit(port: Port) -> None:
    too_large = (3, "etcdserver: request is too large")
    limits = port.node.facts["limits"]
    assert port.error(kv.put, key=b"k", value=b"x" * limits["value_bytes_max"]) == too_large
    limits["value_bytes_max"] = KIB
    port.ask(kv.put, key=b"k", value=b"x" * KIB)
    assert port.error(kv.put, key=b"k", value=b"x" * (KIB + 1)) == too_large


def test_a_swap_whose_compare_fails_needs_no_lease(port: Port) -> None:
    compare = {"key": b"k", "target": MOD, "mod_revision": 9}
    assert not port.ask(kv.txn, compare=[compare], success=[put(b"k", lease=7)])["succeeded"]


@pytest.mark.parametrize("innermost", [put(b"k"), get(b"k")])
def test_a_transaction_has_four_levels(port: Port, innermost: Message) -> None:
    ops = [innermost]
    for _ in range(3):
        ops = [{"request_txn": {"success": ops}}]
    assert port.ask(kv.txn, success=ops)["succeeded"]
    code, message = port.error(kv.txn, success=[{"request_txn": {"success": ops}}])
    assert code == 3
    assert "dkv's limits: 4 levels" in message


# -- lost answers ---------------------------------------------------------------------------------
def test_a_write_whose_answer_is_lost_is_done_once(port: Port) -> None:
    port.ask(kv.put, key=b"k", value=b"old")
    port.cluster.lose_responses(1)
    compare = {"key": b"k", "target": VALUE, "value": b"old"}
    reply = port.ask(kv.txn, compare=[compare], success=[put(b"k", prev_kv=True), get(b"k")])
    assert reply["responses"][0]["response_put"]["prev_kv"]["value"] == b"old"
    assert reply["responses"][1]["response_range"]["kvs"][0]["version"] == 2


def test_a_swap_that_may_have_happened_is_not_sent_again(port: Port) -> None:
    port.ask(kv.put, key=b"opens the session")
    port.cluster.lose_responses(10**6)
    port.call.timeout = 0.1
    swap = {"compare": [{"key": b"k", "target": MOD}], "success": [put(b"k")]}
    assert port.error(kv.txn, **swap) == TIMED_OUT
    assert port.call.ops == ["put"]
    port.cluster.lose_responses(0)


def test_a_failure_after_a_write_does_not_sound_like_a_refusal(port: Port) -> None:
    port.ask(kv.put, key=b"k")
    port.call.meanwhile = port.cluster.compact
    assert port.error(kv.put, key=b"k", prev_kv=True) == TIMED_OUT
    assert port.error(kv.delete_range, key=b"k", prev_kv=True) == TIMED_OUT
    assert port.admin.get("k") is None


# -- rights ---------------------------------------------------------------------------------------
def test_a_call_needs_rights_only_for_the_keys_that_it_names(port: Port) -> None:
    port.act_as(name="web", write=["web/"], read=["config/"])
    port.ask(kv.put, key=b"web/a")
    assert port.ask(kv.put, key=b"web/a", prev_kv=True)["prev_kv"]["version"] == 1
    assert port.ask(kv.range_, key=b"config/b", range_end=b"config/a", revision=2)["count"] == 0
    assert port.ask(kv.txn)["header"]["revision"] == 3
    own = {"key": b"web/", "range_end": b"web0"}
    assert keys_of(port.ask(kv.delete_range, **own, prev_kv=True), "prev_kvs") == [b"web/a"]

    swap = {"compare": [{"key": b"web/a", "target": MOD}], "success": [put(b"web/a")]}
    assert port.error(kv.txn, **swap, failure=[get(b"secret")]) == DENIED
    assert port.error(kv.txn, compare=[{"key": b"secret", "version": -1}]) == DENIED
    assert port.error(kv.put, key=b"config/a") == DENIED
    assert port.error(kv.range_, key=b"secret") == DENIED
    assert port.error(kv.range_, **ALL, count_only=True) == DENIED
    assert port.error(kv.delete_range, **ALL) == DENIED
    assert port.error(kv.compact, revision=2) == DENIED


def test_a_reader_may_send_a_transaction_without_writes(port: Port) -> None:
    port.act_as(name="viewer", role="reader")
    assert port.ask(kv.txn, success=[get(b"k")])["succeeded"]
    assert port.error(kv.txn, failure=[put(b"k")]) == DENIED


def test_a_revision_is_compacted_only_once(port: Port) -> None:
    port.ask(kv.put, key=b"k")
    for revision in 1, 2:
        assert port.ask(kv.compact, revision=revision)["header"]["revision"] == 2
        assert port.error(kv.compact, revision=revision) == COMPACTED
    assert "future revision" in port.error(kv.compact, revision=3)[1]

"""The rules that all results follow: their names, their truth, and how they can grow."""

import asyncio
import copy
import gc
import inspect
import pickle
from collections import defaultdict
from collections.abc import Callable, Iterator
from typing import Any

import pytest
from msgspec import Struct, structs

import dkv.client
from dkv import DELETE, AsyncClient, Client, ConditionFailed, Do, If, RawPrefix
from dkv._protocol.access import AccessList
from dkv.testing import MemoryCluster

EXPORTS = [getattr(dkv.client, name) for name in dkv.client.__all__]
RESULT_TYPES = [cls for cls in EXPORTS if inspect.isclass(cls) and issubclass(cls, Struct)]


@pytest.fixture
def cluster() -> Iterator[MemoryCluster]:
    with MemoryCluster() as cluster:
        yield cluster


@pytest.fixture
def kv(cluster: MemoryCluster) -> Iterator[Client]:
    with cluster.client() as client:
        yield client


def test_only_the_true_pair_is_a_tuple() -> None:
    tuples = [cls for cls in EXPORTS if inspect.isclass(cls) and issubclass(cls, tuple)]
    assert tuples == [dkv.Difference]
    assert dkv.Difference._fields == ("old", "new")


@pytest.mark.parametrize("name", ["old", "new", "key", "author", "timestamp_ms", "misspelt"])
def test_difference_is_frozen(kv: Client, name: str) -> None:
    kv.put("c/a", "1")
    (difference,) = kv.diff("c/", 1)
    with pytest.raises(AttributeError):
        setattr(difference, name, 1)
    with pytest.raises(AttributeError):
        delattr(difference, name)


def test_author_and_time_are_part_of_a_difference(kv: Client) -> None:
    kv.put("c/a", "1")
    kv.delete("c/a")
    (difference,) = kv.diff("c/", 2)
    old, new = difference
    assert difference.author
    assert f"author={difference.author!r}" in repr(difference)
    for same in (
        (old, new),
        difference._replace(new=None),
        copy.deepcopy(difference),
        pickle.loads(pickle.dumps(difference)),
    ):
        assert (difference == same, difference != same) == (True, False)
        assert hash(difference) == hash(same)
    assert difference._replace(new=old).author == difference.author
    for change in ({"author": "other"}, {"timestamp_ms": 1}, {"new": old}):
        other = difference._replace(**change)
        assert (difference == other, difference != other) == (False, True)


def test_results_are_frozen() -> None:
    assert [cls for cls in RESULT_TYPES if not cls.__struct_config__.frozen] == []


def test_a_field_name_has_one_type_and_none_is_a_plain_revision() -> None:
    types = defaultdict(set)
    for cls in RESULT_TYPES:
        if cls is not dkv.NodeStatus:  # Diagnostics may change in any release.
            for field in structs.fields(cls):
                types[field.name].add(field.type)
    # Iterating over either kind of `roles` gives the roles' names.
    assert [name for name in types if len(types[name]) > 1] == ["roles"]
    assert {name for name in types if "revision" in name} == {
        "create_revision",
        "mod_revision",
        "store_revision",
        "undo_revision",
    }


def test_each_write_of_a_shared_message_has_its_own_revision(kv: Client) -> None:
    kv.put("old", "v")
    with kv.watch(prefix="") as watch:
        with kv.pipeline() as pipeline:
            pipeline.put("a", "1")
            pipeline.put("b", "1")
            pipeline.delete("old")
            pipeline.delete("b")
        revisions = {(event.kind, event.key): event.mod_revision for event in watch.batch()}
        while len(revisions) < 4:
            revisions |= {(event.kind, event.key): event.mod_revision for event in watch.batch()}
    written, _written, deleted, _deleted = pipeline.results()
    assert written.mod_revision == revisions["put", b"a"]
    assert deleted.store_revision == revisions["delete", b"old"]
    kv.put("a", "2", expected=written.mod_revision)


def test_operations_of_a_transaction_have_the_results_of_the_methods(kv: Client) -> None:
    first = kv.put("a", "1").mod_revision
    outcome = kv.txn(
        then=[Do.put("b", "1"), Do.delete("a"), Do.delete("x"), Do.list("a", revision=first)]
    )
    written, deleted, missing, old_page = outcome.results
    assert (written.mod_revision, deleted.store_revision) == (outcome.store_revision,) * 2
    assert (deleted.count, missing.count) == (1, 0)
    assert old_page.store_revision == first
    kv.put("b", "2", expected=written.mod_revision)
    with pytest.raises(ConditionFailed):
        kv.put("b", "3", expected=written.mod_revision)


def test_pages_that_share_a_message_have_their_own_revisions(cluster: MemoryCluster) -> None:
    async def read(kv: AsyncClient) -> None:
        async with kv:
            first = (await kv.put("a", "1")).mod_revision
            last = (await kv.put("a", "2")).mod_revision
            pages = await asyncio.gather(kv.page("a", revision=first), kv.page("a"))
        assert [page.store_revision for page in pages] == [first, last]

    asyncio.run(read(cluster.async_client()))


def test_watch_continues_from_the_store_revision_of_any_last_event(kv: Client) -> None:
    kv.put("w/b", "older")
    oldest = kv.put("w/z", "1").mod_revision
    kv.put("w/a", "1")
    now = kv.put("other", "1").mod_revision
    with kv.watch(prefix="w/", initial=True, progress=True) as watch:
        *items, progress = watch.batch()
        assert (items[-1].mod_revision, items[-1].last) == (oldest, True)
        assert {event.store_revision for event in (*items, progress)} == {now}
        assert (progress.kind, progress.mod_revision) == ("progress", 0)
        written = kv.put("w/c", "1")
        change = next(event for event in watch if event.kind == "put")
    assert change.mod_revision == change.store_revision == written.mod_revision


@pytest.mark.parametrize(
    "call",
    [
        lambda kv, key: kv.get(key),
        lambda kv, key: kv.delete(key),
        lambda kv, key: kv.delete_prefix(key),
        lambda kv, key: kv.page(key),
        lambda kv, key: kv.page(key, count_only=True),
        lambda kv, key: kv.count(key),
        lambda kv, key: kv.space(key),
        lambda kv, key: kv.copy(RawPrefix(key), "copy/"),
        lambda kv, key: kv.copy(key, "copy", single_key=True),
        lambda kv, key: kv.update(key, lambda _value: DELETE),
        lambda kv, key: kv.txn([If.exists(key)]),
        lambda kv, key: kv.txn(then=[Do.delete(key)]).results[0],
        lambda kv, key: kv.txn(then=[Do.list(key)]).results[0],
    ],
)
def test_result_is_false_if_the_call_found_or_did_nothing(
    kv: Client, call: Callable[[Client, str], object]
) -> None:
    assert kv.put("present", "")
    assert not call(kv, "missing")
    assert call(kv, "present")


@pytest.mark.parametrize("name", ["list", "history", "history_prefix", "diff", "leases"])
def test_iterators_have_no_truth_value(cluster: MemoryCluster, name: str) -> None:
    arguments = {"diff": ("k", 1), "leases": ()}.get(name, ("k",))
    for kv, advice in ((cluster.client(), "list"), (cluster.async_client(), "async for")):
        with pytest.raises(TypeError, match=advice):
            bool(getattr(kv, name)(*arguments))


def test_lock_has_no_truth_value(cluster: MemoryCluster, kv: Client) -> None:
    for client in (kv, cluster.async_client()):
        with pytest.raises(TypeError, match="acquire"):
            bool(client.lock("l"))


@pytest.mark.ci
def test_lost_is_true_only_after_a_loss(cluster: MemoryCluster, kv: Client) -> None:
    async def hold_and_close(kv: AsyncClient) -> list[bool]:
        async with kv:
            permit = await kv.lock("async").acquire()
            before = bool(permit.lost)
            lease = await kv.lease()
        return [before, bool(lease.lost)]

    assert asyncio.run(hold_and_close(cluster.async_client())) == [False, True]
    permit = kv.lock("blocking").acquire()
    assert not permit.lost
    cluster.disconnect(kv)
    cluster.advance(60)
    assert permit.lost


@pytest.mark.parametrize("is_read", [False, True])
def test_pipeline_warns_of_a_failure_that_nobody_reads(
    kv: Client, recwarn: pytest.WarningsRecorder, is_read: bool
) -> None:
    with kv.pipeline() as pipeline:
        pipeline.put("k", "v", expected=7)
    if is_read:
        pipeline.results()
    del pipeline
    gc.collect()
    messages = [str(warning.message) for warning in recwarn if warning.category is RuntimeWarning]
    assert ["failed unnoticed" in message for message in messages] == ([] if is_read else [True])


def test_pending_result_has_no_truth_value(kv: Client) -> None:
    with kv.pipeline() as pipeline, pytest.raises(TypeError, match=r"result\(\)"):
        bool(pipeline.delete("missing"))


@pytest.mark.parametrize(
    ("guess", "advice"),
    [
        (lambda kv: kv.put("k", "v").revision, "mod_revision"),
        (lambda kv: kv.get("k").revision, "mod_revision"),
        (lambda kv: kv.delete("k").revision, "expected=0"),
        (lambda kv: kv.page("k").revision, "store_revision"),
        (lambda kv: kv.txn().revision, "store_revision"),
        (lambda kv: kv.txn().mod_revision, r"results\[0\]"),
        (lambda kv: next(kv.history("k")).revision, "watch.cursor"),
        (lambda kv: next(kv.history("k")).cursor, "watch.cursor"),
        (lambda kv: next(kv.history("k")).type, "kind"),
        (lambda kv: kv.lock("k").release, "permit"),
    ],
)
def test_guessed_attribute_says_what_to_use(
    kv: Client, guess: Callable[[Client], Any], advice: str
) -> None:
    kv.put("k", "v")
    with pytest.raises(AttributeError, match=advice):
        guess(kv)


@pytest.mark.parametrize(
    "call",
    [
        lambda kv, result: kv.put("k", "v", expected=result),
        lambda kv, result: kv.put("k", "v", expected=result, ttl=60),
        lambda kv, result: kv.put("k", "v", expected=result, ignore_lease=True),
        lambda kv, result: kv.delete("k", expected=result),
        lambda kv, result: If.mod_revision("k") == result,
    ],
)
def test_result_instead_of_its_revision_says_what_to_pass(
    kv: Client, call: Callable[[Client, object], object]
) -> None:
    with pytest.raises(TypeError, match="mod_revision") as error:
        call(kv, kv.put("k", "secret") and kv.get("k"))
    assert "secret" not in str(error.value)


def test_access_list_ignores_what_a_newer_node_adds(kv: Client) -> None:
    kv.access.grant("web", write="web/")
    kv.access.revoke("old", serial=1, until=2**40, public_key=b"k" * 32)
    rules = kv.access.rules()
    wire = rules.to_wire()
    newer = wire | {
        "users": [[*row, "new"] for row in wire["users"]],
        "revoked": [[*row, "new"] for row in wire["revoked"]],
        "roles": [[name, [[*row, "new"] for row in rows], "new"] for name, rows in wire["roles"]],
        "new": 1,
    }
    assert AccessList.from_wire(newer) == rules
    assert rules.roles["@web"][0].start == b"web/"


def test_user_does_not_show_its_password_hash() -> None:
    assert "argon" not in repr(dkv.User("web", (), "$argon2id$", 1, "admin", 1))

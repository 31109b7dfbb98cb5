"""etcd's Maintenance service on a `MemoryCluster`. Alarms need real nodes."""

from dkv.etcd.services import maintenance
from tests.support.etcd.handlers import DENIED, Calling, error_of, with_port


@with_port
async def test_only_the_present_revision_has_a_hash(port: Calling) -> None:
    empty = await maintenance.hash_kv(port.call, {})
    assert empty["compact_revision"] == -1
    revision = (await port.kv.put("k", "v")).revision
    port.cluster.compact()
    reply = await maintenance.hash_kv(port.call, {"revision": revision})
    assert (reply["hash_revision"], reply["compact_revision"]) == (revision, revision)
    assert empty["hash"] != reply["hash"] == (await maintenance.hash_(port.call, {}))["hash"]
    assert (await error_of(maintenance.hash_kv(port.call, {"revision": revision + 1})))[0] == 11
    code, message = await error_of(maintenance.hash_kv(port.call, {"revision": revision - 1}))
    assert code == 12
    assert "dkvctl health" in message


@with_port
async def test_a_restricted_user_gets_the_status_but_no_hash(port: Calling) -> None:
    call = port.call_of(name="web", read=["web/"])
    revision = (await port.kv.put("k", "v")).revision
    reply = await maintenance.status(call, {})
    assert (reply["header"]["revision"], reply["errors"]) == (revision, [])
    assert reply["leader"] == reply["header"]["member_id"]
    assert await error_of(maintenance.hash_kv(call, {})) == DENIED


@with_port
async def test_a_client_cannot_raise_an_alarm(port: Calling) -> None:
    code, message = await error_of(maintenance.alarm(port.call, {"action": 1, "alarm": 1}))
    assert code == 12
    assert "dkv --quota" in message
    assert (await maintenance.alarm(port.call, {"action": 2}))["alarms"] == []

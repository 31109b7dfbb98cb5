"""Who the etcd port takes a caller for, and how it presents dkv's roles.

The first argument of `etcd` is the common name of the caller's certificate, or "" for none.
"""

from dkv._protocol import ops
from dkv_services.etcd.errors import no_leader
from dkv_services.etcd.proto import etcd_pb2 as pb
from tests.support.etcd.handlers import DENIED, PortFixture, expect_error, with_port
from tests.support.etcd.passwords import cheap_hash
from tests.support.etcd.secured_port import SecuredPort, secured_port


@with_port
async def test_open_port_ignores_credentials_until_auth_enable(port: PortFixture) -> None:
    await port.kv.access.user_add("web", cheap_hash("sesame"))
    async with secured_port(port, is_open=True) as etcd:
        login = etcd("", "Auth.Authenticate", name="web", password="sesame")
        assert "not enabled" in (await expect_error(login)).message
        await etcd("web", "KV.Put", token="stale", key=b"k")
        await etcd("", "Maintenance.Snapshot")
        assert [event.author async for event in port.kv.history("k")] == ["etcd port"]
        await etcd.enable_auth()
        assert await expect_error(etcd("web", "KV.Put", key=b"k")) == DENIED


async def check_leases_survive_auth_enable(port: PortFixture, etcd: SecuredPort) -> None:
    for name in ("web", "other"):
        await port.kv.access.grant(name, write=f"{name}/")
    for lease in (1, 2):
        await etcd("web", "Lease.LeaseGrant", ID=lease, TTL=60)
    await etcd("web", "KV.Put", key=b"web/leader", lease=1)
    await etcd.enable_auth("web")
    for lease in (1, 2):
        assert (await etcd("web", "Lease.LeaseKeepAlive", ID=lease)).TTL == 60
    assert await expect_error(etcd("other", "Lease.LeaseRevoke", ID=1)) == DENIED


@with_port
async def test_leases_of_an_open_port_survive_auth_enable(port: PortFixture) -> None:
    async with secured_port(port, is_open=True) as etcd:
        await check_leases_survive_auth_enable(port, etcd)


@with_port
async def test_leases_of_a_shared_user_survive_auth_enable(port: PortFixture) -> None:
    await port.kv.access.user_add("apps")
    async with secured_port(port, shared_user="apps") as etcd:
        assert await expect_error(etcd("web", "Lease.LeaseGrant")) == DENIED
        await port.kv.access.assign("apps", "admin")
        await check_leases_survive_auth_enable(port, etcd)


@with_port
async def test_another_user_may_use_a_lease_once_it_has_keys(port: PortFixture) -> None:
    for name in ("old", "new"):
        await port.kv.access.grant(name, write="app/")
    async with secured_port(port) as etcd:
        await etcd("old", "Lease.LeaseGrant", ID=1, TTL=60)
        assert await expect_error(etcd("new", "KV.Put", key=b"app/b", lease=1)) == DENIED
        await etcd("old", "KV.Put", key=b"app/a", lease=1)
        await etcd("new", "KV.Put", key=b"app/b", lease=1)
        assert (await etcd("new", "Lease.LeaseKeepAlive", ID=1)).TTL == 60
        await etcd("new", "Lease.LeaseRevoke", ID=1)


@with_port
async def test_health_check_needs_no_user(port: PortFixture) -> None:
    """For etcdctl, a denied read proves that there is a quorum. It then lists the alarms."""
    async with secured_port(port) as etcd:
        assert await expect_error(etcd("probe", "KV.Range", key=b"health")) == DENIED
        for name in ("probe", "etcd port", ""):
            await etcd(name, "Maintenance.Alarm")
            disarm = etcd(name, "Maintenance.Alarm", action=pb.AlarmRequest.DEACTIVATE)
            assert await expect_error(disarm) == DENIED
        await port.kv.execute(ops.AccessRevoke("stolen", serial=1_000, until=2**40))
        assert await expect_error(etcd("stolen", "Maintenance.Status")) == DENIED
        etcd.node.has_leader = False
        etcd.node.is_cut_off = True
        error = await expect_error(etcd("probe", "KV.Range", key=b"health"))
        assert error.message == no_leader().message


@with_port
async def test_admin_is_called_root(port: PortFixture) -> None:
    await port.kv.access.grant("web", read="web/")
    async with secured_port(port, is_open=True) as etcd:
        await etcd("", "Auth.RoleAdd", name="root")
        await etcd("", "Auth.RoleGrantPermission", name="root", perm={"key": b"k"})
        for role in ("admin", "reader"):
            assert "reserved" in (await expect_error(etcd("", "Auth.RoleAdd", name=role))).message
        assignment = etcd("", "Auth.UserGrantRole", user="web", role="admin")
        assert "reserved" in (await expect_error(assignment)).message

        await etcd("", "Auth.UserGrantRole", user="web", role="root")
        assert [user.roles for user in (await port.kv.access.rules()).users] == [("@web", "admin")]
        assert (await etcd("", "Auth.RoleList")).roles == ["@web", "root"]
        await expect_error(etcd("", "Auth.RoleDelete", role="root"))
        await etcd("", "Auth.UserRevokeRole", name="web", role="root")
        await etcd("", "Auth.RoleDelete", role="root")
        assert (await etcd("", "Auth.RoleList")).roles == ["@web"]

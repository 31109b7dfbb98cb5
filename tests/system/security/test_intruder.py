"""A reset, online or in a restore, removes an intruder who made every kind of access change."""

from pathlib import Path

import pytest

from dkv._protocol import ops
from dkv.client import Denied
from dkv_cli.exit_codes import Exit
from dkv_services.etcd.auth.passwords import hash_password
from tests.support.processes.cluster import Cluster
from tests.support.processes.restore import restore
from tests.system.security.in_process_ctl import InProcessCtl


def intrude(node: Cluster) -> InProcessCtl:
    """Act as the admin `anna`, with the keys of `mole` and of the revoked admin `lost` in hand."""
    ctl = InProcessCtl(node, "anna")
    ctl.run("certs client mole --dir DIR")
    ctl.run("certs client lost --role admin --dir DIR")
    ctl.run("certs revoke lost")
    ctl.run("certs revoke keyless --force")
    ctl.run("certs client anna --role admin --dir DIR")
    with node.client(principal="anna") as kv:
        kv.put("secret", "kept")
        lost, _keyless = kv.access.rules().revoked
        for op in (
            ops.AccessUserAdd("root", ""),
            ops.AccessPassword("root", hash_password("back door")),
            ops.AccessAssign("root", "admin"),
            ops.AccessRoleAdd("metrics"),
            ops.AccessRoleGrant("metrics", b"", b"", True),
            ops.AccessRoleGrant("@mole", b"", b"", True),
            ops.AccessAssign("mole", "metrics"),
            ops.AccessAssign("mole", "admin"),
            ops.AccessAuth(True),
            ops.AccessAuth(False),
            ops.AccessUnrevoke(lost.name, lost.serial, lost.author, lost.public_key),
        ):
            assert kv.execute(op).result
    with node.client(principal="mole") as kv:
        kv.access.revoke("writer", serial=2**62, until=2**62)
    return ctl


def assert_recovered(node: Cluster, revoked: list[str]) -> None:
    with node.client() as kv:
        rules = kv.access.rules()
    assert (rules.users, rules.roles, rules.auth_enabled) == ((), {}, True)
    assert sorted(entry.name for entry in rules.revoked) == revoked
    with node.client(principal="writer") as kv:
        assert [item.value for item in kv.list("secret")] == [b"kept"]


def test_reset_removes_intruder_with_stolen_admin_key(node: Cluster) -> None:
    ctl = intrude(node)
    ctl.run("certs revoke anna")
    before = ctl.json("access list")
    listing = ctl.output("access reset", Exit.USAGE)
    for text in ("mole, root", "@mole, metrics", ": writer (by mole)\n", ": lost\n", "--yes"):
        assert text in listing
    ctl.run("access reset --yes --dir DIR/missing", Exit.USAGE)
    ctl.run("access reset --yes --revocations DIR/missing", Exit.USAGE)
    ctl.run("access reset --yes", Exit.DENIED, "lost")
    assert ctl.json("access list") == before

    # A certificate that is too old to undo the revocation still locks the intruder out.
    assert "--new-key admin" in ctl.output("access reset --yes", Exit.DENIED)
    for name in ("anna", "lost", "mole", "writer"):
        with node.client(principal=name) as kv, pytest.raises(Denied):
            kv.get("secret")
    ctl.run("certs renew --new-key admin --dir DIR")
    assert ctl.json("access reset --yes")["deleted_revocations"] == 1
    assert_recovered(node, ["anna", "keyless", "lost"])


@pytest.mark.nightly
@pytest.mark.parametrize("revoked", [[], ["keyless", "lost"]])
def test_restore_with_reset_removes_intruder(
    node: Cluster, tmp_path: Path, revoked: list[str]
) -> None:
    ctl = intrude(node)
    backup = tmp_path / "backup.dkv"
    ctl.run(f"snapshot save {backup}")
    with Cluster(tmp_path / "new", size=1) as new:
        plain = restore(new, backup, "n1", directory=tmp_path / "plain")
        assert "--reset-access" in plain.stdout
        options = ["--reset-access"]
        if revoked:
            (new.directory / "certs/authority.key").unlink()
            assert "--revocations" in restore(new, backup, "n1", *options, "--yes").stderr
            options.append(f"--revocations={ctl.certs / 'revoked'}")
        unconfirmed = restore(new, backup, "n1", *options)
        assert unconfirmed.returncode == Exit.USAGE
        assert "mole, root" in unconfirmed.stderr
        result = restore(new, backup, "n1", *options, "--yes")
        assert result.returncode == 0, result.stderr
        new.start()
        assert_recovered(new, revoked)

"""Runs the commands of stolen-keys.md, certificates.md and security.md in docs/ as printed."""

import json
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from dkv_cli.exit_codes import Exit
from tests.support.external.external_commands import RETRY_TIMEOUT_S, eventually
from tests.support.host.privileges import privileges
from tests.support.project.markdown import ROOT
from tests.system.security.hosts import CERTIFICATES, Block, Site, read_blocks, site_skip_reason

pytestmark = pytest.mark.nightly

STOLEN_KEYS = read_blocks("stolen-keys.md")
BECOME_ADMIN, REVOKE, RESET, CHECK_MEMBERS, GIVE_BACK = STOLEN_KEYS["Lock out a stolen admin key"]


@pytest.fixture
def site(tmp_path: Path) -> Iterator[Site]:
    """A running cluster that stores `secret`, with the client `web`."""
    if reason := site_skip_reason():
        pytest.skip(reason)
    with Site(tmp_path) as site:
        site.install()
        site.run(*CERTIFICATES["Bundles"])
        site.workstation.run("dkvctl put secret kept; dkvctl access grant web --write apps/web/")
        yield site


@pytest.fixture
def intruder(site: Site) -> Iterator[subprocess.Popen[bytes]]:
    """An active intruder, against whom the operator's first attempt has failed."""
    workstation = site.workstation
    workstation.run("""
        dkvctl certs client anna --role admin
        dkvctl certs client mole
        scp certs/{anna.*,mole.*,trust} root@outsider:/root
    """)
    program = [sys.executable, "-m", "tests.system.security.active_intruder"]
    command = [*site.outsider.launcher, *program, str(site.outsider.root / "root")]
    with privileges():
        process = subprocess.Popen(command, stdout=subprocess.PIPE, cwd=ROOT)
    with process:
        try:
            assert process.stdout
            assert process.stdout.readline() == b"watching\n"
            site.run(BECOME_ADMIN)
            # The intruder nearly always wins the race. Connecting early makes that certain.
            eventually(lambda: is_denied(site, "get secret"), "the new admin is revoked")
            assert "has been revoked" in workstation.attempt(REVOKE.text).stdout
            yield process
        finally:
            with privileges():
                process.kill()


def is_denied(site: Site, arguments: str) -> bool:
    return site.workstation.attempt(f"dkvctl {arguments}").returncode == Exit.DENIED


def list_names(site: Site, kind: str) -> set[str]:
    """Return the names of the cluster's "users" or "revoked" certificates."""
    rules = json.loads(site.workstation.run("dkvctl access list -o json"))
    return {entry["name"] for entry in rules[kind]}


def assert_locked_out(site: Site, intruder: subprocess.Popen[bytes]) -> None:
    assert intruder.wait(RETRY_TIMEOUT_S) == 0
    run = site.workstation.run
    assert list_names(site, "users") == {"web"}
    assert list_names(site, "revoked") == {"anna", *run("cat rescuers.txt").split()}
    assert "10.0.0.66" not in run("dkvctl member list")
    assert run("dkvctl get secret") == "kept"
    run("scp web.dkvkey root@outsider:/root")
    site.outsider.run("dkvctl --bundle web.dkvkey put apps/web/greeting hello")
    site.wait_until_healthy()


def restore(site: Site, source: str, options: Block) -> None:
    """Restore n1 with the `dkv` arguments `source`, and let the other nodes start empty."""
    for node in site.nodes:
        node.run("""
            echo DKV_INITIAL_CLUSTER_STATE=existing >>/etc/dkv/env
            systemctl stop dkv@$NAME
            mv /var/lib/dkv/$NAME /var/lib/dkv/old
        """)
    site.nodes[0].run(f"dkv --env-file /etc/dkv/env {source} --name n1 {options.text}")
    for node in site.nodes:
        node.run("systemctl enable --now dkv@$NAME")


def test_firewall_locks_out_active_intruder(site: Site, intruder: subprocess.Popen[bytes]) -> None:
    block, unblock = STOLEN_KEYS["Block an active intruder"]
    site.run(block._replace(text=block.text.replace("10.0.0.100", "10.0.0.99")))  # A typo.
    site.run(block, BECOME_ADMIN, REVOKE, RESET, CHECK_MEMBERS, GIVE_BACK, unblock)
    assert_locked_out(site, intruder)


def test_reloaded_firewall_refuses_removed_address(site: Site) -> None:
    [rules] = read_blocks("security.md")["Firewall rules"]
    node = site.nodes[0]
    probe = f"curl --silent --insecure https://{node.address}:2379/health"
    with_outsider = rules.text.replace("10.0.1.0/28", site.outsider.address)
    node.run(f"nft -f - <<EOF\n{with_outsider}EOF")
    site.outsider.run(probe)
    node.run(f"nft -f - <<EOF\n{rules.text}EOF")
    assert site.outsider.address not in node.run("nft list set inet dkv clients")
    site.wait_until_healthy()


def test_restore_locks_out_active_intruder(site: Site, intruder: subprocess.Popen[bytes]) -> None:
    record, options = STOLEN_KEYS["Restore without the intruder's access"]
    site.run(record)
    restore(site, "recover /var/lib/dkv/old --new-data-dir /var/lib/dkv/n1", options)
    assert intruder.wait(RETRY_TIMEOUT_S) == 0
    # The restored cluster has no unknown member to remove.
    site.run(BECOME_ADMIN, REVOKE, RESET, GIVE_BACK)
    assert_locked_out(site, intruder)


def test_own_admin_key_and_client_key_are_replaced(site: Site) -> None:
    run = site.workstation.run
    run("dkvctl certs etcd web; cp -r certs stolen")
    site.run(BECOME_ADMIN, REVOKE._replace(text=REVOKE.text.replace("anna", "admin")))
    site.run(RESET, GIVE_BACK)
    assert is_denied(site, "--cert stolen/admin.cert --key stolen/admin.key get secret")
    assert run("dkvctl get secret") == "kept"

    def can_write_over_tls(directory: str) -> bool:
        files = f"--cert {directory}/web.etcd.crt --key {directory}/web.etcd.key"
        request = json.dumps({"key": "YXBwcy93ZWIvYQ=="})  # apps/web/a
        curl = f"curl --silent --show-error --cacert certs/etcd-ca.crt {files} --data '{request}'"
        return "revision" in run(f"{curl} https://10.0.0.1:2379/v3/kv/put")

    assert can_write_over_tls("stolen")
    site.run(*STOLEN_KEYS["Replace a stolen client key"])
    assert is_denied(site, "--cert stolen/web.cert --key stolen/web.key put apps/web/a b")
    assert not can_write_over_tls("stolen")
    assert can_write_over_tls("certs")
    run("dkvctl --bundle web.dkvkey put apps/web/a b")


def assert_x509_certificate_is_retired(site: Site, path: str) -> None:
    verify = "openssl verify -CAfile certs/etcd-ca.crt"
    site.workstation.run(f"{verify} certs/n2.etcd.crt")
    assert "verification failed" in site.workstation.attempt(f"{verify} {path}").stdout


def test_stolen_node_returns_with_its_etcd_port(site: Site) -> None:
    remove, reset, issue, start = STOLEN_KEYS["Replace a stolen node key"]
    n1, n2, _n3 = site.nodes
    site.workstation.run("cp -r certs stolen")
    site.run(remove, reset)
    site.rotate_ca("n1 n3")
    site.install_node(n2)
    site.run(issue, start)
    site.wait_until_healthy()
    assert_x509_certificate_is_retired(site, "stolen/n2.etcd.crt")
    # A node reads the certificates of all initial members when it starts.
    n1.run("systemctl restart dkv@n1")
    site.wait_until_healthy()


def test_stolen_ca_is_replaced_with_the_etcd_ports(site: Site) -> None:
    save, stop, replace, options = STOLEN_KEYS["Replace a stolen CA key"]
    site.run(save, stop, replace)
    site.workstation.run("scp backup.dkv root@n1:/root")
    restore(site, "restore backup.dkv --data-dir /var/lib/dkv/n1", options)
    site.wait_until_healthy()
    assert site.workstation.run("dkvctl get secret") == "kept"
    assert list_names(site, "users") == set()
    assert_x509_certificate_is_retired(site, "certs.stolen/n2.etcd.crt")
    stolen = "--cert certs.stolen/admin.cert --key certs.stolen/admin.key"
    assert "not signed" in site.workstation.attempt(f"dkvctl {stolen} get secret").stdout


def test_certificates_guide(site: Site) -> None:
    run = site.workstation.run
    for heading, blocks in CERTIFICATES.items():
        if heading == "Rotate the CA":
            run("cp -r certs old")
            site.rotate_ca()
        elif heading not in ("Create certificates for a cluster", "Replace an expired certificate"):
            site.run(*blocks)
        site.wait_until_healthy()
    run("dkvctl --bundle web.dkvkey put apps/web/greeting hello")
    assert_x509_certificate_is_retired(site, "old/n2.etcd.crt")

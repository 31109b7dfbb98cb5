"""Runs the commands of the installation, upgrade and restore guides as printed.

The tests share one installation. Each starts with four healthy members and a backup agent.
"""

import re
from collections.abc import Iterator

import pytest

from tests.support.external.docker import find_base_image
from tests.support.external.external_commands import MissingPrerequisiteError, eventually
from tests.support.processes.machine import Step, read_steps
from tests.support.project.markdown import ROOT, parse
from tests.system.systemd.hosts import Host, Site

INSTALLATION = read_steps("operations/installation.md")
UPGRADE = read_steps("operations/upgrade.md")
RESTORE = read_steps("operations/restore.md")
RENEWAL = "Renew the certificates"
INSPECTION = "File locations"


def section(heading: str) -> list[Step]:
    steps = [step for step in (*INSTALLATION, *UPGRADE, *RESTORE) if step.heading == heading]
    assert steps, heading
    return steps


def install(site: Site) -> None:
    for step in INSTALLATION:
        if step.place == "On each host, replacing n1 with its name":
            for host in site.initial_members:
                host.run(step.commands.replace("n1", host.name))
            for host in site.initial_members:
                host.wait_for_log(" ready: ")
        elif step.heading not in (RENEWAL, INSPECTION):
            site.run(step)


@pytest.fixture(scope="module")
def installed_site() -> Iterator[Site]:
    try:
        base_image = find_base_image()
    except MissingPrerequisiteError as error:
        pytest.skip(str(error))
    site = Site()
    try:
        site.create(base_image)
        install(site)
        yield site
    finally:
        for host in site.hosts:
            host.attempt("journalctl --lines 100 --unit 'dkv*'")
        site.remove()


@pytest.fixture
def site(installed_site: Site) -> Site:
    wait_until_healthy(installed_site)
    return installed_site


def wait_until_healthy(site: Site) -> None:
    eventually(lambda: "4 of 4" in site.workstation.run("dkvctl health"), "four healthy voters")


def put_and_back_up(site: Site, value: str) -> None:
    """Write a value, and wait until $BACKUP, the workstation's copy of the repository, has it."""
    site.workstation.run(f"dkvctl put greeting {value}; export BACKUP=~/repository")
    export = """
        rm -rf "$BACKUP"
        scp -r root@n1:/var/lib/dkv-backup "$BACKUP"
        dkvctl backup export "$BACKUP" greeting --identity certs/backup.identity
    """
    eventually(lambda: value in site.workstation.run(export), "the write is backed up")


def test_services_are_sandboxed(site: Site) -> None:
    """In a container with too few privileges, systemd would silently skip the sandbox."""
    n1 = site.hosts[0]
    for unit in (n1.unit, "dkv-backup"):
        pid = n1.run(f"systemctl show --value --property MainPID {unit}")
        assert n1.run(f"ps -o user= {pid}") == "dkv"
        assert n1.run(f"findmnt --task {pid} --noheadings --output OPTIONS /").startswith("ro,")
        assert "hidepid=invisible" in n1.run(f"findmnt --task {pid} --raw /proc")
        assert n1.run(f"cat /proc/{pid}/uid_map") != n1.run("cat /proc/1/uid_map")
        assert n1.run(f"systemctl show --value --property NRestarts {unit}") == "0"


def test_metrics_and_etcd_port_work_in_the_sandbox(site: Site) -> None:
    n3 = site.hosts[2]
    site.workstation.run("""
        dkvctl certs etcd --node n3 --host 10.0.0.3
        scp certs/n3.etcd.* certs/etcd-ca.crt root@n3:/etc/dkv
    """)
    n3.run("""
        chown -R dkv:dkv /etc/dkv
        echo DKV_LISTEN_ETCD=10.0.0.3:2379 >> /etc/dkv/env
        echo DKV_METRICS_ADDRESS=127.0.0.1:9464 >> /etc/dkv/env
        systemctl restart dkv@n3
    """)
    fetch = "python3 -c 'import sys, urllib.request as r; print(r.urlopen(sys.argv[1]).read())'"
    health = f"SSL_CERT_FILE=/etc/dkv/etcd-ca.crt {fetch} https://10.0.0.3:2379/health"
    eventually(lambda: "true" in n3.run(health), "the etcd port is healthy")
    assert "process_resident_memory_bytes" in n3.run(f"{fetch} http://127.0.0.1:9464/metrics")


def test_services_return_after_rolling_reboot(site: Site) -> None:
    for host in site.hosts:
        host.reboot()
        wait_until_healthy(site)
    put_and_back_up(site, "after-reboot")


def test_cluster_returns_after_all_hosts_crash(site: Site) -> None:
    site.workstation.run("dkvctl put greeting before-crash")
    for host in site.hosts:
        host.kill()
    for host in site.hosts:
        host.boot()
    wait_until_healthy(site)
    assert site.workstation.run("dkvctl get greeting") == "before-crash"
    put_and_back_up(site, "after-crash")


def test_members_without_their_disks_do_not_bootstrap(site: Site) -> None:
    site.workstation.run("dkvctl put greeting before-loss")
    for host in site.hosts:
        host.run(f"systemctl stop {host.unit}")
    for host in site.initial_members:
        host.run(f"mv /var/lib/dkv/$NAME /var/lib/lost; systemctl start {host.unit}")
    for host in site.initial_members:
        host.wait_for_log("found neither a running cluster")
    for host in site.initial_members:
        host.run(f"systemctl stop {host.unit}; rm -r /var/lib/dkv/$NAME")
        host.run("mv /var/lib/lost /var/lib/dkv/$NAME")
    for host in site.hosts:
        host.run(f"systemctl start {host.unit}")
    wait_until_healthy(site)
    assert site.workstation.run("dkvctl get greeting") == "before-loss"


def test_killed_node_is_restarted(site: Site) -> None:
    n2 = site.hosts[1]
    n2.run(f"kill -KILL {n2.unit_property('MainPID')}")
    eventually(lambda: n2.unit_property("NRestarts") == "1", "systemd restarts the node")
    wait_until_healthy(site)


def test_stopped_node_can_be_inspected(site: Site) -> None:
    n1 = site.hosts[0]
    n1.run("systemctl stop dkv@n1")
    assert n1.unit_property("Result") == "success"
    assert "Data directory OK" in site.run(*section(INSPECTION))
    n1.run("systemctl start dkv@n1")
    wait_until_healthy(site)


def test_certificates_are_renewed_without_restart(site: Site) -> None:
    def certificates(host: Host) -> set[str]:
        return set(host.run("sha256sum /etc/dkv*/*.cert").splitlines())

    before = [(host, host.unit_property("MainPID"), certificates(host)) for host in site.hosts]
    site.run(*section(RENEWAL))
    for host, pid, old_certificates in before:
        assert not certificates(host) & old_certificates
        host.run("runuser -u dkv -- cat /etc/dkv*/*.cert")
        host.wait_for_log("reloaded certificates")
        host.run(f"systemctl reload {host.unit}")
        assert host.unit_property("MainPID") == pid
    wait_until_healthy(site)
    put_and_back_up(site, "after-renewal")


def test_upgrade_can_be_repeated_and_undone(site: Site) -> None:
    n3 = site.hosts[2]
    _build, copy, replace, check = section("Rolling upgrade")
    n3.run("touch /opt/dkv/old")
    site.run(copy, replace, replace, check)
    n3.run("test ! -e /opt/dkv/old")
    site.run(*section("Downgrade (rollback)"), check)
    n3.run("rm /opt/dkv/old")


def test_drill(site: Site) -> None:
    fetch, start, check, clean_up = section("Test a backup")
    put_and_back_up(site, "before-drill")
    site.run(fetch)
    with site.workstation.second_terminal(start.commands):
        eventually(lambda: "greeting" in site.run(check), "the drill's cluster has the key")
    site.run(clean_up)


def assert_prints_example(output: str, start: str) -> None:
    """Compare the output with the guide's example that begins with `start`, apart from numbers."""
    tokens = parse(ROOT / "docs/operations/restore.md")
    (example,) = (t.content for t in tokens if t.info == "text" and t.content.startswith(start))
    nouns = "key|snapshot|segment|user|role|revocation"
    number = rf"\b[0-9a-f]{{32}}\b|\b\d[\d.,:TZ-]*( ({nouns})s?| \w?i?B)?"
    for part in re.sub(number, "N", example).strip().split("..."):
        assert part.strip() in re.sub(number, "N", output)


def test_restore_from_each_kind_of_source(site: Site) -> None:
    """This test must be the last, because it leaves three members and several timelines."""
    (choose,) = section("Choose a restore point")
    (stop,) = section("1. Stop the nodes")
    copy_key, from_repository, from_snapshot = section("2. Restore one member")
    (start,) = section("3. Start the nodes")
    (check,) = section("4. Check the cluster")
    workstation = site.workstation
    n1, _, n3 = site.initial_members

    put_and_back_up(site, "yesterday")
    # The backup is only minutes old, so this moment stands in for 24 hours ago.
    yesterday = n1.run("date --utc +%FT%T.%3NZ")
    from_repository = from_repository._replace(
        commands=from_repository.commands.replace("24h", yesterday)
    )
    put_and_back_up(site, "today")
    assert_prints_example(site.run(choose), "Timeline")
    site.run(stop)
    stop = stop._replace(place=start.place)  # From now on, n4 is not a member.
    # The key is missing, so the restore fails. The operator starts the nodes regardless.
    assert n1.attempt(from_repository.commands).returncode != 0
    site.run(start)
    for host in site.initial_members:
        host.wait_for_log(" joining: ")
    assert workstation.attempt("dkvctl list --consistency serializable").returncode != 0

    def restore(*steps: Step) -> str:
        output = site.run(*steps)
        # Check this first, because systemd would correct the owner when it starts the node.
        assert not n1.run("find /var/lib/dkv ! -user dkv -o ! -group dkv")
        site.run(start, check)
        return output

    n1.run(stop.commands)
    assert_prints_example(restore(copy_key, from_repository), "Restored")
    assert workstation.run("dkvctl get greeting") == "yesterday"

    workstation.run("dkvctl put greeting saved; dkvctl snapshot save backup.dkv")
    workstation.run("dkvctl put greeting lost; scp backup.dkv root@n1:")
    restore(stop, from_snapshot)
    assert workstation.run("dkvctl get greeting") == "saved"

    workstation.run("dkvctl put greeting survived; dkvctl check hash")
    n3.run("rm -r /var/lib/dkv/n3.old-*")
    restore(stop, *section("Recover from permanent quorum loss"))
    assert workstation.run("dkvctl get greeting") == "survived"

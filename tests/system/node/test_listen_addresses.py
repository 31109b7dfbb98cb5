"""Where a node with --insecure listens by default."""

from pathlib import Path

import pytest

from tests.support.processes.ports import free_ports
from tests.support.processes.shell import Shell


def find_hosts(shell: Shell, peer_port: int, client_port: int, *args: str) -> list[str]:
    """Run a node until it is ready, and return the hosts of its client and peer ports."""
    # The real default ports may be in use, so change the defaults instead of passing addresses.
    (shell.directory / "node.py").write_text(
        "from dkv_cli.node.main import dkv, main\n"
        f"ports = {{'listen_peer_address': {peer_port}, 'listen_client_address': {client_port}}}\n"
        "for param in dkv.params:\n"
        "    if param.name in ports:\n"
        "        param.default = f':{ports[param.name]}'\n"
        "main()\n"
    )
    hosts = []
    with shell.start("python", "node.py", "--insecure", *args) as node:
        try:
            assert node.stderr is not None
            for line in map(bytes.decode, node.stderr):
                if "serving clients on " in line:
                    client, peer = line.partition("serving clients on ")[2].split(", peers on ")
                    hosts = [client.partition(":")[0], peer.partition(":")[0]]
                if "ready to serve" in line:
                    break
        finally:
            node.terminate()
            node.communicate()
    return hosts


@pytest.mark.parametrize(
    ("first_args", "first_hosts", "later_hosts"),
    [
        ("", ["127.0.0.1"] * 2, ["127.0.0.1"] * 2),
        ("--listen-all-interfaces", ["", ""], ["127.0.0.1"] * 2),
        ("--listen-client-address=:{client}", ["", "127.0.0.1"], ["127.0.0.1"] * 2),
        ("--initial-cluster=n1=127.0.0.2", ["", ""], ["", ""]),
        ("--initial-cluster=n1=localhost", ["127.0.0.1"] * 2, ["127.0.0.1"] * 2),
    ],
)
def test_insecure_node_listens_on_loopback_unless_a_member_has_another_address(
    tmp_path: Path, first_args: str, first_hosts: list[str], later_hosts: list[str]
) -> None:
    shell = Shell(tmp_path)
    peer, client = free_ports(2)
    assert find_hosts(shell, peer, client, *first_args.format(client=client).split()) == first_hosts
    assert find_hosts(shell, peer, client) == later_hosts

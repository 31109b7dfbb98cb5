"""`dkvctl status` with an endpoint that is not the advertised address of any member."""

import re

from click.testing import CliRunner

from dkv_cli.ctl.main import cli
from dkv_cli.exit_codes import Exit
from tests.support.processes.cluster import Cluster


def test_endpoint_is_ignored_only_if_all_members_respond(cluster: Cluster) -> None:
    aliases = [f"--endpoint=localhost:{node.client_port}" for node in cluster.nodes.values()]
    command = ["status", f"--certs={cluster.certs}", "--timeout=3s", *aliases]
    result = CliRunner().invoke(cli, [*command, "--endpoint=127.0.0.1:1"])
    assert result.exit_code == 0, result.output
    assert re.search("endpoint 127.0.0.1:1 reaches no member.*cannot connect", result.stderr)
    assert "dkvctl context save" in result.stderr
    assert "unreachable" not in result.stdout

    cluster.kill("n2")
    for options in ([], ["--pin"]):
        result = CliRunner().invoke(cli, [*command, *options])
        assert result.exit_code == Exit.UNHEALTHY
        assert "reaches no member" not in result.stderr

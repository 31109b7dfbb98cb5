"""Runs the example client from docs/protocol.md, with and without encryption."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from bindings.conformance.__main__ import main
from dkv.client._config.target import TargetOptions
from dkv_services.admin.bundles import write_bundle
from tests.support.processes.cluster import Cluster

PAGE = (Path(__file__).parents[3] / "docs" / "protocol.md").read_text()
ADDRESS = "127.0.0.1:3000"
CONNECT = f'socket.connect("tcp://{ADDRESS}")\n'
PROGRAM, SECURE_CONNECT = re.findall(r"^```python\n(.*?)^```", PAGE, re.DOTALL | re.MULTILINE)


@pytest.mark.parametrize("secure", [False, True])
def test_example_client_works(secure: bool, tmp_path: Path) -> None:
    assert PROGRAM.count("\n") <= 30
    assert CONNECT in PROGRAM
    with Cluster(tmp_path, size=1, secure=secure) as cluster:
        cluster.start()
        cluster.wait_serving()
        (address,) = cluster.endpoints()
        bundle = tmp_path / "app.dkvkey"
        if secure:
            write_bundle(bundle, tmp_path / "certs", "admin", TargetOptions())
            program = PROGRAM.replace(CONNECT, SECURE_CONNECT)
        else:
            program = PROGRAM.replace(ADDRESS, address)
        env = {"DKV_BUNDLE": str(bundle), "DKV_ENDPOINTS": address}
        command = [sys.executable, "-c", program]
        run = subprocess.run(command, capture_output=True, check=True, env=env)
    author = "admin" if secure else "insecure"
    first, second = run.stdout.decode().splitlines()
    assert first == "written at revisions 2 3"
    assert re.fullmatch(
        rf"read: \[b'1', 2, 2, 1, '{author}', \d+, 0\] \[b'2', 3, .*\] None", second
    )


def test_conformance_kit_traces_example_client() -> None:
    command = [sys.executable, "-c", PROGRAM.replace(CONNECT, SECURE_CONNECT)]
    # The conformance kit tests a client by sending commands to a wrapper program, the driver. The
    # example accepts no commands, so it fails whichever rule of docs/protocol.md is tested.
    # Rule C38 provides a bundle. The report must still show the requests and the output.
    report = CliRunner().invoke(main, ["--rule", "C38", "--verbose", "--", *command])
    assert report.exit_code == 1
    assert "1 of 1 rules failed: C38" in report.stderr
    assert "put b'a' b'1'" in report.stdout
    assert re.search(r"written at revisions 2 3\n.*read: \[b'1', 2, .* None", report.stdout)

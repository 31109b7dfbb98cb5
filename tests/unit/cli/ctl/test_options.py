"""The credential options of `dkvctl`: keys from pipes, and defaults from --certs."""

import json
import os
import time
from pathlib import Path

import pytest
from click.testing import CliRunner

from dkv.client._config.credentials import CredentialFiles
from dkv_cli.ctl.main import cli
from dkv_cli.ctl.options import GlobalOptions
from tests.support.processes.cluster import make_certificates


@pytest.mark.posix("needs /dev/fd")
def test_key_can_be_read_from_a_pipe(tmp_path: Path) -> None:
    """For example `--key <(pass show key)`.

    Several clients may need the key, but a pipe can be read only once.
    """
    make_certificates(tmp_path, ())
    source, sink = os.pipe()
    os.write(sink, (tmp_path / "admin.key").read_bytes())
    os.close(sink)
    global_options = GlobalOptions()
    global_options.endpoint = ("a:1",)
    global_options.cert = tmp_path / "admin.cert"
    global_options.cacert = tmp_path / "trust"
    global_options.key = Path(f"/dev/fd/{source}")
    options = global_options.client_options()
    os.close(source)
    for _ in range(2):
        files = (options[name] for name in ("cert", "key", "cacert"))
        keys, certificate = CredentialFiles(*files).load(int(time.time()))
        assert keys is not None
        assert certificate == (tmp_path / "admin.cert").read_bytes()


@pytest.mark.parametrize(
    "path", ["-", pytest.param("/dev/fd/63", marks=pytest.mark.posix("needs /dev/fd"))]
)
def test_key_from_a_pipe_cannot_be_saved(tmp_path: Path, path: str) -> None:
    save = ("context", "save", "a", "--endpoint=a:1", "--cert=c", "--cacert=t", f"--key={path}")
    result = CliRunner().invoke(cli, save, env={"XDG_CONFIG_HOME": str(tmp_path)})
    assert "cannot use credentials from a pipe" in result.stderr
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("args", "variables", "files"),
    [
        ("--certs=/d", {}, "/d/admin.cert /d/admin.key /d/trust"),
        ("--certs=/d --key=/k", {}, "/d/admin.cert /k /d/trust"),
        ("--key=/k", {"DKVCTL_CERTS": "/d"}, "/d/admin.cert /k /d/trust"),
        ("", {"DKVCTL_CERTS": "/d", "DKVCTL_KEY": "/k"}, "/d/admin.cert /k /d/trust"),
        ("--certs=/d", {"DKVCTL_KEY": "/k"}, "/d/admin.cert /d/admin.key /d/trust"),
        ("--certs=/d", {"DKVCTL_INSECURE": "1"}, "/d/admin.cert /d/admin.key /d/trust"),
        ("--insecure", {"DKVCTL_CERTS": "/d"}, ""),
    ],
)
def test_certs_directory_supplies_files_that_are_not_overridden(
    tmp_path: Path, args: str, variables: dict[str, str], files: str
) -> None:
    home = {"XDG_CONFIG_HOME": str(tmp_path)}
    CliRunner().invoke(cli, f"context save a --endpoint=a:1 {args}", env=home | variables)
    context = json.loads(CliRunner().invoke(cli, "context show -o json", env=home).stdout)
    expected = list(map(os.path.abspath, files.split()))
    assert [context[name] for name in ("cert", "key", "cacert") if context[name]] == expected

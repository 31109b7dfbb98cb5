"""Credentials that `dkvctl` is given through a pipe."""

import json
import os
import time
from pathlib import Path

import pytest
from click.testing import CliRunner

from dkv.client.credentials import CredentialFiles
from dkv_cli.ctl.main import cli
from dkv_cli.ctl.options import GlobalOptions
from tests.support.processes.cluster import make_certificates


def test_a_key_may_come_through_a_pipe(tmp_path: Path) -> None:
    """For example `--key <(pass show key)`.

    Several clients may need the key, but a pipe is read once.
    """
    make_certificates(tmp_path, ())
    source, sink = os.pipe()
    os.write(sink, (tmp_path / "admin.key").read_bytes())
    os.close(sink)
    run = GlobalOptions()
    run.endpoint = ("a:1",)
    run.cert = tmp_path / "admin.cert"
    run.cacert = tmp_path / "trust"
    run.key = Path(f"/dev/fd/{source}")
    options = run.client_options()
    os.close(source)
    for _ in range(2):
        files = (options[name] for name in ("cert", "key", "cacert"))
        keys, certificate = CredentialFiles(*files).load(int(time.time()))
        assert keys is not None
        assert certificate == (tmp_path / "admin.cert").read_bytes()


@pytest.mark.parametrize("path", ["-", "/dev/fd/63"])
def test_a_key_from_a_pipe_cannot_be_saved(tmp_path: Path, path: str) -> None:
    save = ("context", "save", "a", "--endpoint=a:1", "--cert=c", "--cacert=t", f"--key={path}")
    done = CliRunner().invoke(cli, save, env={"XDG_CONFIG_HOME": str(tmp_path)})
    assert "what comes through a pipe has none" in done.stderr
    assert list(tmp_path.iterdir()) == []


@pytest.mark.parametrize(
    ("typed", "variables", "files"),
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
def test_a_folder_stands_for_the_files_that_are_not_given_as_explicitly(
    tmp_path: Path, typed: str, variables: dict[str, str], files: str
) -> None:
    home = {"XDG_CONFIG_HOME": str(tmp_path)}
    CliRunner().invoke(cli, f"context save a --endpoint=a:1 {typed}", env=home | variables)
    saved = json.loads(CliRunner().invoke(cli, "context show -o json", env=home).stdout)
    assert [saved[name] for name in ("cert", "key", "cacert") if saved[name]] == files.split()

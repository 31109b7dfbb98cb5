"""Credentials that `dkvctl` is given through a pipe."""

import os
import time
from pathlib import Path

import pytest
from click.testing import CliRunner

from dkv.cli.ctl.main import cli
from dkv.cli.ctl.options import Choices
from dkv.client.credentials import CredentialFiles
from tests.system.real.cluster import make_certificates


def test_a_key_may_come_through_a_pipe(tmp_path: Path) -> None:
    """For example `--key <(pass show key)`.

    Several clients may need the key, but a pipe is read once.
    """
    make_certificates(tmp_path, ())
    source, sink = os.pipe()
    os.write(sink, (tmp_path / "admin.key").read_bytes())
    os.close(sink)
    run = Choices()
    run.endpoint, run.cert, run.cacert = ("a:1",), tmp_path / "admin.cert", tmp_path / "trust"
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

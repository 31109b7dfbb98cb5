"""When the client engine opens and closes its sockets. No node is running in these tests."""

import os
import shutil
from copy import copy
from pathlib import Path

import pytest

from dkv.client._engine import calls
from dkv.client._engine.core import Engine
from tests.support.processes.cluster import make_certificates


def count_open_fds() -> int:
    return len(os.listdir("/dev/fd"))


def start_call(engine: Engine) -> list[str]:
    """Start a get, and return a list to which its error message will be appended."""
    errors: list[str] = []
    call = engine.call(
        calls.get("k", "linearizable"), 5, lambda _result, error: errors.append(str(error))
    )
    engine.begin(call)
    engine.flush()
    return errors


def create_engine(certs: Path) -> Engine:
    # "trust" holds the CA's public key and the accepted server certificates.
    files = certs / "admin.cert", certs / "admin.key", certs / "trust"
    return Engine("127.0.0.1:1", *files, insecure=False, pin=False, passphrase=None)


@pytest.mark.posix("needs /dev/fd")
def test_engine_reads_credentials_once_and_opens_sockets_on_first_call(tmp_path: Path) -> None:
    make_certificates(tmp_path / "certs", ())
    initial_fds = count_open_fds()
    engine = create_engine(tmp_path / "certs")
    shutil.rmtree(tmp_path / "certs")
    assert (bool(engine.connections), count_open_fds()) == (False, initial_fds)
    start_call(engine)
    clone = copy(engine)
    assert (bool(engine.connections), bool(clone.connections)) == (True, False)
    start_call(clone)
    clone.release()
    assert (bool(engine.connections), bool(clone.connections)) == (True, False)
    engine.release()
    assert count_open_fds() == initial_fds


def test_failed_engine_fails_its_calls_and_is_reusable_until_shut_down(tmp_path: Path) -> None:
    make_certificates(tmp_path / "certs", ())
    engine = create_engine(tmp_path / "certs")
    errors = start_call(engine)
    engine.fail("it has failed")
    assert (errors, bool(engine.connections)) == (["it has failed"], False)
    assert start_call(engine) == []
    assert engine.connections
    engine.shut_down()
    engine.release()
    assert start_call(engine) == ["the client is closed; create a new one"]
    assert not engine.connections

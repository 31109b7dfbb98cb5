"""Core and sockets together, without a node: when sockets are opened, and what is left."""

import os
import shutil
from copy import copy
from pathlib import Path

from dkv.client import calls
from dkv.client.engine import Engine
from tests.support.processes.cluster import make_certificates


def descriptors() -> int:
    return len(os.listdir("/proc/self/fd"))


def begin(engine: Engine) -> list[str]:
    """Begin a call. Its outcome will be appended to the returned list."""
    outcomes: list[str] = []
    done = engine.call(calls.get("k", "linearizable"), 5, lambda _b, e: outcomes.append(str(e)))
    engine.begin(done)
    engine.flush()
    return outcomes


def engine_of(certs: Path) -> Engine:
    files = certs / "admin.cert", certs / "admin.key", certs / "trust"
    return Engine("127.0.0.1:1", *files, insecure=False, pin=False, passphrase=None)


def test_sockets_are_opened_by_the_first_call_and_files_are_read_once(tmp_path: Path) -> None:
    make_certificates(tmp_path / "certs", ())
    before = descriptors()
    engine = engine_of(tmp_path / "certs")
    shutil.rmtree(tmp_path / "certs")
    assert (bool(engine.connections), descriptors()) == (False, before)
    begin(engine)
    other = copy(engine)
    assert (bool(engine.connections), bool(other.connections)) == (True, False)
    begin(other)
    other.release()
    assert (bool(engine.connections), bool(other.connections)) == (True, False)
    engine.release()
    assert descriptors() == before


def test_an_engine_that_fails_ends_its_calls_and_can_begin_anew(tmp_path: Path) -> None:
    make_certificates(tmp_path / "certs", ())
    engine = engine_of(tmp_path / "certs")
    outcomes = begin(engine)
    engine.fail("it has failed")
    assert (outcomes, bool(engine.connections)) == (["it has failed"], False)
    assert begin(engine) == []
    assert engine.connections
    engine.shut_down()
    engine.release()
    assert begin(engine) == ["the client is closed: make a new one"]
    assert not engine.connections

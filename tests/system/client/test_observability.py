"""The client's log, connection state and tracing with real nodes, forks and gevent."""

import threading
import time

import pytest

from dkv.client import ConnectionState
from tests.support.client.client_log import read_client_log
from tests.support.processes.cluster import Cluster
from tests.support.processes.programs import Programs
from tests.support.waiting import wait_until


@pytest.mark.nightly
def test_watching_client_reports_frozen_node_once(
    node: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    with node.client() as kv, kv.watch("k") as watch:
        kv.get("k")
        reader = threading.Thread(target=watch.next)
        reader.start()
        read_client_log(kv, caplog)
        caplog.clear()
        node.pause("n1")
        wait_until(lambda: kv.connection_state is ConnectionState.DISCONNECTED, "the outage")
        wait_until(lambda: "lost connection" in caplog.text, "the heartbeat times out")
        node.resume("n1")
        wait_until(lambda: kv.connection_state is ConnectionState.CONNECTED, "the recovery")
        # Only now does the engine for blocking calls find that it has lost its connection too.
        kv.put("k", "v")
        reader.join()
        first_words = sorted(message.split()[0] for message in read_client_log(kv, caplog))
    assert first_words == ["cluster", "lost", "reconnected"]


def test_forked_child_has_its_own_state_while_the_parents_listener_blocks(
    programs: Programs,
) -> None:
    source = """
parent = os.getpid()
done = threading.Event()
def listener(state):
    if os.getpid() == parent:
        done.wait()
    elif state == "connected":
        done.set()
with client() as kv:
    kv.add_connection_listener(listener)
    kv.get("k")
    if os.fork() == 0:
        state = kv.connection_state
        kv.add_connection_listener(listener)
        print(state, done.wait(30), flush=True)
        os._exit(0)
    os.wait()
    done.set()
"""
    assert programs.run(source) == ["idle True"]


def test_listeners_and_handlers_run_in_greenlets_under_gevent(programs: Programs) -> None:
    source = """
import logging, queue
threads = queue.Queue()
def report(_argument):
    threads.put(gevent.get_hub().main_hub)
handler = logging.Handler()
handler.emit = report
logging.basicConfig(level="DEBUG", handlers=[handler])
logging.getLogger("asyncio").disabled = True
with client() as kv:
    kv.add_connection_listener(report)
    print([threads.get(timeout=30) for _ in range(3)])
"""
    patch = "import gevent.monkey; gevent.monkey.patch_all()\n"
    assert programs.run(source, before_imports=patch) == ["[True, True, True]"]


def test_tracing_is_loaded_only_once_there_is_a_provider(programs: Programs) -> None:
    source = """
with client() as kv:
    kv.lock("traced").acquire()
    print("opentelemetry" in sys.modules)
    from opentelemetry import trace
    kv.get("k")
    print("dkv.client._spans" in sys.modules)
    from opentelemetry.sdk.trace import TracerProvider, export
    provider = TracerProvider()
    exporter = export.ConsoleSpanExporter(formatter=lambda span: span.name)
    provider.add_span_processor(export.SimpleSpanProcessor(exporter))
    trace.set_tracer_provider(provider)
    kv.get("k")
"""
    assert programs.run(source) == ["False", "False", "get"]


def test_client_with_revoked_certificate_is_disconnected(
    node: Cluster, caplog: pytest.LogCaptureFixture
) -> None:
    with node.client() as admin, node.client(principal="writer") as kv:
        kv.add_connection_listener(lambda _state: None)
        kv.get("k")
        now_s = int(time.time())
        admin.access.revoke("writer", serial=(now_s + 1) * 1_000, until=now_s + 3_600)
        wait_until(lambda: kv.connection_state is ConnectionState.DISCONNECTED, "the rejection")
        assert "revoked" in read_client_log(kv, caplog)[-1]

"""The spans that the clients create, as OpenTelemetry's SDK records them."""

import asyncio
from collections.abc import Iterator
from contextvars import ContextVar, copy_context

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from dkv import lowlevel
from dkv.client import ConditionFailed, background_work
from dkv.client import _tracing as tracing
from dkv.recipes import AsyncLeaderTask, AsyncWorkQueue
from dkv.testing import MemoryCluster
from tests.support.waiting import async_wait_until


@pytest.fixture
def exporter(monkeypatch: pytest.MonkeyPatch) -> InMemorySpanExporter:
    exporter = InMemorySpanExporter()
    provider = TracerProvider(shutdown_on_exit=False)
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    # `set_tracer_provider` cannot be undone, and would affect all later tests.
    monkeypatch.setattr(trace, "get_tracer_provider", lambda: provider)
    monkeypatch.setattr(tracing, "_spans", None)
    return exporter


@pytest.fixture
def cluster(exporter: InMemorySpanExporter) -> Iterator[MemoryCluster]:
    """A cluster for a test that runs inside a span."""
    with MemoryCluster() as cluster, trace.get_tracer("app").start_as_current_span("request"):
        yield cluster


def check_put_failure_and_lock(spans: tuple[ReadableSpan, ...]) -> None:
    assert [span.name for span in spans] == ["put", "put", "lock"]
    for span in spans:
        assert span.kind is trace.SpanKind.CLIENT
        assert span.parent == trace.get_current_span().get_span_context()
        assert span.attributes["db.system.name"] == "dkv"
        assert span.attributes["db.operation.name"] == span.name
        assert "secret" not in span.to_json()
    put, failure, lock = spans
    assert [span.status.is_ok for span in spans] == [True, False, True]
    assert put.attributes["server.address"] == "127.0.0.1"
    assert failure.attributes["error.type"] == "ConditionFailed"
    assert failure.attributes["db.response.status_code"] == "condition_failed"
    assert lock.attributes["dkv.lock.name"] == "job"
    assert lock.attributes["dkv.lock.acquired"]


def test_blocking_calls_are_traced(cluster: MemoryCluster, exporter: InMemorySpanExporter) -> None:
    kv = cluster.client()
    kv.put("secret key", "secret value")
    with pytest.raises(ConditionFailed, match="secret"):
        kv.put("secret key", "secret value", expected=0)
    kv.lock("job", value="secret").acquire()
    check_put_failure_and_lock(exporter.get_finished_spans())


def test_background_thread_gets_only_the_callers_trace(cluster: MemoryCluster) -> None:
    """It would otherwise keep Sentry's last error alive, and at last run its cleanups."""

    async def describe_context() -> tuple[object, ...]:
        return trace.get_current_span(), bool(tracing.active_spans()), last_error.get(None)

    def call() -> None:
        last_error.set(ValueError())
        assert background.run(describe_context) == (trace.get_current_span(), True, None)
        with background_work():
            assert background.run(describe_context) == (trace.INVALID_SPAN, False, None)

    last_error: ContextVar[Exception] = ContextVar("last_error")
    background = lowlevel.background_runner(cluster.client())
    copy_context().run(call)


def test_async_calls_are_traced(cluster: MemoryCluster, exporter: InMemorySpanExporter) -> None:
    async def main() -> None:
        async with cluster.async_client() as kv:
            await kv.put("secret key", "secret value")
            with pytest.raises(ConditionFailed):
                await kv.put("secret key", "secret value", expected=0)
            await kv.lock("job", value="secret").acquire()

    asyncio.run(main())
    check_put_failure_and_lock(exporter.get_finished_spans())


def test_cancelled_call_is_no_error(cluster: MemoryCluster, exporter: InMemorySpanExporter) -> None:
    async def main() -> None:
        async with cluster.async_client() as kv:
            with pytest.raises(TimeoutError):
                async with asyncio.timeout(0):
                    await kv.get("k")

    asyncio.run(main())
    (span,) = exporter.get_finished_spans()
    assert span.status.is_unset


def test_pipeline_is_one_span(cluster: MemoryCluster, exporter: InMemorySpanExporter) -> None:
    with cluster.client().pipeline() as pipeline:
        pipeline.put("a", "v")
        pipeline.put("b", "v", expected=7)
    pipeline.results()
    (span,) = exporter.get_finished_spans()
    assert span.parent == trace.get_current_span().get_span_context()
    assert span.attributes["db.operation.batch.size"] == 2
    assert span.attributes["error.type"] == "ConditionFailed"


@pytest.mark.ci
def test_only_handlers_are_traced_in_the_background_and_in_new_traces(
    cluster: MemoryCluster, exporter: InMemorySpanExporter
) -> None:
    counts: list[int] = []
    kv = cluster.async_client()

    async def handle(_argument: object) -> None:
        counts.append(await kv.add("n"))

    async def main() -> None:
        async with kv:
            queue = AsyncWorkQueue(kv, "jobs")
            await queue.put("job")
            lease = await kv.lease(3)
            granted_at = lease._renewed_at
            exporter.clear()
            async with AsyncLeaderTask(kv, "task", handle, restart_delay=60), queue.worker(handle):
                await async_wait_until(lambda: len(counts) == 2, "both handlers have run")
                await async_wait_until(
                    lambda: lease._renewed_at > granted_at or lease.lost.is_set(), "a renewal"
                )

    asyncio.run(main())
    spans = exporter.get_finished_spans()
    assert [(span.name, span.parent) for span in spans] == [("add", None)] * 2

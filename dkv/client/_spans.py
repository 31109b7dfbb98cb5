"""Create spans that follow OpenTelemetry's semantic conventions for database clients.

A span never contains a request's arguments or result. Error messages can quote those, so a failure
is described only by its class and code, and exceptions are not recorded as events.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import Context
from typing import Any

from opentelemetry import trace
from opentelemetry.context import attach, get_current
from opentelemetry.trace import Span, SpanKind, StatusCode

from dkv import __version__
from dkv._errors import RULES, Code, RequestError
from dkv._host.clock import now_ns
from dkv.client._engine.calls import CallSpec
from dkv.client._engine.grouping import CallResult, DoneCallback
from dkv.client._engine.node_selector import NodeSelector
from dkv.client._pipeline import BeginCall, RunUntil


class Spans:
    """Creates spans with the global tracer provider, as children of the current span."""

    def __init__(self) -> None:
        self._tracer = trace.get_tracer("dkv.client", __version__)

    def start(self, operation: str, start_ns: int | None = None) -> Span:
        """Start a span now, or at a Unix time in nanoseconds. Pass it to `end` later."""
        attributes = {"db.system.name": "dkv", "db.operation.name": operation}
        return self._tracer.start_span(
            operation, kind=SpanKind.CLIENT, attributes=attributes, start_time=start_ns
        )

    def end(self, span: Span, error: BaseException | None) -> None:
        """End a span. A cancellation or an interrupt does not count as an error."""
        if isinstance(error, Exception):
            description = None
            if isinstance(error, RequestError):
                span.set_attribute("db.response.status_code", error.name)
                is_lost = error.code is Code.CONNECTION_LOST
                description = "no response" if is_lost else RULES[error.code].summary
            span.set_attribute("error.type", type(error).__qualname__)
            span.set_status(StatusCode.ERROR, description)
        span.end()

    @contextmanager
    def span(self, operation: str) -> Iterator[Span]:
        """Return a context manager whose span covers the block."""
        span = self.start(operation)
        try:
            yield span
        except BaseException as error:
            self.end(span, error)
            raise
        self.end(span, None)

    def set_server(self, span: Span, response: CallResult, nodes: NodeSelector) -> None:
        """Add the address of the node that has responded."""
        # Another thread may be adding an endpoint.
        for endpoint in nodes.endpoints.copy().values():
            if endpoint.node == response.node != "":
                host, _, port = endpoint.address.rpartition(":")
                span.set_attributes({"server.address": host.strip("[]"), "server.port": int(port)})
                return

    def detach(self) -> AbstractContextManager[object]:
        """Return a context manager in which there is no current span."""
        return trace.use_span(trace.INVALID_SPAN)

    def continue_trace_in(self, context: Context) -> None:
        """Make the current span and baggage current in another context too."""
        context.run(attach, get_current())

    def pipeline(self, begin: BeginCall, run: RunUntil) -> tuple[BeginCall, RunUntil]:
        """Wrap the two functions through which a `Pipeline` makes its calls."""
        traced = _TracedPipeline(self, begin, run)
        return traced.begin, traced.run


class _TracedPipeline:
    """Creates one span from a pipeline's first call until none of its calls is pending."""

    def __init__(self, spans: Spans, begin: BeginCall, run: RunUntil) -> None:
        self._spans = spans
        self._begin = begin
        self._run = run
        self._reset()

    def _reset(self) -> None:
        self._start_ns = 0
        self._call_count = 0
        self._completed_count = 0
        self._first_error: RequestError | None = None

    def begin(self, request: CallSpec[Any], done: DoneCallback) -> int:
        def count(response: CallResult | None, error: RequestError | None) -> None:
            self._completed_count += 1
            self._first_error = self._first_error or error
            done(response, error)

        self._start_ns = self._start_ns or now_ns()
        size = self._begin(request, count)
        self._call_count += 1
        return size

    def run(self, is_done: Callable[[], bool]) -> None:
        self._run(is_done)
        if 0 < self._call_count <= self._completed_count:
            # The span is created only now, so that an abandoned pipeline leaves none open.
            span = self._spans.start("pipeline", self._start_ns)
            if self._call_count > 1:
                span.set_attribute("db.operation.batch.size", self._call_count)
            self._spans.end(span, self._first_error)
            self._reset()

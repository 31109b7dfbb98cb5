"""Decide whether a call is traced, without importing OpenTelemetry.

Only an application that has imported OpenTelemetry can have set a tracer provider. Until it has
done both, `_spans.py` is not loaded, so merely installing the package costs nothing.
"""

import sys
from collections.abc import Awaitable, Iterator
from contextlib import contextmanager, nullcontext, suppress
from contextvars import Context, ContextVar

from dkv._host.clock import monotonic_s
lazy from dkv.client._spans import Spans

# The hottest paths look for this in `sys.modules` themselves, which saves a function call.
TRACING_API = "opentelemetry.trace"
_TRACING_SDK = "opentelemetry.sdk.trace"
_PROVIDER_LOOKUP_INTERVAL_S = 1.0

_is_traced = ContextVar("dkv_is_traced", default=True)
_spans: Spans | None = None
_next_lookup_s = 0.0


def active_spans() -> Spans | None:
    """Return the factory for spans, or None if the caller's requests are not traced."""
    if _spans is None:
        # Many programs import the API through a library and never set a provider. The lookup is
        # slow, so it is repeated for every call only if the SDK makes a provider likely.
        if monotonic_s() < _next_lookup_s and _TRACING_SDK not in sys.modules:
            return None
        _look_up_provider()
    return _spans if _is_traced.get() else None


def _look_up_provider() -> None:
    global _spans, _next_lookup_s
    api = sys.modules.get(TRACING_API)
    # Another thread may be in the middle of importing the module.
    if api is None or not hasattr(api, "use_span"):
        return
    _next_lookup_s = monotonic_s() + _PROVIDER_LOOKUP_INTERVAL_S
    if not isinstance(api.get_tracer_provider(), (api.ProxyTracerProvider, api.NoOpTracerProvider)):
        _spans = Spans()


def copy_trace_context() -> Context:
    """Return a context for another thread's work, which continues the caller's trace.

    It has none of the caller's other variables. They may refer to an error, as Sentry's do, and
    the other thread would run the application's cleanups if it were the last to drop that.
    """
    context = Context()
    if TRACING_API in sys.modules:
        context.run(_is_traced.set, _is_traced.get())
        if spans := active_spans():
            spans.continue_trace_in(context)
    return context


@contextmanager
def background_work(*, traced: bool = False) -> Iterator[None]:
    """Detach a block, and the asyncio tasks that it starts, from the current OpenTelemetry trace.

    A task inherits the trace of the request that starts it. If the task calls dkv in a loop, that
    trace grows long after the request has finished. To prevent this::

        with background_work():
            task = asyncio.create_task(poll_forever(kv))

    This also works, and has no effect, if OpenTelemetry is not installed.

    Args:
        traced: Whether dkv calls create spans, in new traces. By default they create none.

    Yields:
        Nothing.
    """
    token = _is_traced.set(True)
    try:
        spans = active_spans()
        _is_traced.set(traced)
        with spans.detach() if spans else nullcontext():
            yield
    finally:
        # The garbage collector closes an abandoned coroutine in another context.
        with suppress(ValueError):
            _is_traced.reset(token)


async def trace_acquisition[T](operation: str, name: bytes, acquire: Awaitable[T]) -> T:
    """Await the acquisition of a lock as one span, however many requests it takes."""
    spans = active_spans()
    if spans is None:
        return await acquire
    with spans.span(operation) as span, background_work():
        span.set_attribute("dkv.lock.name", name.decode(errors="backslashreplace"))
        permit = await acquire
        span.set_attribute("dkv.lock.acquired", permit is not None)
        return permit

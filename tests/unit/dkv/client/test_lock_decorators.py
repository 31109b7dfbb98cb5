"""`hold()` and `lead()` as decorators either protect a function's body, or refuse the function."""

import inspect
from collections.abc import AsyncIterator, Callable, Iterator
from functools import partial
from typing import Any
from unittest.mock import create_autospec

import pytest

from dkv import AsyncClient, Client
from dkv.recipes import AsyncReadWriteLock, AsyncSemaphore, ReadWriteLock, Semaphore
from dkv.testing import MemoryCluster

pytestmark = pytest.mark.anyio

Probe = Callable[[], bool]


def plain(probe: Probe) -> bool:
    return probe()


async def coroutine(probe: Probe) -> bool:
    return probe()


def generator(probe: Probe) -> Iterator[bool]:
    yield probe()


async def async_generator(probe: Probe) -> AsyncIterator[bool]:
    yield probe()


def as_object(function: Callable[[Probe], object]) -> Any:
    """Return a callable object that is not a function."""
    return type("Handler", (), {"__call__": staticmethod(function)})()


async def finish(result: Any) -> object:
    """Run what a decorated function has returned, and return its only value."""
    if inspect.isasyncgen(result):
        (result,) = [value async for value in result]
    elif inspect.isgenerator(result):
        (result,) = result
    elif inspect.isawaitable(result):
        result = await result
    return result


@pytest.fixture
def anyio_backend() -> str:
    return "asyncio"


@pytest.fixture
def cluster() -> Iterator[MemoryCluster]:
    with MemoryCluster() as cluster:
        yield cluster


@pytest.fixture
def kv(cluster: MemoryCluster) -> Client:
    return cluster.client(timeout=60)


@pytest.fixture
async def async_kv(cluster: MemoryCluster) -> AsyncIterator[AsyncClient]:
    async with cluster.async_client(timeout=60) as kv:
        yield kv


@pytest.fixture
def is_held(kv: Client) -> Probe:
    return lambda: kv.count("job/") > 0


@pytest.fixture
def blocking_guards(kv: Client) -> list[Any]:
    shared = ReadWriteLock(kv, "job", ttl=600)
    locks = kv.lock("job", ttl=600), Semaphore(kv, "job", 1, ttl=600), shared.read(), shared.write()
    return [*(lock.hold() for lock in locks), kv.election("job", ttl=600).lead("me")]


@pytest.fixture
def async_guards(async_kv: AsyncClient) -> list[Any]:
    kv = async_kv
    shared = AsyncReadWriteLock(kv, "job", ttl=600)
    semaphore = AsyncSemaphore(kv, "job", 1, ttl=600)
    locks = kv.lock("job", ttl=600), semaphore, shared.read(), shared.write()
    return [*(lock.hold() for lock in locks), kv.election("job", ttl=600).lead("me")]


@pytest.mark.parametrize("function", [coroutine, async_generator])
def test_blocking_guard_refuses_async_functions(blocking_guards: list[Any], function: Any) -> None:
    for guard in blocking_guards:
        for form in (
            function,
            partial(function),
            staticmethod(function),
            as_object(function),
            partial(as_object(function)),
        ):
            with pytest.raises(TypeError, match="AsyncClient"):
                guard(form)


def test_blocking_guard_refuses_a_function_that_is_marked_as_async(kv: Client) -> None:
    # Like Django's async views, this is a plain function that is marked as a coroutine function.
    with pytest.raises(TypeError, match="AsyncClient"):
        kv.lock("job").hold()(create_autospec(coroutine))


def test_blocking_guard_protects_each_call(blocking_guards: list[Any], is_held: Probe) -> None:
    for guard in blocking_guards:
        decorated = guard(plain)
        assert [decorated(is_held), is_held(), decorated(is_held)] == [True, False, True]


@pytest.mark.parametrize(
    "function",
    [coroutine, as_object(coroutine), lambda probe: coroutine(probe)],
)
async def test_async_guard_protects_each_call(
    async_guards: list[Any], is_held: Probe, function: Any
) -> None:
    for guard in async_guards:
        decorated = guard(function)
        assert inspect.signature(decorated) == inspect.signature(function)
        results = [await decorated(is_held), is_held(), await decorated(is_held)]
        assert results == [True, False, True]


async def test_generator_is_protected_or_refused(
    blocking_guards: list[Any], async_guards: list[Any], is_held: Probe
) -> None:
    cases = [(guard, generator) for guard in blocking_guards + async_guards]
    cases += [(guard, async_generator) for guard in async_guards]
    for guard, function in cases:
        with pytest.raises(TypeError, match="generator function"):
            guard(as_object(function))
        for form in (function, partial(function)):
            assert [await finish(guard(form)(is_held)), is_held()] == [True, False]

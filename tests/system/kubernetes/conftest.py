"""One Kubernetes and one image for all tests. Each test has namespaces of its own."""

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.system.compose.project import Missing
from tests.support.kubernetes.cluster import Cluster, chosen_cluster
from tests.system.kubernetes.images import this_image
from tests.system.kubernetes.namespace import Namespace


@pytest.fixture(scope="session")
def cluster() -> Iterator[Cluster]:
    began = time.monotonic()
    with ExitStack() as stack:
        try:
            chosen = stack.enter_context(chosen_cluster())
        except Missing as missing:
            pytest.skip(str(missing))
        print(f"\n  Kubernetes is there: {time.monotonic() - began:.1f} s")
        yield chosen


@pytest.fixture(scope="session")
def image(cluster: Cluster) -> str:
    began = time.monotonic()
    try:
        name = this_image(cluster)
    except Missing as missing:
        pytest.skip(str(missing))
    print(f"  {name} is built and loaded: {time.monotonic() - began:.1f} s")
    return name


@pytest.fixture
def new_namespace(
    cluster: Cluster, image: str, tmp_path: Path, request: pytest.FixtureRequest
) -> Iterator[Callable[[], Namespace]]:
    """Makes empty namespaces that share one folder of certificates. If the test fails, it prints
    their pods and logs before it deletes them."""
    failures = request.session.testsfailed

    def describe_failure(namespace: Namespace) -> None:
        if request.session.testsfailed > failures:
            print(f"\n{namespace.describe()}")

    def make() -> Namespace:
        namespace = Namespace(cluster, image, tmp_path)
        stack.callback(namespace.delete)
        namespace.create()
        stack.callback(describe_failure, namespace)
        return namespace

    print()
    with ExitStack() as stack:
        yield make


@pytest.fixture
def dkv(new_namespace: Callable[[], Namespace]) -> Namespace:
    """An empty namespace."""
    return new_namespace()

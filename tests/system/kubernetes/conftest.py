"""All tests share one Kubernetes cluster and one image. Each test gets its own namespaces."""

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest

from tests.support.external.external_commands import MissingPrerequisiteError
from tests.support.kubernetes.cluster import Cluster, select_cluster
from tests.system.kubernetes.images import build_current_image
from tests.system.kubernetes.namespace import Namespace


@pytest.fixture(scope="session")
def cluster() -> Iterator[Cluster]:
    start = time.monotonic()
    with ExitStack() as stack:
        try:
            kubernetes = stack.enter_context(select_cluster())
        except MissingPrerequisiteError as error:
            pytest.skip(str(error))
        print(f"\n  Kubernetes is ready: {time.monotonic() - start:.1f} s")
        yield kubernetes


@pytest.fixture(scope="session")
def image(cluster: Cluster) -> str:
    start = time.monotonic()
    try:
        name = build_current_image(cluster)
    except MissingPrerequisiteError as error:
        pytest.skip(str(error))
    print(f"  {name} is built and loaded: {time.monotonic() - start:.1f} s")
    return name


@pytest.fixture
def new_namespace(
    cluster: Cluster, image: str, tmp_path: Path, request: pytest.FixtureRequest
) -> Iterator[Callable[[], Namespace]]:
    """A factory of empty namespaces that share one certificate directory.

    If the test fails, their pods and logs are printed before the namespaces are deleted.
    """
    failures = request.session.testsfailed

    def describe_failure(namespace: Namespace) -> None:
        if request.session.testsfailed > failures:
            print(f"\n{namespace.describe()}")

    def create_namespace() -> Namespace:
        namespace = Namespace(cluster, image, tmp_path)
        stack.callback(namespace.delete)
        namespace.create()
        stack.callback(describe_failure, namespace)
        return namespace

    print()
    with ExitStack() as stack:
        yield create_namespace


@pytest.fixture
def dkv(new_namespace: Callable[[], Namespace]) -> Namespace:
    """An empty namespace."""
    return new_namespace()

"""One cluster in containers and one load for all tests, which run in order.

Without a container engine every test is skipped with that reason.
"""

import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager

import pytest

from tests.system.compose.load import Load
from tests.system.compose.project import Missing, Project, base_image

Step = Callable[[str], AbstractContextManager[None]]


@pytest.fixture(scope="session")
def project() -> Iterator[Project]:
    """Three nodes in containers that serve clients."""
    try:
        made = Project("dkv-compose-test", base_image())
    except Missing as missing:
        pytest.skip(str(missing))
    try:
        began = time.monotonic()
        made.compose("build", "certs")
        built = time.monotonic()
        made.compose("up", "--detach")
        made.fetch_certificates()
        made.wait_ready()
        print(f"\n  image built: {built - began:.1f} s; up: {time.monotonic() - built:.1f} s")
        yield made
    finally:
        made.close()


@pytest.fixture(scope="session")
def load(project: Project) -> Iterator[Load]:
    started = Load(project)
    started.start()
    try:
        started.flows()
        yield started
    finally:
        started.stop()


@pytest.fixture
def step(load: Load) -> Step:
    """Print how long a step took, and the longest time without an acknowledged write."""

    @contextmanager
    def played(words: str) -> Iterator[None]:
        began = time.monotonic()
        yield
        took = time.monotonic() - began
        silence = load.silence(began)
        print(f"  {words}: {took:.1f} s; longest without an acknowledged write {silence:.2f} s")

    return played

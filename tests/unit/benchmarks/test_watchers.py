"""The API server benchmark notices lost, repeated and reordered events."""

import pytest

from benchmarks.api_server.objects import Metadata, Resource
from benchmarks.api_server.watchers import WatchHistory


def resource(name: str, version: int, *items: Resource) -> Resource:
    return Resource(Metadata(name, str(version)), list(items))


def test_list_replaces_only_the_events_since_the_last_one_that_it_reflects() -> None:
    history = WatchHistory(0)
    history.writes += [resource(name, version) for version, name in enumerate("aaaaba", start=1)]
    history.add_event(2)
    assert history.missing_versions() == [1, 3, 4, 5, 6]
    history.add_list(resource("", 5, resource("a", 4)))
    assert history.missing_versions() == [1, 5, 6]
    assert history.problems == []


@pytest.mark.parametrize("version", [1, 2])
def test_events_must_have_increasing_versions(version: int) -> None:
    history = WatchHistory(0)
    history.add_event(2)
    history.add_event(version)
    assert history.problems == [f"event {version} arrived after version 2"]

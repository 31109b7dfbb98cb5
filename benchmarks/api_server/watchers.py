"""Watchers that behave like Kubernetes' informers, and check their events against the writes."""

from contextlib import closing, suppress
from http import HTTPStatus
from threading import Event
from typing import NamedTuple

from msgspec import Struct, json

from benchmarks.api_server.client import REQUEST_ERRORS, Client
from benchmarks.api_server.objects import Resource

_RETRY_S = 1.0


class _WatchEvent(Struct):
    type: str
    object: Resource


class _Relist(NamedTuple):
    """A list that replaces the events after `after_version`. It has each object's version."""

    after_version: int
    versions: dict[str, int]

    def covers(self, write: Resource) -> bool:
        return self.after_version < write.version <= self.versions.get(write.metadata.name, 0)


class WatchHistory:
    """What a watcher must receive, and what it has received.

    Attributes:
        version: The resource version after which the watch resumes.
        writes: The acknowledged writes. Any thread may append to this.
        events: The resource versions of the received events.
        problems: The violations that were found when they happened.
    """

    def __init__(self, version: int) -> None:
        self.version = version
        self.writes: list[Resource] = []
        self.events: set[int] = set()
        self.problems: list[str] = []
        self._relists: list[_Relist] = []

    def add_event(self, version: int) -> None:
        if version <= self.version:
            self.problems.append(f"event {version} arrived after version {self.version}")
        self.events.add(version)
        self.version = version

    def add_list(self, listed: Resource) -> None:
        versions = {item.metadata.name: item.version for item in listed.items}
        self._relists.append(_Relist(self.version, versions))
        self.version = listed.version

    def missing_versions(self) -> list[int]:
        """Return the acknowledged writes that neither an event nor a list has reported yet."""
        return [
            write.version
            for write in self.writes
            if write.version not in self.events
            and not any(relist.covers(write) for relist in self._relists)
        ]


class Watcher:
    """Watches the objects at `path` that match a field selector, and resumes after failures.

    The API server's watch cache has no history after a restart, so its watchers must then list
    again, with any store. At other times, or if the resource is not cached, that counts as a loss.
    """

    def __init__(
        self, client: Client, path: str, selector: str = "", *, is_cached: bool = True
    ) -> None:
        self.url = f"{path}?fieldSelector={selector}"
        self.history = WatchHistory(client.send(self.url).version)
        self._client = client
        self._is_cached = is_cached
        self._may_relist = False

    def expect_restart(self) -> None:
        self._may_relist = self._is_cached

    def run(self, stopped: Event) -> None:
        """Watch until `stopped` is set and the API server has exited."""
        while not stopped.is_set():
            with suppress(*REQUEST_ERRORS):
                self._watch()
            stopped.wait(_RETRY_S)

    def _watch(self) -> None:
        url = f"{self.url}&watch=1&allowWatchBookmarks=1&resourceVersion={self.history.version}"
        with closing(self._client.stream(url)) as lines:
            for line in lines:
                event = json.decode(line, type=_WatchEvent)
                if event.type == "BOOKMARK":
                    self.history.version = event.object.version
                elif event.type != "ERROR":
                    self.history.add_event(event.object.version)
                elif event.object.code == HTTPStatus.GONE:
                    self._relist()

    def _relist(self) -> None:
        listed = self._client.send(self.url)
        if not self._may_relist:
            self.history.problems.append(f"the events after {self.history.version} are gone")
        self._may_relist = False
        self.history.add_list(listed)

"""Compares watches. Each user has one stream to each store.

Timing decides how events are batched into responses, and how the responses of different watches
interleave. So this module compares each watch's sequence of events, and other responses whole.
"""

from collections import Counter, defaultdict, deque
from queue import Empty, SimpleQueue
from threading import Thread

from dkv_services.etcd.errors import EtcdError
from tests.support.etcd.messages import MessageDict
from tests.support.waiting import WAIT_TIMEOUT_S
from tests.system.etcd.auth_helpers import DENIED
from tests.system.etcd.differential import differences
from tests.system.etcd.differential.mismatch import MismatchError, check_equal
from tests.system.etcd.differential.state import ROOT, Call, State
from tests.system.etcd.differential.stores import Store, mask_header

_STREAM_TIMEOUT_S = 86_400


class _Stream:
    """A watch stream that separates events from other responses."""

    def __init__(self, store: Store, user: str) -> None:
        self.name = store.name
        self._received: SimpleQueue[MessageDict | EtcdError] = SimpleQueue()
        self.call = store.clients[user].stream("Watch.Watch", _STREAM_TIMEOUT_S)
        self.events: defaultdict[int, list[MessageDict]] = defaultdict(list)  # By watch ID.
        self._responses: deque[MessageDict] = deque()
        # gRPC has no timeout for a single read, but a queue has.
        Thread(target=self._read_all, daemon=True).start()

    def _read_all(self) -> None:
        try:
            for response in self.call:
                self._received.put(response)
        except EtcdError as error:
            self._received.put(error)

    def receive(self) -> None:
        try:
            response = self._received.get(timeout=WAIT_TIMEOUT_S)
        except Empty:
            raise MismatchError(f"{self.name} did not send an expected watch response") from None
        if isinstance(response, EtcdError):
            raise MismatchError(f"{self.name} closed the watch stream: {response}")
        if "events" not in response:
            self._responses.append(mask_header(response))
            return
        events = self.events[response.get("watch_id", 0)]
        batch = response["events"]
        assert response.keys() <= {"header", "watch_id", "events"}
        assert response["header"]["revision"] >= _revision(batch[-1])
        assert not events or _revision(events[-1]) < _revision(batch[0]), "a revision was split"
        events += batch

    def receive_queued(self) -> None:
        while not self._received.empty():
            self.receive()

    def next_response(self) -> MessageDict:
        """Return the next response that has no events."""
        while not self._responses:
            self.receive()
        return self._responses.popleft()

    def request(self, **request: MessageDict) -> MessageDict:
        self.call.send(**request)
        return self.next_response()


def _revision(event: MessageDict) -> int:
    return int(event["kv"]["mod_revision"])


class UserWatches:
    """The watches of one user in both stores. Methods raise `MismatchError`."""

    def __init__(
        self, user: str, dkv: Store, etcd: Store, state: State, counts: Counter[str]
    ) -> None:
        self._user = user
        self._dkv_store = dkv
        self._etcd_store = etcd
        self._dkv = _Stream(dkv, user)
        self._etcd = _Stream(etcd, user)
        self._state = state
        self._watches = state.watches[user]
        self._counts = counts
        self._compared_revision = 0
        self._next_revisions: dict[int, int] = {}  # Where each watch's uncompared events begin.

    def close(self) -> None:
        self._dkv.call.cancel()
        self._etcd.call.cancel()
        self._watches.clear()

    def send(self, request: MessageDict) -> None:
        """Send a `WatchRequest` to both stores, and compare the responses."""
        if "create_request" in request:
            self._create(request["create_request"])
        elif "cancel_request" in request:
            self._cancel(request["cancel_request"]["watch_id"])
        elif self._started_watches().keys() == self._watches.keys():
            self._check_progress()
        else:
            self._check_no_progress()

    def _check_no_progress(self) -> None:
        """Check that both stores drop a progress request: the next response is a rejection."""
        streams = [self._dkv, self._etcd]
        if differences.is_earlier_release():
            streams.remove(self._etcd)
            self._counts[differences.PROGRESS_BEFORE_START.name] += 1
        for stream in streams:
            stream.call.send(progress_request={})
            response = stream.request(create_request={"key": b"b", "range_end": b"a"})
            assert response.get("canceled"), f"{stream.name} has sent {response}"
        self._counts["dropped progress requests"] += 1

    def _check_progress(self) -> None:
        """Request a progress notification from dkv. Whether etcd sends one depends on timing."""
        header = {"cluster_id": True, "member_id": True, "raft_term": True}
        expected = {"header": header | {"revision": self._state.revision}, "watch_id": -1}
        check_equal("progress notifications", self._dkv.request(progress_request={}), expected)
        self._counts[differences.IGNORED_PROGRESS_REQUEST.name] += 1

    def _create(self, request: MessageDict) -> None:
        start = request.get("start_revision", 0)
        response = self._dkv.request(create_request=request)
        if difference := self._explain_rejection(request, response.get("cancel_reason", "")):
            self._counts[difference.name] += 1
            return
        check_equal("watch responses", response, self._etcd.request(create_request=request))
        if response.get("canceled"):
            return
        watch_id = response.get("watch_id", 0)
        if 0 < start < self._state.compact_revision:
            check_equal("cancellations", self._dkv.next_response(), self._etcd.next_response())
            self._cancel_in_etcd(watch_id, differences.COMPACTED_WATCH_ID)
        else:
            self._watches[watch_id] = request
            self._next_revisions[watch_id] = start if start > 0 else self._state.revision + 1
            self._compared_revision = 0

    def _explain_rejection(
        self, request: MessageDict, reason: str
    ) -> differences.Difference | None:
        """Return the difference that lets dkv reject a watch for `reason`, if there is one."""
        end = request.get("range_end", b"")
        is_negative = request.get("start_revision", 0) < 0
        if "compacted" in reason and is_negative and differences.is_earlier_release():
            return differences.NEGATIVE_START_REVISION
        if DENIED.message in reason and end == b"\0" and self._is_denied(request):
            return differences.OPEN_ENDED_WATCH
        if (
            "range is empty" in reason
            and b"\0" < end <= request["key"]
            and self._is_denied(request)
        ):
            return differences.EMPTY_WATCH_RANGE
        return None

    def _cancel(self, watch_id: int) -> None:
        if watch_id not in self._watches:
            # Neither store should respond. If one does, the next comparison fails.
            for stream in self._dkv, self._etcd:
                stream.call.send(cancel_request={"watch_id": watch_id})
            return
        self.compare_events()
        request = {"cancel_request": {"watch_id": watch_id}}
        check_equal("cancellations", self._dkv.request(**request), self._etcd.request(**request))
        del self._watches[watch_id]

    def _cancel_in_etcd(self, watch_id: int, difference: differences.Difference) -> None:
        assert self._etcd.request(cancel_request={"watch_id": watch_id})["canceled"]
        self._counts[difference.name] += 1

    def _started_watches(self) -> dict[int, MessageDict]:
        return {
            watch_id: request
            for watch_id, request in self._watches.items()
            if request.get("start_revision", 0) <= self._state.revision + 1
        }

    def _receive_dkv_events(self) -> None:
        """Wait for all of dkv's events so far, which precede a progress notification."""
        started = self._started_watches()
        if started.keys() == self._watches.keys():
            self._check_progress()
            return
        # This stream gets no notification. One with only the started watches counts the events.
        replay = _Stream(self._dkv_store, ROOT)
        with replay.call:
            replay_ids = {}
            for watch_id, request in started.items():
                fields = {"watch_id": 0, "start_revision": self._next_revisions[watch_id]}
                response = replay.request(create_request=request | fields)
                replay_ids[watch_id] = response.get("watch_id", 0)
            assert replay.request(progress_request={}).keys() == {"header", "watch_id"}
        for watch_id, replay_id in replay_ids.items():
            while len(self._dkv.events[watch_id]) < len(replay.events[replay_id]):
                self._dkv.receive()

    def compare_events(self) -> None:
        """Compare the events up to the current revision.

        Wait until etcd has sent as many events as dkv. If it sends more, then this comparison or
        the next one fails.
        """
        if self._compared_revision == self._state.revision or not self._started_watches():
            return
        self._receive_dkv_events()
        self._etcd.receive_queued()
        for watch_id in sorted({*self._dkv.events, *self._etcd.events}):
            actual = self._dkv.events.pop(watch_id, [])
            expected = self._etcd.events[watch_id]
            while len(expected) < len(actual) and expected == actual[: len(expected)]:
                self._etcd.receive()
            del self._etcd.events[watch_id]
            check_equal(f"the events of {self._watches.get(watch_id)}", actual, expected)
            self._counts["events"] += len(actual)
        self._compared_revision = self._state.revision
        for watch_id in self._started_watches():
            self._next_revisions[watch_id] = self._state.revision + 1

    def check_permissions(self) -> None:
        """Check that dkv cancels the watches whose keys etcd no longer lets the user read."""
        denied = {key for key, request in self._watches.items() if self._is_denied(request)}
        responses = [self._dkv.next_response() for _ in denied]
        cancelled = {
            response.get("watch_id", 0)
            for response in responses
            if response.get("cancel_reason", "").endswith(DENIED.message)
        }
        check_equal("the watches without permission", cancelled, denied)
        for watch_id in denied:
            self._cancel_in_etcd(watch_id, differences.WATCH_LOSES_PERMISSION)
            del self._watches[watch_id]

    def _is_denied(self, request: MessageDict) -> bool:
        keys = {"key": request["key"] or b"\0", "range_end": request.get("range_end", b"")}
        return self._etcd_store.send(Call("KV.Range", keys, self._user)) == DENIED


def wait_for_history_reads(etcd: Store) -> None:
    """Wait until etcd's watches have caught up, so that a compaction cannot cancel them.

    etcd serves all watches of past revisions together, every 100 ms. Once a new one gets events or
    is cancelled, the others have been served too.
    """
    request = {"key": b"\0", "range_end": b"\0", "start_revision": 1}
    with etcd.clients[ROOT].stream("Watch.Watch", create_request=request) as stream:
        assert next(stream)["created"]
        next(stream)

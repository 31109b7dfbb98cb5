"""The state machine's two parts in watch hints (see `dkv_actors.core.cluster.watch_hints`).

`HintReporter` summarises the keys that this node's clients watch. On the leader, `HintMatcher`
compares each change with the summaries of the other members.
"""

from collections.abc import Callable

from dkv._limits import MS
from dkv._protocol.range_summary import RangeSummary
from dkv._protocol.ranges import KeyRange
from dkv_actors.core.kv.state import ChangedKey, State
from dkv_actors.core.kv.steps import OPERATION_US
from dkv_actors.core.limits import WATCH_HINT_RETENTION_US
from dkv_actors.core.messages.address import CONSENSUS
from dkv_actors.core.messages.messages import Expedite, MemberWatches, WatchHint
from dkv_actors.state_machine.job_runner import Job, JobRunner

# However quickly clients open new watches, reports are at least this far apart.
_REPORT_INTERVAL_US = 10 * MS
_RANGES_PER_STEP = 64
_REPORT_JOB = "report watch hint"
_REBUILD_JOB = "rebuild watch hint"


class HintReporter:
    """Keeps consensus informed of the ranges that are watched on this node.

    A range enters the summary at once. It leaves only when the summary is rebuilt, and no sooner
    than WATCH_HINT_RETENTION_US after it was last added. The pauses between the polls of a watch
    therefore cause no messages.

    Args:
        runner: Runs the jobs, and holds the outbox.
        list_ranges: Returns the ranges of the polls that are still waiting.
    """

    def __init__(self, runner: JobRunner, list_ranges: Callable[[], list[KeyRange]]) -> None:
        self._runner = runner
        self._list_ranges = list_ranges
        self._summary = RangeSummary()
        self._next_summary = RangeSummary()  # The ranges added since the last rebuild.
        self._reported = WatchHint(())

    def add(self, key_range: KeyRange) -> None:
        """Record that a poll for this range has arrived."""
        self._next_summary.add(*key_range)
        if self._summary.add(*key_range):
            self._start_reporting()
            if _REBUILD_JOB not in self._runner:
                self._runner.start(_REBUILD_JOB, self._rebuild_periodically)

    def _start_reporting(self) -> None:
        if _REPORT_JOB not in self._runner:
            self._runner.start(_REPORT_JOB, self._report)

    def _report(self, _state: State) -> Job:
        while (hint := WatchHint(self._summary.ranges())) != self._reported:
            self._reported = hint
            self._runner.outbox.append((CONSENSUS, hint))
            yield self._runner.now_us + _REPORT_INTERVAL_US

    def _rebuild_periodically(self, state: State) -> Job:
        while self._summary.ranges():
            yield self._runner.now_us + WATCH_HINT_RETENTION_US
            for count, key_range in enumerate(self._list_ranges(), start=1):
                self._next_summary.add(*key_range)
                state.budget.charge(OPERATION_US)
                if count % _RANGES_PER_STEP == 0:
                    yield None
            self._summary = self._next_summary
            self._next_summary = RangeSummary()
            self._start_reporting()


class HintMatcher:
    """Tells consensus which other members have watches that wait for a change.

    Attributes:
        summaries: What each member watches, by name. Empty unless this node is the leader.
    """

    def __init__(self, runner: JobRunner) -> None:
        self.summaries: dict[str, RangeSummary] = {}
        self._runner = runner

    def update(self, msg: MemberWatches) -> None:
        """Replace a member's summary."""
        if msg.ranges:
            self.summaries[msg.member] = RangeSummary(msg.ranges)
        else:
            self.summaries.pop(msg.member, None)

    def match(self, changes: list[ChangedKey]) -> None:
        """Send `Expedite` for each member that watches any of these newly applied changes."""
        for member, summary in self.summaries.items():
            for change in changes:
                if change.key in summary:
                    self._runner.outbox.append((CONSENSUS, Expedite(member)))
                    break

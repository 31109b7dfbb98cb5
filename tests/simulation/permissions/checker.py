"""Gives each committed entry to the model of rights, and compares every answer with the model's.

A write must be answered as the model has answered it in the log. A read must be answered as the
model does at one moment between question and answer; if it need not be linearizable, that moment
may be as old as the asked node's state.
"""

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator
from functools import partial
from itertools import starmap
from typing import Any, NamedTuple

import msgpack

from dkv.limits import MAX_SUB_REVISIONS
from dkv.messages.entries import Entry, EntryKind, Request, read_batch, read_level
from dkv.protocol.ops import OPERATIONS, named_arguments
from dkv.protocol.schema import RawOp
from tests.simulation.permissions.authenticated_world import AuthenticatedWorld
from tests.simulation.permissions.read_model import ModelState, ReadModel
from tests.simulation.random.checks.transactions import CallRecord
from tests.simulation.random.checks.watches import check_poll
from tests.support.model.interpreter import CONFLICT, RejectedError, results_match
from tests.support.model.permissions import AccessControlledStore, Identity
from tests.support.outcome import Outcome

_UNAVAILABLE = ("busy", "forming", "no_leader", "not_leader", "not_ready", "timeout")
_UNHEARD = 4  # entries that a state machine has applied, and its gateway may not have heard of yet


class Message(NamedTuple):
    who: Identity
    ops: tuple[RawOp, ...]
    session: int = 0
    first: int = 0


class PermissionChecker:
    """`counts` says how often each operation was allowed and denied."""

    def __init__(self, world: AuthenticatedWorld) -> None:
        self._world = world
        self.model = AccessControlledStore()
        self.counts: Counter[str] = Counter()
        self._moments = [ModelState(0, 0, 0, {}, self.model.rules)]
        self._persons: dict[tuple[Any, ...], Identity] = {}  # by what the log says of them
        self._logged: dict[Message, list[tuple[int, list[Any]]]] = defaultdict(list)  # by entry
        self._remembered: dict[tuple[int, int], list[Any]] = {}  # by session and first sequence
        self.session_owners: dict[int, str] = {}
        world.invariants.on_commit = self._committed

    def send(self, node: str, message: Message, then: Callable[[list[Outcome]], None]) -> None:
        """Send a message to a running node. Judge its answer, if one comes, and pass it on."""
        world, (who, ops, session, first) = self._world, message
        self._persons[who.name, who.role == "admin", who.serial, who.key] = who
        header = {"session": session, "first": first, "lowest": min(first, 1), "ttl_ms": 1_500}
        number = world.send_as(who, node, *ops, **header)
        known = self._moments[-1], world.nodes[node].state.applied_index
        world.on_outcomes(number, len(ops), partial(self._answered, message, *known, then))

    def finish(self) -> None:
        """Compare all versions, so also those of writes whose answer was lost."""
        for row, version in self._world.all_versions.items():
            changes = self.model.changes[row // MAX_SUB_REVISIONS]
            assert changes[row % MAX_SUB_REVISIONS] == version.to_item(), (
                f"{version} is not in {changes}"
            )
        assert len(self._world.all_versions) == sum(map(len, self.model.changes)), (
            "a version is missing"
        )

    # -- the log ---------------------------------------------------------------------------------
    def _committed(self, entry: Entry) -> None:
        model = self.model
        if entry.kind == EntryKind.COMMANDS:
            for request in starmap(Request, read_batch(entry.payload).requests):
                who = self._persons[request.author, *request.caller[:3]]
                message = Message(who, request.ops, request.session, request.first)
                self._logged[message].append((entry.index, self._execute(message, entry)))
        elif entry.kind == EntryKind.EXPIRE:
            self.counts["expiries"] += len(model.expire(entry))
        elif entry.kind in (EntryKind.BOOTSTRAPPED, EntryKind.CONFIG_CHANGE):
            model.set_level(read_level(entry.payload))
        now = model.revision, model.compacted, model.ttls, model.rules
        self._moments.append(ModelState(entry.index, *now))

    def _execute(self, message: Message, entry: Entry) -> list[Any]:
        who, ops, session, first = message
        if self.model.rules.is_revoked(who):
            return [RejectedError("denied")] * len(ops)
        if ops == (("open_session",),):
            return [None]
        if session and self.session_owners[session] != who.name:
            return [RejectedError("denied")] * len(ops)
        if (session, first) in self._remembered:
            self.counts["retries"] += 1
            return self._remembered[session, first]
        results = [self.model.write_as(who, op, entry) for op in ops]
        if session:
            self._remembered[session, first] = results
        return results

    # -- answers ---------------------------------------------------------------------------------
    def _answered(
        self,
        message: Message,
        sent: ModelState,
        applied: int,
        then: Callable[[list[Outcome]], None],
        outcomes: list[Outcome],
    ) -> None:
        who = message.who
        for place, (op, told) in enumerate(zip(message.ops, outcomes, strict=True)):
            if told.code in _UNAVAILABLE:
                continue
            if (op[0], told.code) == ("renew", "certificate_needed"):
                continue  # renewals pass the queue, in which the certificate may still wait
            if not all(map(who.has_role_for, message.ops)):
                fits = told.code == "denied"
            elif told.code == "denied" and self.model.rules.is_revoked(who):
                fits = True  # any node may say so at once, and no revocation of a seed is dropped
                self.counts["revoked"] += 1
            elif OPERATIONS[op[0]].route == "write":
                fits = self._explains_write(message, place, sent, applied, told)
            else:
                fits = self._explains_read(who, op, sent, applied, told)
            assert fits, (
                f"seed {self._world.seed}: {who} is told {told} of {_shown(op)}. In the log: "
                f"{self._logged[message]}. Sent at entry {sent.entry}; now {self._moments[-1]}"
            )
            if told.code in ("ok", "denied", "answer_dropped"):
                self.counts[f"{op[0]} {told.code}"] += 1
        then(outcomes)

    def _since(self, entry: int) -> list[ModelState]:
        return [moment for moment in self._moments if moment.entry >= entry]

    def _explains_read(
        self, who: Identity, op: RawOp, sent: ModelState, applied: int, told: Outcome
    ) -> bool:
        fields = named_arguments(op)
        may_be_old = any(map(fields.get, ("serializable", "cursor"))) or (
            op[0] == "watch" and fields["revision"]
        )
        if op[0] == "watch" and told.ok:
            check_poll(self.model, CallRecord(op, 0, 0, sent.revision), told.result, Counter())
        moments = self._since(applied if may_be_old else sent.entry)
        return any(ReadModel(self.model, moment, who).matches(op, told) for moment in moments)

    def _explains_write(
        self, message: Message, place: int, sent: ModelState, applied: int, told: Outcome
    ) -> bool:
        who = message.who
        op = message.ops[place]
        if op[0] == "put" and told.code == "invalid":  # the gateway may say so, before any rights
            fields = named_arguments(op)
            return any(fields[f"keep_{what}"] and fields[what] for what in ("lease", "value"))
        logged = [x for x in self._logged[message] if x[0] > sent.entry]
        if message.session:  # a gateway also answers a retry when it hears of an earlier attempt
            for namesake in {x for x in self._persons.values() if x.name == who.name}:
                attempts = self._logged[message._replace(who=namesake)]
                logged += [x for x in attempts if x[0] > applied - _UNHEARD]
        return any(
            self._fits(who, op, results[place], self._since(max(entry, applied)), told)
            for entry, results in logged
        )

    def _fits(
        self, who: Identity, op: RawOp, result: Any, later: list[ModelState], told: Outcome
    ) -> bool:
        if isinstance(result, RejectedError):
            if result.code == CONFLICT:  # a move with a foreign lease may be noticed first
                return not told.ok and (told.code != "denied" or b"copy" in op[1])
            return result.code == told.code
        if told.code == "answer_dropped":
            return any(moment.compacted or not moment.rules.allows(who, op) for moment in later)
        if op[0] in ("open_session", "access_revoke"):  # an earlier revocation may cover this one
            return told.ok
        reads = [*_reads_told(op, result)]
        may_read = any(all(x.rules.allows(who, read) for read in reads) for x in later)
        return told.ok and results_match(result, told.result) and may_read


def _reads_told(op: RawOp, result: Any) -> Iterator[RawOp]:
    """Yield the reads in the branches that a transaction has taken."""
    if op[0] in ("get", "list"):
        yield op
    elif op[0] == "txn":
        branch = msgpack.unpackb(op[1], use_list=False)[1 if result[0] else 2]
        for inner, its_result in zip(branch, result[1], strict=True):
            yield from _reads_told(inner, its_result)


def _shown(op: RawOp) -> Any:
    if op[0] not in ("txn", "read"):
        return op
    compares, *branches = msgpack.unpackb(op[1], use_list=False)
    return op[0], compares, *([*map(_shown, branch)] for branch in branches)

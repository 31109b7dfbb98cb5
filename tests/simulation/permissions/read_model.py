"""What the model answers to a read, at one moment of the log."""

from collections import Counter
from typing import Any, NamedTuple

import msgpack

from dkv.limits import MAX_SUB_REVISIONS
from dkv.protocol.ops import named_arguments, operation
from dkv.protocol.schema import RawOp
from tests.support.model.interpreter import (
    Interpreter,
    RejectedError,
    is_within,
    reject_if,
    results_match,
)
from tests.support.model.permissions import AccessControlledStore, Identity, Rules
from tests.support.outcome import Outcome

_SHOWN_KEYS = 4  # of each lease in the list of all


class ModelState(NamedTuple):
    """The model after an entry."""

    entry: int
    revision: int
    compacted: int
    ttls: dict[int, int]
    rules: Rules


class ReadModel:
    """Each method of an operation says whether dkv's result is the model's, or raises `RejectedError`."""

    def __init__(self, model: AccessControlledStore, moment: ModelState, who: Identity) -> None:
        self._model = model
        self._moment = moment
        self._who = who
        self._rules = moment.rules
        self._keys = model.snapshots[moment.revision]

    def explains(self, op: RawOp, told: Outcome) -> bool:
        try:
            reject_if(not self._rules.allows(self._who, op), "denied")
            if op[0] in ("hash", "snapshot"):
                return told.ok
            if op[0] == "watch":  # the judge compares its events
                return told.revision == self._moment.revision if told.ok else told.code != "denied"
            return bool(getattr(self, f"_{op[0]}")(told.result, **named_arguments(op))) and told.ok
        except RejectedError as refused:
            return refused.code == told.code

    def _execute(self, name: str, **fields: Any) -> Any:
        past = self._model.snapshots[: self._moment.revision + 1]
        return Interpreter(past, self._moment.compacted, {}).execute(operation(name, **fields))

    def _get(self, told: Any, **fields: Any) -> bool:
        return results_match(self._execute("get", **fields), told)

    def _read(self, told: Any, body: bytes, **_level: bool) -> bool:
        return results_match((*self._execute("txn", body=body), self._moment.revision, 0), told)

    def _list(self, told: Any, token: bytes, **fields: Any) -> bool:
        if token:
            revision, key, *_rest = msgpack.unpackb(token)
            reject_if(not is_within(key, fields["start"], fields["end"]), "bad_request")
            fields |= {"revision": revision, "start": key}
        page = self._execute("list", **fields)
        return bool(told) and results_match(page, told)

    def _history(self, told: Any, key: bytes, limit: int, token: bytes, **_level: bool) -> bool:
        moment = self._moment
        rows = {}
        for revision, changes in enumerate(self._model.changes[: moment.revision + 1]):
            rows |= {
                r: x for r, x in enumerate(changes, revision * MAX_SUB_REVISIONS) if x.key == key
            }
        last = int.from_bytes(token[:8]) or 2**63
        if token:
            reject_if(last // MAX_SUB_REVISIONS <= moment.compacted, "compacted")
            reject_if(last // MAX_SUB_REVISIONS > moment.revision, "future_revision")
            reject_if(last not in rows, "bad_request")
        kept = [x for row, x in rows.items() if x.revision > moment.compacted and row < last]
        base = self._model.snapshots[moment.compacted].get(key)
        versions = [*reversed(kept), *([base] if base else [])]
        return bool(told) and [*told[0]] == versions[:limit]

    def _space(self, told: Any, prefix: bytes, **_usual: Any) -> bool:
        """The bytes of history are not modelled."""
        counts: Counter[bytes] = Counter()
        for key in self._keys:
            if key.startswith(prefix):
                level, slash, _rest = key.removeprefix(prefix).partition(b"/")
                counts[prefix + (level + slash if slash else b"")] += 1
        rows = {name: count for name, count, *_bytes in (told or [()])[0]}
        return Counter(rows) == counts and all(name.startswith(prefix) for name in rows)

    def _leases(self, told: Any, lease: int, **_usual: Any) -> bool:
        rules = self._rules
        who = self._who
        rows = []
        for each, owner in sorted(rules.owners.items()):
            is_own = rules.owns(who, each)
            if each == lease or (not lease and (is_own or not rules.is_restricted(who))):
                keys = sorted(key for key, item in self._keys.items() if item.lease == each)
                shown = tuple(key for key in keys if is_own and rules.can_access_key(who, key))
                shown = shown if lease else shown[:_SHOWN_KEYS]
                rows.append((each, self._moment.ttls[each], owner, len(keys), shown))
        return bool(told) and [(*row[:2], *row[3:]) for row in told[0]] == rows

    def _access(self, told: Any, **_level: bool) -> bool:
        """A revocation that another one covers need not be listed."""
        if not told:
            return False
        rules = self._rules
        who = self._who
        seen = {name for name, *_ in (*rules.grants.items(), *rules.revoked)}
        seen = seen if who.role == "admin" else seen & {who.name}
        grants = {name: {row[:2] for row in rows} for name, rows in told["names"]}
        revoked = [(name, serial, key) for name, serial, _until, key, *_ in told["revoked"]]
        return (
            told["required"] == rules.required
            and grants == {name: rows for name, rows in rules.grants.items() if name in seen}
            and _effect(revoked) == _effect([row for row in rules.revoked if row[0] in seen])
        )


def _effect(revoked: list[Any]) -> tuple[dict[str, int], set[bytes]]:
    return dict(sorted(row[:2] for row in revoked)), {row[2] for row in revoked} - {b""}

"""Sends calls to both stores, one at a time, and compares the outcomes."""

from collections import Counter
from itertools import islice
from time import monotonic

from tests.system.etcd.auth_helpers import Status
from tests.system.etcd.differential.calls import RandomCalls
from tests.system.etcd.differential.differences import (
    REJECTIONS,
    REMAINING_TTL,
    RESPONSES,
    REWRITES,
    Case,
)
from tests.system.etcd.differential.mismatch import check_equal
from tests.system.etcd.differential.state import ROOT, Call, Outcome, State
from tests.system.etcd.differential.stores import Store
from tests.system.etcd.differential.watches import UserWatches, wait_for_history_reads

# These calls can take read permissions away.
_REVOCATIONS = (
    "Auth.UserDelete",
    "Auth.UserRevokeRole",
    "Auth.RoleDelete",
    "Auth.RoleRevokePermission",
)


class Comparison:
    """One run against a pair of new stores.

    Attributes:
        counts: The successful calls by method, the errors by message, the permitted differences by
            name, and the number of "events".
    """

    def __init__(self, dkv: Store, etcd: Store) -> None:
        self._dkv = dkv
        self._etcd = etcd
        self._state = State()
        self._watches: dict[str, UserWatches] = {}
        self._slowest_call_s = 0.0
        self.counts: Counter[str] = Counter()

    def run(self, seed: int, count: int) -> None:
        """Send `count` random calls, and raise `MismatchError` at an undocumented difference."""
        for number, call in enumerate(islice(RandomCalls(seed, self._state), count)):
            try:
                self.send(call)
            except AssertionError as error:
                error.add_note(f"DKV_SEED={seed}, call {number}: {call}\n{self._state}")
                raise
        self._settle_watches()

    def send(self, call: Call) -> None:
        """Send one call to both stores, and compare all that it causes."""
        is_admin = self._state.is_admin(call.user)
        if call.method == "Watch.Watch":
            self._watches_of(call.user).send(call.request)
            self.counts[call.method] += 1
        elif call.method in _REVOCATIONS and is_admin:
            self._revoke(call)
        else:
            if call.method == "KV.Compact" and is_admin:
                self._settle_watches()
            self._compare(call)

    def _watches_of(self, user: str) -> UserWatches:
        if user not in self._watches:
            self._watches[user] = UserWatches(user, self._dkv, self._etcd, self._state, self.counts)
        return self._watches[user]

    def _settle_watches(self) -> None:
        wait_for_history_reads(self._etcd)
        for watches in self._watches.values():
            watches.compare_events()

    def _revoke(self, call: Call) -> None:
        users = [user for user in self._watches if user != ROOT]
        for user in users:
            self._watches[user].compare_events()
        if isinstance(self._compare(call), Status):
            return
        for user in users:
            if user in self._state.user_roles:
                self._watches[user].check_permissions()
            else:
                self._watches.pop(user).close()

    def _compare(self, call: Call) -> Outcome:
        start_s = monotonic()
        actual = self._dkv.send(call)
        case = Case(call, actual, self._state, self._etcd)
        if isinstance(actual, Status) and self._is_permitted_rejection(case):
            return actual
        expected = self._etcd.send(self._rewrite(case))
        self._slowest_call_s = max(self._slowest_call_s, monotonic() - start_s)
        self._align_remaining_ttl(actual, expected)
        if actual != expected and not self._is_permitted_response(case, expected):
            check_equal("responses", actual, expected)
        if isinstance(actual, Status):
            self.counts[actual.message] += 1
        else:
            self.counts[call.method] += 1
            self._state.update(call, actual)
        return actual

    def _is_permitted_rejection(self, case: Case) -> bool:
        for difference, applies in REJECTIONS.items():
            if applies(case):
                self.counts[difference.name] += 1
                return True
        return False

    def _rewrite(self, case: Case) -> Call:
        for difference, rewrite in REWRITES.items():
            if (call := rewrite(case)) != case.call:
                self.counts[difference.name] += 1
                case = case._replace(call=call)
        return case.call

    def _is_permitted_response(self, case: Case, expected: Outcome) -> bool:
        for difference, applies in RESPONSES.items():
            if applies(case, expected):
                self.counts[difference.name] += 1
                return True
        return False

    def _align_remaining_ttl(self, actual: Outcome, expected: Outcome) -> None:
        """Copy dkv's remaining TTL into etcd's response, if the two are close enough."""
        if isinstance(actual, dict) and isinstance(expected, dict) and "grantedTTL" in actual:
            # One second is documented, and one is due to rounding. Besides, the grant and this
            # call each reached the stores at different times.
            tolerance_s = 2 + 2 * self._slowest_call_s
            if 0 < abs(actual["TTL"] - expected["TTL"]) <= tolerance_s:
                expected["TTL"] = actual["TTL"]
                self.counts[REMAINING_TTL.name] += 1

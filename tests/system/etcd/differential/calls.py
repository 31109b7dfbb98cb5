"""Generates random KV, Lease, Watch and Auth calls. The sequence depends only on the seed."""

from collections.abc import Iterator
from random import Random

from dkv_services.etcd.proto import etcd_pb2 as pb
from tests.support.etcd.messages import MessageDict
from tests.system.etcd.differential.kv_requests import LEASES, KvRequests
from tests.system.etcd.differential.state import ROOT, USERS, Call, State

_ROLES = "app", "audit", "ops:eu"
_PASSWORDS = "sesame", "swordfish"
# Single keys, and ranges that are adjacent, overlapping or open-ended. Their first keys differ,
# because etcd may otherwise duplicate a permission instead of replacing it.
_PERMISSION_RANGES = (
    (b"a", b"b"), (b"\0", b"\0"), (b"b", b"\0"), (b"a\0", b"a/"), (b"a/", b"a0"), (b"a/2", b"c"),
    (b"a0", b""), (b"c", b""),
)  # fmt: skip
_MAX_TTL_S = 9_000_000_000
_MAX_WATCHES_PER_USER = 3


class RandomCalls:
    """An endless sequence of calls. The caller must update `state` after each one."""

    def __init__(self, seed: int, state: State) -> None:
        self._rng = Random(seed)
        self._state = state
        self._kv = KvRequests(self._rng, state)

    def __iter__(self) -> Iterator[Call]:
        yield from self._setup()
        services = self._kv_call, self._lease_call, self._watch_call, self._auth_call
        while True:
            yield self._rng.choices(services, (70, 11, 7, 12))[0]()

    def _setup(self) -> Iterator[Call]:
        """Give each user a role, so that even a short run has permitted calls."""
        yield Call("KV.Put", {"key": b"a"})
        for user, role, (key, end) in zip(USERS, _ROLES, _PERMISSION_RANGES, strict=False):
            permission = {"permType": pb.Permission.READWRITE, "key": key, "range_end": end}
            yield Call("Auth.RoleAdd", {"name": role})
            yield Call("Auth.RoleGrantPermission", {"name": role, "perm": permission})
            yield Call("Auth.UserAdd", {"name": user, "password": _PASSWORDS[0]})
            yield Call("Auth.UserGrantRole", {"user": user, "role": role})

    def _caller(self, root_probability: float = 0.4) -> str:
        if self._kv.chance(root_probability):
            return ROOT
        return self._rng.choice(sorted(self._state.user_roles))

    def _kv_call(self) -> Call:
        user = self._caller()
        with_token = self._kv.chance(0.2) and user in self._state.users_with_token
        return Call(*self._kv.generate(), user, with_token)

    def _choose(self, *options: tuple[float, str, MessageDict]) -> tuple[str, MessageDict]:
        """Return the method and request of an option. Each option starts with its weight."""
        return self._rng.choices(options, [option[0] for option in options])[0][1:]

    def _lease_call(self) -> Call:
        rng = self._rng
        lease = rng.choice((0, -5) if self._kv.chance(0.1) else LEASES)
        # No lease may expire during a run. Those that the server names are revoked at once.
        ttls_s = (100_000, 2**31, _MAX_TTL_S, _MAX_TTL_S + 1) if lease else (-1, 0, 1, 2, 60)
        method, request = self._choose(
            (35, "LeaseGrant", {"ID": lease, "TTL": rng.choice(ttls_s)}),
            (15, "LeaseRevoke", {"ID": lease}),
            (35, "LeaseTimeToLive", {"ID": lease, "keys": self._kv.chance(0.7)}),
            (12, "LeaseLeases", {}),
            (3, "LeaseKeepAlive", {"ID": lease}),  # Rare, because dkv waits to batch renewals.
        )
        return Call(f"Lease.{method}", request, self._caller())

    def _watch_call(self) -> Call:
        user = self._caller()
        watches = self._state.watches[user]
        kind, request = self._choose(
            (_MAX_WATCHES_PER_USER - len(watches), "create_request", self._create_request()),
            (0.1 + len(watches), "cancel_request", {"watch_id": self._rng.choice((*watches, 7))}),
            (0.5, "progress_request", {}),
        )
        return Call("Watch.Watch", {kind: request}, user)

    def _create_request(self) -> MessageDict:
        kv = self._kv
        request = kv.keys(0.7) | kv.flags(0.4, "prev_kv", "fragment")
        request["filters"] = [kind for kind in range(2) if kv.chance(0.2)]
        if kv.chance(0.3):
            request["watch_id"] = self._rng.randrange(1, 8)
        if kv.chance(0.4):
            request["start_revision"] = (
                self._state.revision + 5 if kv.chance(0.2) else kv.revision()
            )
        elif kv.chance(0.1):
            request["start_revision"] = self._state.compact_revision + self._rng.randrange(-1, 2)
        return request

    def _auth_call(self) -> Call:
        rng = self._rng
        user = rng.choice(("", "nobody") if self._kv.chance(0.05) else USERS)
        role = rng.choice(("", "nothing") if self._kv.chance(0.05) else _ROLES)
        login = {"name": user, "password": rng.choice(_PASSWORDS)}
        key, end = rng.choice(_PERMISSION_RANGES)
        keys = {"key": key, "range_end": end}
        permission = keys | {"permType": rng.choices(range(3), (6, 1, 13))[0]}
        method, request = self._choose(
            # Calls with a password are rare, because hashing it is slow by design.
            (1, "Authenticate", login),
            (0.3, "UserChangePassword", login),
            (1.5, "UserAdd", login | {"name": user if user in USERS else ""}),
            (0.5, "UserAdd", {"name": rng.choice(USERS), "options": {"no_password": True}}),
            (0.5, "UserDelete", {"name": rng.choice((user, user, ROOT))}),
            (10, "UserGet", {"name": rng.choice((user, user, ROOT))}),
            (3, "UserList", {}),
            (12, "UserGrantRole", {"user": user, "role": role}),
            (8, "UserRevokeRole", {"name": user, "role": role}),
            (0.5, "UserGrantRole", {"user": user, "role": ROOT}),
            (4, "UserRevokeRole", {"name": rng.choice((user, user, ROOT)), "role": ROOT}),
            (8, "RoleAdd", {"name": ROOT if role == "nothing" else role}),
            (1.5, "RoleDelete", {"role": rng.choice((role, role, ROOT))}),
            (12, "RoleGet", {"role": rng.choice((role, role, role, ROOT))}),
            (3, "RoleList", {}),
            (18, "RoleGrantPermission", {"name": role, "perm": permission}),
            (15, "RoleRevokePermission", {"role": role} | keys),
            (2, "RoleRevokePermission", {"role": role, "key": key, "range_end": b"z"}),
            (0.5, "AuthEnable", {}),
            (0.5, "AuthDisable", {}),
        )
        return Call(f"Auth.{method}", request, self._caller(0.7))

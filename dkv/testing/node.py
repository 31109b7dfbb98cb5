"""A gateway and a state machine without Raft: every proposal is committed at once."""

import os
import time
from collections import deque
from typing import Any

from dkv.counters import Counters
from dkv.errors import Code
from dkv.ids import NONCE_BYTES, ClusterSeed
from dkv.kv.state import State
from dkv.limits import MAX_LEASE_TTL_MS, ClusterLimits
from dkv.messages.address import ClientConnection, Instant, Local
from dkv.messages.entries import (
    NO_CERTIFICATE,
    NO_CHECKSUM,
    Entry,
    EntryKind,
    Request,
    pack_batch,
    pack_bootstrapped,
)
from dkv.messages.messages import (
    AdminCall,
    AdminResponse,
    Apply,
    CatchUpTo,
    FromClient,
    LeaderAlive,
    LeaderChanged,
    Propose,
    ReadIndex,
    ReadIndexResponse,
)
from dkv.packing import pack
from dkv.protocol.frames import pack_message
from dkv.protocol.schema import RawOp
from dkv.release import CURRENT_RELEASE
from dkv.testing.certificates import Certificates
from dkv.testing.store import DictStore
from dkv_actors.assembly import no_certificates
from dkv_actors.gateway.admission import Admission
from dkv_actors.gateway.gateway import Gateway
from dkv_actors.state_machine.state_machine import StateMachine

_NAME = "memory"
_OWN = b"own"  # the connection of `present`; those of clients are longer
_NO_RAFT = "a MemoryCluster has no members"
# Clients judge the age of their sessions by the real clock, so these must not expire.
_LIMITS = ClusterLimits(session_ttl_ms=MAX_LEASE_TTL_MS)


class MemoryNode:
    """`tick` is cluster time in ms; only the owner changes it. `replies` has (connection, frame)
    for clients; the owner sends and removes them."""

    def __init__(self, token: str) -> None:
        store: Any = DictStore()
        seed = ClusterSeed(b"", token, (_NAME,))
        counters = Counters()
        self.state = State(store, _LIMITS, seed.cluster_id())
        self.certificates = Certificates(lambda: _now().wall_ms)
        admission = Admission(_LIMITS, self.certificates.verify, counters)
        self._machine = machine = StateMachine(self.state, store, _NAME, 1, Counters())
        gateway = Gateway(
            _NAME,
            _LIMITS,
            admission,
            self._facts,
            machine.applied_entries,
            machine.unsent,
            counters,
            seed,
            no_certificates,
        )
        self._actors: dict[Any, Gateway | StateMachine] = {
            gateway.name: gateway,
            machine.name: machine,
        }
        self.tick = self._index = 0
        self.replies: deque[tuple[bytes, bytes]] = deque()
        self._letters: deque[tuple[Any, Any]] = deque()
        self._append(
            EntryKind.BOOTSTRAPPED,
            pack_bootstrapped(CURRENT_RELEASE.level, os.urandom(NONCE_BYTES)),
        )
        self._letters.append((Local.MACHINE, CatchUpTo(self._index)))
        self.run(LeaderChanged(1, _NAME, True, (), CURRENT_RELEASE.level))

    def idle_us(self) -> int:
        """Return how long nothing is due."""
        return max(min([actor.deadline for actor in self._actors.values()]) - _now().us, 0)

    def run(self, *letters: Any) -> None:
        """Give the gateway these letters, and do everything that follows or is due."""
        self._letters += self._actors[Local.GATEWAY].handle(
            [LeaderAlive(self._index), *letters], _now()
        )
        self._letters += self._actors[Local.MACHINE].handle([], _now())
        while self._letters:
            to, msg = self._letters.popleft()
            if isinstance(to, ClientConnection):
                self.replies.append((to.routing_id, msg))
            elif to in self._actors:
                self._letters += self._actors[to].handle([msg], _now())
            elif answer := self._stand_in(to, msg):
                self._letters.append((Local.GATEWAY, answer))

    def present(self, user: str) -> None:
        """Show the gateway the certificate of `user`, because its client has none to show."""
        self.run(FromClient(_OWN, user, pack_message(1, (("present", user.encode()),))))
        while not (answers := [each for each in self.replies if each[0] == _OWN]):
            self.run()
        self.replies.remove(answers[0])

    def write(self, *ops: RawOp, user: str = "") -> None:
        """Execute operations that no client has sent: as `user`, or else as the node itself."""
        caller = self.certificates.owners[user].caller if user else NO_CERTIFICATE._replace(name="")
        request = pack(Request(caller.name, 0, 0, 0, 0, ops, caller[1:]))
        self._append(EntryKind.COMMANDS, pack_batch("", 0, 0, (request,)))
        self.run()

    def expire(self) -> None:
        """End the leases that are due."""
        while 0 < self.state.leases.next_expiry() <= self.tick:
            self._append(EntryKind.EXPIRE, b"")
            self.run()

    def _facts(self) -> dict[str, Any]:
        indexes = dict.fromkeys(("last", "saved", "commit"), self._index)
        consensus = {"role": "leader", "leader": _NAME, "term": 1, **indexes}
        machine = self._machine.status()
        return {"node": {"name": _NAME}, "consensus": consensus, "log": {}, "machine": machine}

    def _append(self, kind: EntryKind, payload: bytes) -> None:
        self._index += 1
        entry = Entry(self._index, 1, kind, self.tick, _now().wall_ms, payload, NO_CHECKSUM)
        self._letters.append((Local.MACHINE, Apply((entry,))))

    def _stand_in(self, to: Local, msg: Any) -> Any:
        """Do what consensus or the log would do. Returns the answer to the gateway, or None."""
        match msg:
            case Propose():
                self._append(EntryKind.COMMANDS, pack_batch(_NAME, 1, msg.batch, msg.requests))
            case ReadIndex():
                return ReadIndexResponse(msg.batch, self._index)
            case AdminCall():
                return AdminResponse(msg.batch, Code.UNSUPPORTED, pack(_NO_RAFT))
        return None


def _now() -> Instant:
    return Instant(time.monotonic_ns() // 1_000, time.time_ns() // 1_000_000)

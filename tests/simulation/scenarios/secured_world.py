"""A simulated cluster that authenticates its clients, for tests of access control."""

from typing import Any

from dkv.limits import INT_MAX, MS
from dkv.messages.address import Local
from dkv.messages.messages import Apply, CloseConnections, FromClient
from dkv.protocol.frames import pack_message
from dkv.protocol.ops import operation
from dkv.protocol.schema import Role
from dkv.release import CURRENT_RELEASE
from dkv_actors.gateway.admission import Verifier
from dkv_actors.gateway.principal import Principal
from tests.support.outcome import Outcome
from tests.support.simulator.world import Node, World, accept_all

ROOT = "root:admin:1"
EVE = "eve:admin:1"
WEB = "web:writer:1"


def parse_certificate(text: bytes, _user: str, _wall_s: int) -> Principal:
    name, role, serial = text.decode().split(":")
    return Principal(name, Role[role.upper()], INT_MAX, serial=int(serial))


class SecuredWorld(World):
    """A certificate is `name:role:serial`, and is also its key and the id of its connection."""

    def __init__(self, verifier: Verifier = parse_certificate) -> None:
        super().__init__(seed=3)
        self.cut_off: list[tuple[str, frozenset[str], int]] = []  # node, keys, time
        self._late: list[tuple[str, Apply]] = []
        for node in self.nodes.values():
            node.plan = node.plan._replace(verify=verifier)
        self.first = self.serve()
        self.follower = next(name for name in self.names if name != self.first)
        self.run_until(
            lambda: all(
                n.raft.config.feature_level == CURRENT_RELEASE.level for n in self.nodes.values()
            )
        )
        self.wait(200 * MS)
        for name in self.names:
            for who in (ROOT, EVE, WEB):
                assert self.present(who, name).ok

    def _post(self, node: Node, outbox: Any) -> None:
        ends = [msg for _to, msg in outbox if type(msg) is CloseConnections]
        self.cut_off += [(node.name, msg.user_ids, self.now_us) for msg in ends]
        super()._post(node, outbox)

    def begin(self, who: str, node: str, op: str, /, **values: Any) -> int:
        self._last_request_id += 1
        frame = pack_message(self._last_request_id, (operation(op, **values),))
        self.deliver(node, Local.GATEWAY, FromClient(who.encode(), who, frame, "10.0.0.7"))
        return self._last_request_id

    def do(self, who: str, node: str, op: str, /, **values: Any) -> Outcome:
        return self.wait_for_outcome(self.begin(who, node, op, **values))

    def present(self, who: str, node: str) -> Outcome:
        return self.do(who, node, "present", certificate=who.encode())

    def change(self, op: str, /, **values: Any) -> None:
        assert self.do(ROOT, self.first, op, **values).result is True

    def revoke(self, name: str) -> None:
        self.change("access_revoke", name=name, serial=1, until=INT_MAX)

    def wait(self, us: int) -> None:
        end_us = self.now_us + us
        self.run_until(lambda: self.now_us >= end_us)

    def lag(self) -> None:
        """The follower applies nothing until `catch_up`."""

        def passes(node: str, _actor: Local, msg: Any) -> bool:
            is_late = node == self.follower and type(msg) is Apply
            self._late += [(node, msg)] * is_late
            return not is_late

        self.message_filter = passes

    def catch_up(self) -> None:
        self.message_filter = accept_all
        for node, msg in self._late:
            self.deliver(node, Local.MACHINE, msg)

    def said(self, node: str, reason: str) -> list[str]:
        return [line.message for line in self.nodes[node].log_lines if line.reason == reason]


def is_revoked(outcome: Outcome) -> bool:
    return outcome.code == "denied" and "is revoked" in outcome.error["words"]

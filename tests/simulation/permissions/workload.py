"""One seed: clients ask at random while admins change their rights and nodes fail."""

from collections import Counter
from functools import partial
from random import Random

from dkv.limits import MS, SECOND, LogRetention
from tests.simulation.permissions.authenticated_world import ROOT, AuthenticatedWorld
from tests.simulation.permissions.checker import Message, PermissionChecker
from tests.simulation.permissions.request_generator import RequestGenerator
from tests.support.model.generator import KEYS, PREFIXES
from tests.support.model.permissions import Identity
from tests.support.outcome import Outcome

_NAMES = ("web", "web", "web2", "jobs", "ops")  # one name has two clients, and begins another name
_ROLES = (*["writer"] * 6, "reader", "admin")
_MESSAGES = 180
_PAUSE_US = 45 * MS  # between two messages, at most


class Workload:
    def __init__(self, seed: int) -> None:
        self._rng = Random(f"rights {seed}")
        self._world = AuthenticatedWorld(seed, retention=LogRetention(2, 4, 1))
        self._judge = PermissionChecker(self._world)
        self._questions = RequestGenerator(self._rng, self._judge.model)
        self._serial = 1_000
        self._persons = [self._certify(name) for name in _NAMES]
        self._sessions: dict[str, int] = {}  # by name
        self._numbered: list[Message] = []
        self._sequence = 1

    def run(self) -> Counter[str]:
        """Return what has happened how often. Raises `AssertionError` at the first difference."""
        world = self._world
        dice = self._rng
        world.serve()
        puts = [("put", key, b"1", None, dice.choice((0, 0, 6))) for key in dice.sample(KEYS, 8)]
        grants = [
            ("access_grant", name, prefix, write)
            for name in dice.sample(_NAMES, 3)
            for prefix, write in zip(dice.sample(PREFIXES, 2), (True, False), strict=True)
        ]
        self._send(Message(ROOT, (("grant", 6, 60_000), *puts, *grants)))
        faults = dice.sample(range(_MESSAGES), 2)
        for number in range(_MESSAGES):
            if number in faults:
                self._fail()
            self._ask()
            world.run(dice.choice((0, 1, dice.randrange(2 * _PAUSE_US))))
        world.run(SECOND)
        world.run_until(self._is_settled)
        self._judge.finish()
        for name in world.names:
            world.crash(name)  # this gathers its counters
        faced = {"snapshots": world.counters["snapshots_installed"]}
        return self._judge.counts + Counter(faced, new_leaders=len(world.invariants.leaders) - 1)

    def _is_settled(self) -> bool:
        world = self._world
        last = max(self._world.invariants.applied)
        return all(
            node.actors and node.state.applied_index == last for node in world.nodes.values()
        )

    def _certify(self, name: str, key_name: str = "") -> Identity:
        self._serial += 1
        key_name = key_name or f"key {self._serial}"
        return Identity(name, self._rng.choice(_ROLES), self._serial, key_name)

    def _fail(self) -> None:
        """Kill a node or cut it off, mostly the leader."""
        world = self._world
        dice = self._rng
        name = dice.choice([world.leader() or "n1", dice.choice(world.names)])
        if dice.random() < 0.6:
            world.crash(name)
            world.after(dice.randrange(SECOND), partial(world.restart, name))
        else:
            world.partition(name)
            world.after(dice.randrange(2 * SECOND), world.heal)

    def _ask(self) -> None:
        dice = self._rng
        questions = self._questions
        place = dice.randrange(len(self._persons))
        who = self._persons[place]
        pick = dice.random()
        if self._judge.model.rules.is_revoked(who) and dice.random() < 0.3:
            key_name = dice.choice(("", "", who.key_name, dice.choice(self._persons).key_name))
            who = self._persons[place] = self._certify(who.name, key_name)
        session = self._sessions.get(who.name, 0) if dice.random() < 0.7 else 0
        if pick < 0.12:
            self._send(Message(ROOT, (questions.change(who),)))
        elif pick < 0.5:
            self._send(Message(who, questions.reads(who)))
        elif who.name not in self._sessions and who.role != "reader":
            self._send(Message(who, (("open_session",),)))
        elif pick < 0.6 and self._numbered:  # a retry, perhaps with another certificate
            earlier = dice.choice(self._numbered[-12:])
            namesakes = [x for x in self._persons if x.name == earlier.who.name]
            if dice.random() < 0.3:
                self._send(Message(ROOT, (questions.change(earlier.who),)))
            self._send(earlier._replace(who=dice.choice([earlier.who, *namesakes, who])))
        else:
            ops = questions.writes(who, several=bool(session))
            if session and ops[0][0] != "renew":
                self._numbered.append(Message(who, ops, session, self._sequence))
                self._sequence += len(ops)
                self._send(self._numbered[-1])
            else:
                self._send(Message(who, ops))

    def _send(self, message: Message) -> None:
        if running := self._world.running():
            self._judge.send(self._rng.choice(running), message, partial(self._heard, message))

    def _heard(self, message: Message, outcomes: list[Outcome]) -> None:
        op = message.ops[0]
        told = outcomes[0]
        self._questions.heard(op, told)
        if op[0] == "open_session" and told.ok:
            self._sessions[message.who.name] = told.result[0]
            self._judge.session_owners[told.result[0]] = message.who.name


def run_workload(seed: int) -> Counter[str]:
    return Workload(seed).run()


def find_coverage_gaps(counts: Counter[str]) -> list[str]:
    """Return what has never happened in some seeds, although they are meant to test it."""
    names = "put add delete delete_range copy txn grant renew revoke get list read watch history"
    wanted = [f"{name} {code}" for name in (*names.split(), "space") for code in ("ok", "denied")]
    wanted += ["leases ok", "access ok", "hash denied", "revoked", "retries"]
    return [what for what in (*wanted, "snapshots", "new_leaders") if not counts[what]]

"""The facts that a script can state about a cluster. They are observable states, not messages.

n1 n2: follower, term 2, last 7/2, commit 7     one node, several, or `all`
n1: match n2 >= 7, next n3 8, commit same       of a leader; `same`, `+1`: since `remember`
letter AppendEntries from n1 to n2: yes                since the stanza began; also `no`, `<= 7`
p1: ok | unanswered | change_pending | ...      an admin request
w1: ok | unanswered | value v | not applied | unknown | no_leader ...    a client's request
equal n1 n2                                     these nodes have the same log and state
log n1: 1 1 1 4 4                               the terms of the log on disk
history: holds                                  all answers fit the stored versions
"""

import operator
from collections.abc import Callable
from typing import Any

from dkv.errors import Code
from dkv.raft.roles import Candidate, Follower, Leader, PreCandidate
from tests.simulation.scripts.cluster import KINDS, Rule, ScriptCluster
from tests.simulation.scripts.history_check import objections
from tests.simulation.scripts.prepare import terms_of

ROLES = {
    Leader: "leader",
    Follower: "follower",
    Candidate: "candidate",
    PreCandidate: "pre-candidate",
}
COMPARE: dict[str, Callable[[Any, Any], bool]] = {
    "<": operator.lt,
    "<=": operator.le,
    ">": operator.gt,
    ">=": operator.ge,
    "!=": operator.ne,
}


def objection(cluster: ScriptCluster, text: str) -> str | None:
    """Return what is true instead of `text`, or None if `text` is true."""
    subject, _colon, rest = text.partition(":")
    words = subject.split()
    if words[0] == "letter":
        return _letters(cluster, words[1:], rest.strip())
    if words[0] == "equal":
        return _equal(cluster, _names(cluster, words[1:]))
    if words[0] == "history":
        return next(objections(cluster), None)
    if words[0] == "log":
        found = terms_of(cluster.world.nodes[words[1]].disk.entries)
        return None if found == [int(w) for w in rest.split()] else f"log {words[1]} is {found}"
    if words[0] in cluster.questions:
        return _told(cluster, words[0], rest.strip())
    if words[0] in cluster.asked:
        return _answer(cluster, words[0], rest.strip())
    for name in _names(cluster, words):
        for part in rest.split(","):
            said = _of_node(cluster, name, part.split())
            if said:
                return f"{name}: {said}"
    return None


def _names(cluster: ScriptCluster, words: list[str]) -> list[str]:
    names = list(cluster.world.names) if words in ([], ["all"]) else words
    unknown = set(names) - set(cluster.world.names)
    assert not unknown, f"nobody is called {', '.join(sorted(unknown))}"
    return names


# -- nodes ---------------------------------------------------------------------------------------
def look(cluster: ScriptCluster, name: str) -> dict[str, Any]:
    """Return everything that facts can say about a node."""
    node = cluster.world.nodes[name]
    if node.actors is None or getattr(node.raft, "role", None) is None:
        return {"role": "ended" if node.exit_error else "down"}
    raft = node.raft
    role = node.raft.role
    hard = node.disk.hard_state
    return {
        "role": ROLES[type(role)],
        "term": raft.term,
        "vote": cluster.name_of_disk(raft.voted_for),
        "leader": role.leader.name if role.leader else "nobody",
        "last": f"{raft.tail.last.index}/{raft.tail.last.term}",
        "length": raft.tail.last.index,
        "base": raft.tail.base.index,
        "installs": raft.counters.get("snapshots_installed"),
        "commit": raft.commit_index,
        "saved": raft.persisted_index,
        "applied": node.state.applied_index,
        "disk": max(node.disk.entries, default=0) if not node.disk.undo else "syncing",
        "disk-term": hard.term if hard else 0,
        "match": {n: p.match_index for n, p in role.progress.items()} if node.is_leader else {},
        "next": {n: p.next_index for n, p in role.progress.items()} if node.is_leader else {},
        "voters": "+".join(sorted(raft.config.voters)),
        "members": "+".join(sorted(raft.config.names)),
        "serving": "yes" if cluster.world.is_serving(name) else "no",
    }


def _of_node(cluster: ScriptCluster, name: str, words: list[str]) -> str | None:
    facts = look(cluster, name)
    key = words[0]
    expected = words[1:]
    if key in ("leader", "follower", "candidate", "pre-candidate", "down", "ended", "no"):
        if key == "no":  # `no leader`, `no candidate`
            return facts["role"] if facts["role"] == expected[0] else None
        if not expected:
            return None if facts["role"] == key else f"is {facts['role']}"
    if key == "up":
        return facts["role"] if facts["role"] in ("down", "ended") else None
    if key not in facts:
        return f"is {facts['role']}, there is no {key!r}"
    found = facts[key]
    before = cluster.before.get(name, {}).get(key)
    if isinstance(found, dict):
        member, *expected = expected
        found = found.get(member)
        before = (before or {}).get(member)
    return None if _holds(found, expected, before) else f"{key} is {found}"


def _holds(found: Any, expected: list[str], before: Any) -> bool:
    compare = operator.eq
    if expected[0] in COMPARE:
        compare = COMPARE[expected[0]]
        expected = expected[1:]
    word = expected[0]
    if word == "same":
        return compare(found, before)
    if word.startswith("+"):
        return compare(found, before + int(word))
    return compare(found, int(word) if isinstance(found, int) else word)


# -- letters -------------------------------------------------------------------------------------
def rule_of(cluster: ScriptCluster, words: list[str], *, holds: bool = True) -> Rule:
    """Parse `KIND,KIND from A,B to C`, of which each part is optional."""
    named: dict[str, list[str]] = {"": [], "from": [], "to": []}
    part = ""
    for word in words:
        if word in ("from", "to"):
            part = word
        else:
            named[part] += word.split(",")
    kinds = tuple(KINDS[kind] for kind in named[""] if kind != "all")
    for names in (named["from"], named["to"]):
        _names(cluster, names)
    return Rule(holds, kinds, frozenset(named["from"]), frozenset(named["to"]))


def _letters(cluster: ScriptCluster, words: list[str], expected: str) -> str | None:
    empty = words[0] in ("granted", "empty", "full")
    which = words.pop(0) if empty else ""
    rule = rule_of(cluster, words)
    count = sum(rule.meets(*s) and _is(which, s.msg) for s in cluster.spoken)
    if expected in ("yes", "no"):
        holds = (count > 0) is (expected == "yes")
    else:
        holds = _holds(count, expected.split(), None)
    return None if holds else f"there were {count} of them"


def _is(which: str, msg: Any) -> bool:
    match which:
        case "granted":
            return bool(msg.granted)
        case "empty":
            return not msg.entries
        case "full":
            return bool(msg.entries)
    return True


# -- clients -------------------------------------------------------------------------------------
def _answer(cluster: ScriptCluster, name: str, expected: str) -> str | None:
    """Compare with the answer to the message's first operation."""
    asked = cluster.asked[name]
    reply = cluster.world.get_outcome(asked.number)
    if reply is None:
        return None if expected == "unanswered" else "is unanswered"
    said = [reply.code, "answered"]
    if not reply.ok:
        said.append({"no": "not applied"}.get(reply.applied, reply.applied))
    elif asked.ops[0][0] == "get":
        said += [f"value {reply.item.value.decode()}"] if reply.item else ["not found"]
    wanted = {part.strip() for part in expected.split(",")}
    return None if wanted <= set(said) else f"was answered {', '.join(said)}"


def _told(cluster: ScriptCluster, name: str, expected: str) -> str | None:
    told = cluster.world.admin_responses.get(cluster.questions[name])
    said = "unanswered" if told is None else Code(told.code).name.lower()
    return None if said == expected else f"was answered {said}"


# -- replicas ------------------------------------------------------------------------------------
def _equal(cluster: ScriptCluster, names: list[str]) -> str | None:
    found = {}
    for name in names:
        node = cluster.world.nodes[name]
        if node.actors is None:
            return f"{name} is down"
        state = node.state
        raft = node.raft
        found[name] = (raft.tail.last, state.applied_index, state.checksum, state.state_hash)
    if len(set(found.values())) == 1:
        return None
    return "; ".join(f"{n} ends at {f[0].index}/{f[0].term}, {f[1]}" for n, f in found.items())

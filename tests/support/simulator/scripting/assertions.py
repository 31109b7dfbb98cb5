"""The assertions of the script language.

Node properties (see `inspect_node`) apply to one node, several nodes or `all`. `same` and `+1`
compare with the last `baseline` command:

    n1 n2: follower, term 2, last 7/2, commit 7
    n1: match n2 >= 7, next n3 8, commit same

Other assertions:

    message AppendEntries from n1 to n2: yes    Sent in this script block. Also `no` or `<= 7`.
    p1: ok | pending | change_pending | ...     The outcome of the admin request labelled p1.
    w1: ok | pending | value v | unknown | ...  The outcome of the client request labelled w1.
    equal n1 n2                                 The nodes have the same log and state.
    log n1: 1 1 1 4 4                           The terms of the entries on disk.
    history: valid                              All responses match the stored versions.

`world` is the simulated cluster.
"""

import operator
from collections.abc import Callable
from typing import Any

from dkv._errors import Code
from dkv_actors.core.raft.roles import Candidate, Follower, Leader, PreCandidate
from tests.support.simulator.scripting.cluster import MESSAGE_TYPES, Rule, ScriptCluster
from tests.support.simulator.scripting.history_check import find_violations
from tests.support.simulator.scripting.predefined_logs import list_terms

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


def check_assertion(cluster: ScriptCluster, text: str) -> str | None:
    """Return why the assertion `text` is false, or None if it is true."""
    subject, _colon, rest = text.partition(":")
    tokens = subject.split()
    if tokens[0] == "message":
        return _check_messages(cluster, tokens[1:], rest.strip())
    if tokens[0] == "equal":
        return _check_equal(cluster, _resolve_names(cluster, tokens[1:]))
    if tokens[0] == "history":
        return next(find_violations(cluster), None)
    if tokens[0] == "log":
        actual = list_terms(cluster.world.nodes[tokens[1]].disk.entries)
        return (
            None
            if actual == [int(term) for term in rest.split()]
            else f"log {tokens[1]} is {actual}"
        )
    if tokens[0] in cluster.admin_requests:
        return _check_admin_response(cluster, tokens[0], rest.strip())
    if tokens[0] in cluster.requests:
        return _check_client_response(cluster, tokens[0], rest.strip())
    for name in _resolve_names(cluster, tokens):
        for part in rest.split(","):
            failure = _check_node(cluster, name, part.split())
            if failure:
                return f"{name}: {failure}"
    return None


def _resolve_names(cluster: ScriptCluster, tokens: list[str]) -> list[str]:
    names = list(cluster.world.names) if tokens in ([], ["all"]) else tokens
    unknown = set(names) - set(cluster.world.names)
    assert not unknown, f"unknown nodes: {', '.join(sorted(unknown))}"
    return names


# -- nodes ---------------------------------------------------------------------------------------
def inspect_node(cluster: ScriptCluster, name: str) -> dict[str, Any]:
    """Return the properties of a node that assertions can refer to."""
    node = cluster.world.nodes[name]
    # A node's `actors` are None while the node is down.
    if node.actors is None or getattr(node.raft, "role", None) is None:
        return {"role": "exited" if node.exit_error else "down"}
    raft = node.raft
    role = node.raft.role
    hard_state = node.disk.hard_state
    return {
        "role": ROLES[type(role)],
        "term": raft.term,
        # A vote names the candidate by the id of its data directory.
        "vote": cluster.find_disk_owner(raft.voted_for),
        "leader": role.leader.name if role.leader else "none",
        "last": f"{raft.log.last.index}/{raft.log.last.term}",
        "last-index": raft.log.last.index,
        "trimmed-index": raft.log.base.index,
        "snapshots": raft.counters.get("snapshots_installed"),
        "commit": raft.commit_index,
        "persisted": raft.persisted_index,
        "applied": node.state.applied_index,
        # The disk has undo records only while a transaction is open.
        "disk-index": max(node.disk.entries, default=0) if not node.disk.undo else "syncing",
        "disk-term": hard_state.term if hard_state else 0,
        "match": {n: p.match_index for n, p in role.progress.items()} if node.is_leader else {},
        "next": {n: p.next_index for n, p in role.progress.items()} if node.is_leader else {},
        "voters": "+".join(sorted(raft.config.voters)),
        "members": "+".join(sorted(raft.config.names)),
        "serving": "yes" if cluster.world.is_serving(name) else "no",
    }


def _check_node(cluster: ScriptCluster, name: str, tokens: list[str]) -> str | None:
    properties = inspect_node(cluster, name)
    key = tokens[0]
    expected = tokens[1:]
    if key in ("leader", "follower", "candidate", "pre-candidate", "down", "exited", "no"):
        # For example `no leader`.
        if key == "no":
            return properties["role"] if properties["role"] == expected[0] else None
        if not expected:
            return None if properties["role"] == key else f"is {properties['role']}"
    if key == "up":
        return properties["role"] if properties["role"] in ("down", "exited") else None
    if key not in properties:
        return f"is {properties['role']}, there is no {key!r}"
    actual = properties[key]
    baseline = cluster.baseline.get(name, {}).get(key)
    if isinstance(actual, dict):
        member, *expected = expected
        actual = actual.get(member)
        baseline = (baseline or {}).get(member)
    return None if _compare(actual, expected, baseline) else f"{key} is {actual}"


def _compare(actual: Any, expected: list[str], baseline: Any) -> bool:
    compare: Callable[[Any, Any], bool] = operator.eq
    if expected[0] in COMPARE:
        compare = COMPARE[expected[0]]
        expected = expected[1:]
    token = expected[0]
    if token == "same":
        return compare(actual, baseline)
    if token.startswith("+"):
        return compare(actual, baseline + int(token))
    return compare(actual, int(token) if isinstance(actual, int) else token)


# -- messages --------------------------------------------------------------------------------------
def parse_rule(cluster: ScriptCluster, tokens: list[str], *, holds: bool = True) -> Rule:
    """Parse `KIND,KIND from A,B to C`, of which each part is optional.

    If the rule is used as a filter, `holds` selects whether it delays or drops matching messages.
    """
    clauses: dict[str, list[str]] = {"": [], "from": [], "to": []}
    part = ""
    for token in tokens:
        if token in ("from", "to"):
            part = token
        else:
            clauses[part] += token.split(",")
    kinds = tuple(MESSAGE_TYPES[kind] for kind in clauses[""] if kind != "all")
    for names in (clauses["from"], clauses["to"]):
        _resolve_names(cluster, names)
    return Rule(holds, kinds, frozenset(clauses["from"]), frozenset(clauses["to"]))


def _check_messages(cluster: ScriptCluster, tokens: list[str], expected: str) -> str | None:
    has_qualifier = tokens[0] in ("granted", "empty", "nonempty")
    qualifier = tokens.pop(0) if has_qualifier else ""
    rule = parse_rule(cluster, tokens)
    count = sum(
        rule.matches(*record) and _has_qualifier(qualifier, record.msg)
        for record in cluster.sent_messages
    )
    if expected in ("yes", "no"):
        is_satisfied = (count > 0) is (expected == "yes")
    else:
        is_satisfied = _compare(count, expected.split(), None)
    return None if is_satisfied else f"{count} such messages were sent"


def _has_qualifier(qualifier: str, msg: Any) -> bool:
    match qualifier:
        case "granted":
            return bool(msg.granted)
        case "empty":
            return not msg.entries
        case "nonempty":
            return bool(msg.entries)
    return True


# -- clients -------------------------------------------------------------------------------------
def _check_client_response(cluster: ScriptCluster, name: str, expected: str) -> str | None:
    """Check the outcome of a client request's first operation."""
    request = cluster.requests[name]
    reply = cluster.world.get_outcome(request.id)
    if reply is None:
        return None if expected == "pending" else "is pending"
    labels = [reply.code, "completed"]
    if not reply.ok:
        labels.append({"no": "not applied"}.get(reply.applied, reply.applied))
    elif request.ops[0][0] == "get":
        labels += [f"value {reply.item.value.decode()}"] if reply.item else ["not found"]
    expected_labels = {part.strip() for part in expected.split(",")}
    return None if expected_labels <= set(labels) else f"returned {', '.join(labels)}"


def _check_admin_response(cluster: ScriptCluster, name: str, expected: str) -> str | None:
    response = cluster.world.admin_responses.get(cluster.admin_requests[name])
    actual = "pending" if response is None else Code(response.code).name.lower()
    return None if actual == expected else f"returned {actual}"


# -- replicas ------------------------------------------------------------------------------------
def _check_equal(cluster: ScriptCluster, names: list[str]) -> str | None:
    states = {}
    for name in names:
        node = cluster.world.nodes[name]
        if node.actors is None:
            return f"{name} is down"
        state = node.state
        raft = node.raft
        states[name] = (raft.log.last, state.applied_index, state.checksum, state.state_hash)
    if len(set(states.values())) == 1:
        return None
    return f"the nodes differ: {states}"

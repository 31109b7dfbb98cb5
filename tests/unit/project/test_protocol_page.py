"""docs/protocol.md agrees with the tables of operations, limits and rules."""

import json
import re
from pathlib import Path

import pytest

from dkv import limits as fixed
from dkv.conformance import rules
from dkv.limits import INT_MAX, MIB, ClusterLimits
from dkv.protocol.ops import OPERATIONS
from dkv.protocol.schema import Argument, OperationKind, Role
from tests.system.conformance.vectors import parse_result_type

DOCS = Path(__file__).parents[3] / "docs"
PAGE = (DOCS / "protocol.md").read_text()
TYPES = {bytes: "bin", int: "int", str: "str", bool: "bool"}
USUAL = {"write": Role.WRITER, "read": Role.READER, "here": Role.READER, "lead": Role.ADMIN}


# -- operations ----------------------------------------------------------------------------------
def beginning(name: str) -> str:
    """The first three cells of an operation's row: name, arguments, result."""
    row = OPERATIONS[name]
    role = "node" if row.allows_nodes else row.role.name.lower()
    shown = f" ({role})" if row.allows_nodes or row.role != USUAL[row.route] else ""
    arguments = " · ".join(argument(each) for each in row.arguments)
    return f"| `{name}`{shown} | {arguments} | {result(row)} | ".replace("|  |", "| |")


def argument(each: Argument) -> str:
    shown = f"`{each.name}` {TYPES[each.type]}"
    if each.default:
        shown += f", default {each.default:,}"
    if isinstance(each.maximum, int) and each.type is int and each.maximum != INT_MAX:
        shown += ", at most 2^62-1" if each.maximum == 2**62 - 1 else f", at most {each.maximum:,}"
    return shown if each.required else f"[{shown}]"


def result(row: OperationKind) -> str:
    if row.returns[0] == "{":
        return "map"
    if row.returns[0] != "[":
        return row.returns
    return f"[{', '.join(f'`{name}` {kind}' for name, kind in parse_result_type(row.returns))}]"


@pytest.mark.parametrize("name", OPERATIONS)
def test_each_operation_has_its_arguments_and_result(name: str) -> None:
    assert PAGE.count(f"\n{beginning(name)}") == 1, f"a row begins with {beginning(name)}"
    parts = [part for part, _kind in parse_result_type(OPERATIONS[name].returns)]
    assert [part for part in parts if part and f"`{part}`" not in PAGE] == []


# -- limits and rules ----------------------------------------------------------------------------
def test_each_limit_has_its_real_value() -> None:
    limits = ClusterLimits()
    shown = {
        "key_bytes_max": f"{limits.key_bytes_max:,}",
        "value_bytes_max": f"{limits.value_bytes_max / MIB} MiB",
        "request_bytes_max": f"{limits.request_bytes_max // MIB} MiB",
        "session_ttl_ms": f"{limits.session_ttl_ms:,}",
        "sessions_max`, `sessions_per_name_max": (
            f"{limits.sessions_max:,}, {limits.sessions_per_name_max:,}"
        ),
        "state_hash_entries": f"{limits.state_hash_entries:,}",
    }
    assert [name for name, value in shown.items() if f"| `{name}` | {value} | " not in PAGE] == []


def test_the_limits_of_transactions_leases_and_watches_have_their_real_values() -> None:
    phrases = (
        f"beyond {fixed.MAX_TXN_LIST_LENGTH} compares",
        f"{fixed.MAX_TXN_PARTS} of each with nested ones, {fixed.MAX_TXN_DEPTH} levels",
        f"{fixed.MAX_SUB_REVISIONS:,} changes (a moved key is two), {fixed.MAX_TXN_KEYS:,} existing keys",
        f"in ms, which is at least {fixed.MIN_LEASE_TTL_MS:,}",
        f"{fixed.MAX_LEASES:,} leases, each with up to {fixed.MAX_KEYS_PER_LEASE:,} keys",
        f"{fixed.MAX_WATCHES:,} per node, {fixed.MAX_WATCHES_PER_PRINCIPAL:,} per certificate name",
        f"{fixed.MAX_WATCHES_PER_CONNECTION:,} per connection",
        f"{fixed.MAX_WATCHED_PREFIX_LENGTHS} different lengths",
        f"{fixed.MAX_WATCHED_RANGES} other ranges",
        f"{fixed.MAX_GRANT_BYTES // MIB} MiB of grants, {fixed.MAX_REVOCATIONS:,} revocations",
        f"or {fixed.MAX_USERS:,} users",
    )
    assert [phrase for phrase in phrases if phrase not in " ".join(PAGE.split())] == []


def test_each_rule_for_clients_is_explained() -> None:
    assert set(re.findall(r"\bC\d{1,3}\b", PAGE)) == set(rules.RULES)


# -- the examples --------------------------------------------------------------------------------
def test_the_examples_in_hex_are_golden_vectors() -> None:
    files = (DOCS / "vectors").glob("*.json")
    kept = {vector["frame"] for file in files for vector in json.loads(file.read_text())}
    blocks = re.findall(r"^    [→←] ([0-9a-f]+(?:\n      [0-9a-f]+$)*)$", PAGE, re.MULTILINE)
    frames = {"".join(block.split()) for block in blocks}
    assert len(frames) == 2
    assert frames <= kept

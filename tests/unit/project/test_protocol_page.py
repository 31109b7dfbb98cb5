"""docs/protocol.md matches the operations, limits and client rules in the source."""

import json
import re
from pathlib import Path

import pytest

from bindings.conformance import rules
from dkv._limits import (
    INT_MAX,
    MAX_IMPLICIT_KEYS,
    MAX_SUB_REVISIONS,
    MAX_TXN_DEPTH,
    MAX_TXN_KEYS,
    MAX_TXN_LIST_LENGTH,
    MAX_TXN_PARTS,
    MIB,
    MIN_LEASE_TTL_MS,
    RequestLimits,
)
from dkv._protocol.ops import OPERATIONS
from dkv._protocol.schema import Argument, BuiltInRole, OperationKind
from dkv._protocol.txn import RELATIONS, TARGETS
from dkv_actors.core.limits import (
    MAX_LEASES,
    MAX_SHORT_LEASE_TTL_MS,
    MAX_WATCHES,
    MAX_WATCHES_PER_CONNECTION,
    MAX_WATCHES_PER_PRINCIPAL,
    RESERVED_LEASES,
    StateLimits,
)
from tests.support.protocol.results import result_fields, wire_type

DOCS = Path(__file__).parents[3] / "docs"
PAGE = (DOCS / "protocol.md").read_text()
TYPE_NAMES = {bytes: "bin", int: "int", str: "str", bool: "bool"}
# The page omits an operation's required role if that is the default for the operation's route,
# which is where it executes: through the log, as a read, on the contacted node, or on the leader.
DEFAULT_ROLES = {
    "write": BuiltInRole.WRITER,
    "read": BuiltInRole.READER,
    "local": BuiltInRole.READER,
    "leader": BuiltInRole.ADMIN,
}


# -- operations ----------------------------------------------------------------------------------
def format_row_start(name: str) -> str:
    """Return the first three cells of an operation's table row: name, arguments and result."""
    operation = OPERATIONS[name]
    # `allows_nodes` marks operations that nodes call with their own certificates.
    role = "node" if operation.allows_nodes else operation.role.label
    role = "unauthenticated" if name == "authenticate" else role
    role_suffix = (
        f" ({role})"
        if operation.allows_nodes or operation.role != DEFAULT_ROLES[operation.route]
        else ""
    )
    arguments = " · ".join(format_argument(argument) for argument in operation.arguments)
    return f"| `{name}`{role_suffix} | {arguments} | {format_result(operation)} | ".replace(
        "|  |", "| |"
    )


def format_argument(argument: Argument) -> str:
    text = f"`{argument.name}` {TYPE_NAMES[argument.type]}"
    if argument.default:
        text += f", default {argument.default:,}"
    if isinstance(argument.maximum, int) and argument.type is int and argument.maximum != INT_MAX:
        text += f", at most {argument.maximum:,}"
    return text if argument.required else f"[{text}]"


def format_result(operation: OperationKind) -> str:
    if wire_type(operation.returns) != "array":
        return wire_type(operation.returns)
    return f"[{', '.join(f'`{name}` {kind}' for name, kind in result_fields(operation.returns))}]"


@pytest.mark.parametrize("name", OPERATIONS)
def test_operation_arguments_and_result_are_documented(name: str) -> None:
    assert PAGE.count(f"\n{format_row_start(name)}") == 1, (
        f"expected a row that starts with {format_row_start(name)}"
    )
    parts = [part for part, _kind in result_fields(OPERATIONS[name].returns)]
    assert [part for part in parts if part and f"`{part}`" not in PAGE] == []


def test_every_part_of_a_transaction_is_documented() -> None:
    operations = [name for name, kind in OPERATIONS.items() if kind.txn_level]
    for heading, names in (
        ("Comparisons", [*TARGETS, *RELATIONS]),
        ("Operations in a transaction", operations),
    ):
        section = PAGE.partition(f"\n### {heading}\n")[2].partition("\n#")[0]
        missing = [name for name in names if f"`{name}`" not in section]
        assert not missing, f'describe these under "{heading}" in docs/protocol.md'


# -- limits and rules ----------------------------------------------------------------------------
def test_documented_request_limits_match_defaults() -> None:
    defaults = RequestLimits()
    expected_values = {
        "key_bytes_max": f"{defaults.key_bytes_max:,}",
        "value_bytes_max": f"{defaults.value_bytes_max / MIB} MiB",
        "request_bytes_max": f"{defaults.request_bytes_max // MIB} MiB",
        "txn_ops_max": f"{defaults.txn_ops_max}",
    }
    assert [
        name for name, value in expected_values.items() if f"| `{name}` | {value} | " not in PAGE
    ] == []


def test_documented_fixed_limits_match_constants() -> None:
    phrases = (
        f"{MAX_TXN_LIST_LENGTH} comparisons or operations in one array",
        f"{MAX_TXN_PARTS:,} comparisons and {MAX_TXN_PARTS:,} operations in total",
        f"{MAX_TXN_DEPTH} levels",
        f"{MAX_SUB_REVISIONS:,} changes (a moved key counts as two)",
        f"{MAX_TXN_KEYS:,} existing keys",
        f"in ms, which is at least {MIN_LEASE_TTL_MS:,}",
    )
    assert [phrase for phrase in phrases if phrase not in " ".join(PAGE.split())] == []


def test_linked_limits_match_constants() -> None:
    """The specification links to docs/limits.md for the numbers of leases, sessions and watches."""
    state = StateLimits()
    phrases = (
        f"| {state.sessions_max:,} | {state.sessions_per_name_max:,} |",
        f"| Keys attached to one lease | {MAX_IMPLICIT_KEYS:,},",
        f"| {MAX_LEASES:,}, of which the last {RESERVED_LEASES:,} are reserved for TTLs of at most "
        f"{MAX_SHORT_LEASE_TTL_MS // 1000} s |",
        f"| {MAX_WATCHES:,} | {MAX_WATCHES_PER_PRINCIPAL:,} | {MAX_WATCHES_PER_CONNECTION:,} |",
    )
    page = (DOCS / "limits.md").read_text()
    assert [phrase for phrase in phrases if phrase not in page] == []


def test_every_client_rule_is_documented() -> None:
    """The rules that a client library must follow are numbered C1, C2 and so on."""
    assert set(re.findall(r"\bC\d{1,3}\b", PAGE)) == set(rules.RULES)


# -- the examples --------------------------------------------------------------------------------
def test_hex_examples_are_golden_vectors() -> None:
    files = (DOCS / "vectors").glob("*.json")
    golden_frames = {vector["frame"] for file in files for vector in json.loads(file.read_text())}
    blocks = re.findall(r"^    [→←] ([0-9a-f]+(?:\n      [0-9a-f]+$)*)$", PAGE, re.MULTILINE)
    frames = {"".join(block.split()) for block in blocks}
    assert len(frames) == 2
    assert frames <= golden_frames

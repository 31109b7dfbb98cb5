"""The gateway learns how to treat an operation from its declaration in `dkv._protocol.ops`."""

import ast
from pathlib import Path

from dkv._protocol.ops import OPERATIONS
from dkv_actors import gateway


def test_gateway_spells_no_operation_name() -> None:
    found = [
        f"{path.name}:{node.lineno}: {node.value}"
        for path in Path(gateway.__file__).parent.glob("*.py")
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8")))
        if isinstance(node, ast.Constant) and node.value in OPERATIONS
    ]
    assert not found, "test a field of OperationKind, or the operation's class"

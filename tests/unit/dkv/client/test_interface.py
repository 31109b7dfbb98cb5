"""What `help`, editors and type checkers see of `dkv.client` and `dkv.testing`."""

import ast
import inspect
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

import dkv.client
import dkv.testing
from dkv.client import AsyncClient, Client
from dkv.client.calls import PageOptions
from dkv.client.deprecation import DeprecatedAlias
from dkv.protocol.ops import OPERATIONS
from tools import sync_methods

EXPORTS = {name: getattr(x, name) for x in (dkv.client, dkv.testing) for name in x.__all__}
# Their types depend on the operation that the caller has chosen, or are maps of the protocol.
_MAPS = "request execute snapshot_part status tail tails"
UNTYPED = {f"{kind}.{name}" for kind in ("Client", "AsyncClient") for name in _MAPS.split()}
UNTYPED |= {"Outcome.results", "Pipeline.results", "Response.result"}

PROGRAM = """\
from collections.abc import AsyncIterator, Iterator
from typing import assert_type

from dkv.client import *
from dkv.client import AsyncClint  # type: ignore[attr-defined]
from dkv.testing import *

def blocking(cluster: MemoryCluster) -> None:
    cluster.client(timeuot=1)  # type: ignore[call-arg]
    with cluster.client(timeout=1) as kv, kv.lock("l") as token, kv.pipeline() as many:
        assert_type(token, int)
        assert_type(kv.get("k"), Item | None)
        assert_type(kv.list("k", limit=3, consistency="serializable"), Iterator[Item])
        assert_type(kv.txn([If.value("k") == "v"], [Do.list("k", full=True)]), Outcome)
        assert_type((kv.timeout, cluster.endpoint, kv.lease().id), tuple[float, str, int])
        assert_type((kv.lock("l").lost.is_set(), Compacted(Code.BUSY, "").code), tuple[bool, Code])
        assert_type(many.put("k", "v").result(), Written)
        kv.put("k", 1)  # type: ignore[arg-type]
        kv.page("k", limit="3")  # type: ignore[arg-type]
        kv.count("k", limti=3)  # type: ignore[call-arg]

async def coroutine() -> None:
    async with AsyncClient("n1:3000") as kv, kv.election("e").lead("v") as token:
        assert_type(token, int)
        assert_type(await kv.get("k"), Item | None)
        assert_type(kv.list("k"), AsyncIterator[Item])
        assert_type(await kv.lease(), AsyncLease)
        assert_type((kv.lease().id, kv.lock("l").lost.is_set()), tuple[int, bool])
        async for event in kv.watch("k"):
            assert_type(event, Event)
"""


def members() -> Iterator[tuple[str, Any]]:
    """Yield the public methods, properties and fields that dkv defines, as `Class.member`."""
    for name, kind in EXPORTS.items():
        own = [base for base in kind.__mro__ if base.__module__.startswith("dkv.")]
        for member in sorted({member for base in own for member in vars(base)}):
            value = inspect.getattr_static(kind, member)
            if not member.startswith("_") and not isinstance(value, DeprecatedAlias):
                yield f"{name}.{member}", value


def test_the_generated_methods_are_current() -> None:
    found = sync_methods.TARGET.read_text()
    wanted = sync_methods.generate()
    assert ast.unparse(ast.parse(found)) == ast.unparse(ast.parse(wanted)), "type `make format`"


def test_both_clients_have_the_same_methods_and_parameters() -> None:
    def signatures(kind: type) -> dict[str, str]:
        return {
            name: str(inspect.signature(method)).replace("Async", "").rpartition(" -> ")[0]
            for name, method in inspect.getmembers(kind, inspect.isfunction)
            if not name.startswith("_") and name not in ("pipeline", "after_fork", "acting_for")
        }

    def without_modules(found: dict[str, str]) -> dict[str, str]:
        return {name: re.sub(r"dkv\.client\.\w+\.", "", text) for name, text in found.items()}

    assert without_modules(signatures(Client)) == without_modules(signatures(AsyncClient))


def test_every_public_method_and_property_has_a_docstring() -> None:
    kinds = staticmethod, property, type(members)
    assert [name for name, x in members() if isinstance(x, kinds) and not x.__doc__] == []


def test_help_lists_the_names_that_are_imported_late() -> None:
    assert set(dkv.client.__all__) <= set(dir(dkv.client))


def test_the_options_of_a_page_are_the_arguments_of_list() -> None:
    arguments = {each.name for each in OPERATIONS["list"].arguments}
    assert set(PageOptions.__annotations__) == arguments - {"serializable"}


@pytest.mark.slow
def test_strict_mypy_sees_real_types_in_a_users_program(tmp_path: Path) -> None:
    """It runs outside the project, so it finds the installed package, as a user's does."""
    pytest.importorskip("mypy")
    parameters = ", ".join(f"a_{x}: {x}{'[int]' * (x == 'PendingResult')}" for x in EXPORTS)
    names = [name for name, _member in members()]
    text = f"{PROGRAM}\ndef everything({parameters}) -> None:\n"
    (tmp_path / "program.py").write_text(text + "".join(f"    reveal_type(a_{x})\n" for x in names))
    command = sys.executable, "-m", "mypy", "--strict", "--config-file=", "program.py"
    run = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert run.returncode == 0, re.sub(r".*Revealed type.*\n", "", run.stdout) + run.stderr
    types = dict(zip(names, re.findall(r'Revealed type is "(.*)"', run.stdout), strict=True))
    # A coroutine is `Coroutine[Any, Any, result]`, and an `Outcome` is shown with its fields.
    harmless = r"Coroutine\[Any, Any, |tuple\[bool, tuple\[Any, \.\.\.\], int, fallback"
    untyped = {name for name, x in types.items() if re.search(r"\bAny\b", re.sub(harmless, "", x))}
    assert untyped == UNTYPED

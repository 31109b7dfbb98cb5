"""The public API of `dkv.client` and `dkv.testing`, as `help()` and type checkers see it."""

import ast
import inspect
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from types import FunctionType
from typing import Any

import pytest

import dkv.client
import dkv.testing
from dkv._text.missing_attribute import MissingAttribute
from dkv.client import AsyncClient, Client
from dkv.client._engine.page_options import PageOptions
from tools import page_options, sync_methods

EXPORTS = {
    name: getattr(package, name)
    for package in (dkv.client, dkv.testing)
    for name in package.__all__
    if inspect.isclass(getattr(package, name))
}
# These members may use `Any`: their types depend on the operation, or contain raw protocol data.
UNTYPED = {"Outcome.results", "Pipeline.results", "Item.json", "Event.json"}
METHODS_OF_ONE_CLIENT = {"pipeline"}

PROGRAM = """\
from collections.abc import AsyncIterator, Iterator
from typing import assert_type

from dkv import *
from dkv import Client, LockTimeout
from dkv import Clint  # type: ignore[attr-defined]
from dkv.client import AsyncClint  # type: ignore[attr-defined]
from dkv.recipes import AsyncCache, Cache, Discovery
from dkv.testing import *

def blocking(cluster: MemoryCluster) -> None:
    cluster.client(timeuot=1)  # type: ignore[call-arg]
    with cluster.client(timeout=1) as kv, kv.lock("l") as permit, kv.pipeline() as pipeline:
        assert_type(permit.token, int)
        assert_type(kv.get("k"), Item | None)
        assert_type(kv.list("k", limit=3, consistency="serializable"), Iterator[Item])
        assert_type(kv.txn([If.value("k") == "v"], [Do.list("k", full=True)]), Outcome)
        assert_type((kv.timeout, cluster.endpoint, kv.lease().id), tuple[float, str, int])
        assert_type((permit.lost.is_set(), Compacted(Code.BUSY, "").code), tuple[bool, Code])
        assert_type(pipeline.put("k", "v").result(), Written)
        assert_type(Cache(kv, "c/")["k"], bytes)
        assert_type(Cache(kv, "c/", decode=int).start().get("k"), int | None)
        assert_type(Discovery(kv, "web").instances, list[str])
        kv.put("k", "v", expected=kv.put("k", "v").revision)  # type: ignore[attr-defined]
        kv.watch("k", cursor=next(kv.watch("k")).cursor)  # type: ignore[attr-defined]
        kv.put("k", 1)  # type: ignore[arg-type]
        kv.page("k", limit="3")  # type: ignore[arg-type]
        kv.count("k", limti=3)  # type: ignore[call-arg]

async def coroutine() -> None:
    async with AsyncClient("n1:3000") as kv, kv.election("e").lead("v") as permit:
        assert_type(permit.token, int)
        assert_type(await kv.get("k"), Item | None)
        assert_type(kv.list("k"), AsyncIterator[Item])
        assert_type(await kv.lease(), AsyncLease)
        assert_type((kv.lease().id, permit.lost.is_set()), tuple[int, bool])
        async with AsyncCache(kv, "c/", decode=float) as cache:
            assert_type(cache.snapshot()["k"], float)
        async for event in kv.watch("k"):
            assert_type(event, Event)
"""


def public_members() -> Iterator[tuple[str, Any]]:
    """Yield the public methods, properties and fields that dkv defines, as `Class.member`."""
    for name, cls in EXPORTS.items():
        dkv_bases = [base for base in cls.__mro__ if base.__module__.split(".")[0] == "dkv"]
        for member in sorted({member for base in dkv_bases for member in vars(base)}):
            value = inspect.getattr_static(cls, member)
            if not member.startswith("_") and not isinstance(value, MissingAttribute):
                yield f"{name}.{member}", value


def test_generated_sync_methods_are_up_to_date() -> None:
    for path, expected in sync_methods.generate().items():
        actual = (sync_methods.ROOT / path).read_text("utf-8")
        assert ast.unparse(ast.parse(actual)) == ast.unparse(ast.parse(expected)), (
            f"{path} is out of date; run `make regenerate`"
        )


def test_both_clients_have_the_same_methods_and_parameters() -> None:
    def signatures(cls: type) -> dict[str, str]:
        return {
            name: str(inspect.signature(method)).replace("Async", "").rpartition(" -> ")[0]
            for name, method in inspect.getmembers(cls, inspect.isfunction)
            if not name.startswith("_") and name not in METHODS_OF_ONE_CLIENT
        }

    def strip_module_names(by_name: dict[str, str]) -> dict[str, str]:
        return {name: re.sub(r"dkv\.(\w+\.)+", "", text) for name, text in by_name.items()}

    assert strip_module_names(signatures(Client)) == strip_module_names(signatures(AsyncClient))


def test_every_public_method_and_property_has_a_docstring() -> None:
    method_types = staticmethod, property, FunctionType
    undocumented = [
        name
        for name, member in public_members()
        if isinstance(member, method_types) and not member.__doc__
    ]
    assert undocumented == []


def test_dir_includes_lazily_imported_names() -> None:
    assert set(dkv.client.__all__) <= set(dir(dkv.client))


def test_top_level_package_exports_the_names_of_the_client() -> None:
    for name in dkv.client.__all__:
        assert getattr(dkv, name) is getattr(dkv.client, name)
    assert set(dkv.client.__all__) <= set(dir(dkv))
    assert not hasattr(dkv, "TYPO")


def test_page_options_match_arguments_of_list_operation() -> None:
    assert page_options.TARGET.read_text("utf-8") == page_options.generate(), (
        "run `make regenerate`"
    )
    docstring = inspect.getdoc(dkv.AsyncClient.page) or ""
    undocumented = [name for name in PageOptions.__annotations__ if f" {name}: " not in docstring]
    assert not undocumented, "describe these in `page` in dkv/client/_async_methods.py"


@pytest.mark.ci
def test_strict_mypy_infers_precise_types_in_user_program(tmp_path: Path) -> None:
    """Mypy runs outside the source tree, so it finds the installed package."""
    pytest.importorskip("mypy")
    parameters = ", ".join(
        f"a_{name}: {name}[int]" if name == "PendingResult" else f"a_{name}: {name}"
        for name in EXPORTS
    )
    names = [name for name, _member in public_members()]
    text = f"{PROGRAM}\ndef everything({parameters}) -> None:\n"
    text += "".join(f"    reveal_type(a_{name})\n" for name in names)
    (tmp_path / "program.py").write_text(text, "utf-8")
    command = sys.executable, "-m", "mypy", "--strict", "--config-file=", "program.py"
    process = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    assert process.returncode == 0, (
        re.sub(r".*Revealed type.*\n", "", process.stdout) + process.stderr
    )
    types = dict(zip(names, re.findall(r'Revealed type is "(.*)"', process.stdout), strict=True))
    # Ignore the `Any` that mypy prints for every coroutine.
    ignored_pattern = r"Coroutine\[Any, Any, "
    untyped = {
        name
        for name, type_name in types.items()
        if re.search(r"\bAny\b", re.sub(ignored_pattern, "", type_name))
    }
    assert untyped == UNTYPED

"""The library uses `dkv._compat.timers`, because asyncio's timers die in a frozen test."""

import ast
import re
from pathlib import Path

import pytest

LIBRARY = Path(__file__).parents[3] / "dkv"
# Beat has its own process and loop.
EXEMPT_FILES = (LIBRARY / "_compat" / "timers.py", LIBRARY / "celery.py")
# The position and keyword of each function's time argument.
TIME_ARGUMENTS = {
    "sleep": (0, "delay"),
    "timeout": (0, "delay"),
    "timeout_at": (0, "when"),
    "wait_for": (1, "timeout"),
    "wait": (1, "timeout"),
    "as_completed": (1, "timeout"),
}


def find_bypasses(source: str) -> list[str]:
    """Return the code that sets a timer of asyncio, or imports a function that does."""
    return [ast.unparse(node) for node in ast.walk(ast.parse(source)) if is_bypass(node)]


def is_bypass(node: ast.AST) -> bool:
    match node:
        case ast.ImportFrom(module=str(module)) if module.startswith("asyncio"):
            return any(alias.name in TIME_ARGUMENTS for alias in node.names)
        case ast.Attribute(attr="call_later" | "call_at"):
            return ast.unparse(node.value) != "timers"
        case ast.Call(ast.Attribute(ast.Name("asyncio"), name), args) if name in TIME_ARGUMENTS:
            return has_time(name, args, node.keywords)
        # As in `partial(asyncio.sleep, 1)`.
        case ast.Call(args=[ast.Attribute(ast.Name("asyncio"), name), *args]):
            return name in TIME_ARGUMENTS and has_time(name, args, node.keywords)
    return False


def has_time(function: str, args: list[ast.expr], keywords: list[ast.keyword]) -> bool:
    position, keyword = TIME_ARGUMENTS[function]
    times = args[position : position + 1]
    times += [each.value for each in keywords if each.arg in (keyword, None)]
    return any(ast.unparse(time) not in ("0", "None") for time in times)


def test_library_sets_no_timer_of_asyncio() -> None:
    sources = {path: path.read_text() for path in LIBRARY.rglob("*.py") if path not in EXEMPT_FILES}
    bypasses = [
        f"{path.name}: {code}"
        for path, source in sources.items()
        if re.search("asyncio|call_later|call_at", source)  # Parsing all files would be slow.
        for code in find_bypasses(source)
    ]
    assert sources
    assert not bypasses, "use the functions of dkv/_compat/timers.py"


@pytest.mark.parametrize(
    "code",
    [
        "asyncio.sleep(0.1)",
        "asyncio.timeout(delay=seconds)",
        "asyncio.wait(tasks, timeout=1)",
        "asyncio.wait_for(task, 1)",
        "self._loop.call_later(1, wake)",
        "partial(asyncio.sleep, 5)",
        "from asyncio import sleep",
    ],
)
def test_bypass_is_found(code: str) -> None:
    assert find_bypasses(code)

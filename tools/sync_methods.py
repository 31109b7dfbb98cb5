"""Generate blocking methods from asynchronous ones.

The request methods of `Client` are those of `AsyncClient` without `async` and `await`. A forwarder
is a base class whose methods run those of an asynchronous recipe on the background thread.

`make regenerate` runs this script and formats the files that it prints. The methods are generated
as source code, rather than at run time, so that editors and type checkers can see them.

Wrapping the methods in descriptors would add a frame to every call, and hide their docstrings.
Writing all of them as generators would slow every call, and hide their result types.
"""

import ast
import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[1]
_HEADER = '''\
"""Methods of `{user}`. Do not edit: `make regenerate` generates them from `{source}`."""

# ruff: noqa: {ignored_rules}
'''
_FORWARDER = '''

class {name}:
    """The base class of `{user}`."""

    _background: lowlevel.BackgroundRunner
    _inner: {inner}
'''


def generate() -> dict[str, str]:
    """Return the text of each generated file by its path, before it is formatted."""
    queue, schedule = "dkv/recipes/_work_queue/admin", "dkv/recipes/_scheduled_task"
    return {
        "dkv/client/_blocking/methods.py": _remove_await("dkv/client/_async_methods.py"),
        f"{queue}/blocking.py": _forwarder(
            f"{queue}/methods.py", inner="AsyncQueueAdmin", name="QueueAdmin", user="WorkQueue"
        ),
        f"{schedule}/blocking_control.py": _forwarder(
            f"{schedule}/control.py",
            inner="AsyncScheduleControl",
            name="BaseScheduleControl",
            user="ScheduleControl",
        ),
    }


def _remove_await(source: str) -> str:
    _before_docstring, _docstring, code = (ROOT / source).read_text("utf-8").split('"""', 2)
    code = re.sub(r"\b(async|await) ", "", code)
    code = code.replace("AsyncIterator", "Iterator")
    code = re.sub(r"AsyncGenerator\[(\w+), None\]", r"Generator[\1, None, None]", code)
    code = code.replace("AsyncGenerator", "Generator")
    code = code.replace("aclosing", "closing")
    code = code.replace("AsyncLazyResults", "LazyResults")
    code = code.replace("AsyncMethods", "SyncMethods")
    code = code.replace("AsyncAccessControl", "AccessControl")
    code = code.replace("anext(", "next(")
    return (
        _HEADER.format(user="Client", source=Path(source).name, ignored_rules="I001, UP028") + code
    )


def _forwarder(source: str, *, inner: str, name: str, user: str) -> str:
    """Return a module whose class `name` forwards to the public coroutines of the class `inner`."""
    text = (ROOT / source).read_text("utf-8")
    module = ast.parse(text)
    (cls,) = (node for node in module.body if isinstance(node, ast.ClassDef) and node.name == inner)
    code = _FORWARDER.format(name=name, user=user, inner=inner)
    for method in cls.body:
        if isinstance(method, ast.AsyncFunctionDef) and not method.name.startswith("_"):
            first_line = min(node.lineno for node in (method, *method.decorator_list))
            head = "\n".join(text.splitlines()[first_line - 1 : method.body[0].end_lineno])
            head = head.replace("async def", "def").replace("AsyncClient", "Client")
            code += f"\n{head}\n        {_forward_call(inner, method)}\n"
    header = _HEADER.format(user=user, source=Path(source).name, ignored_rules="I001")
    return f"{header}\n{_imports(source, module, code)}{code}"


def _forward_call(inner: str, method: ast.AsyncFunctionDef) -> str:
    first, *arguments = (argument.arg for argument in method.args.args)
    if method.args.vararg:
        arguments.append(f"*{method.args.vararg.arg}")
    arguments += (f"{argument.arg}={argument.arg}" for argument in method.args.kwonlyargs)
    rest = "".join(f", {argument}" for argument in arguments)
    if first == "self":
        return f"return self._background.run(partial(self._inner.{method.name}{rest}))"
    return (  # A static method takes the client instead.
        f"background = lowlevel.background_runner({first})\n"
        f"        return background.run(partial({inner}.{method.name}, background.kv{rest}))"
    )


def _imports(source: str, module: ast.Module, code: str) -> str:
    """Return imports of the names that the code uses, from where the source has them."""
    own_module = source.removesuffix(".py").replace("/", ".")
    imports = {
        "Client": "from dkv.client import Client",
        "lowlevel": "from dkv import lowlevel",
        "partial": "from functools import partial",
    }
    for node in module.body:
        match node:
            case ast.Import(names=aliases):
                imports |= {alias.name: f"import {alias.name}" for alias in aliases}
            case ast.ImportFrom(module=origin, names=aliases):
                imports |= {alias.name: f"from {origin} import {alias.name}" for alias in aliases}
            case ast.ClassDef(name=name) | ast.Assign(targets=[ast.Name(id=name)]):
                imports[name] = f"from {own_module} import {name}"
    used = {node.id for node in ast.walk(ast.parse(code)) if isinstance(node, ast.Name)}
    return "".join(sorted(f"{imports[name]}\n" for name in used & imports.keys()))


if __name__ == "__main__":
    for path, generated in generate().items():
        (ROOT / path).write_text(generated, "utf-8")
        print(path)

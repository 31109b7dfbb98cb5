"""Finds what actors share, by walking the objects that each of them refers to."""

import dataclasses
import gc
from collections import deque
from collections.abc import Iterator, Mapping
from enum import Enum
from itertools import combinations
from types import BuiltinFunctionType, FunctionType, MethodType, ModuleType
from typing import NamedTuple

from msgspec import Struct

from dkv_actors.core.kv.access import NO_RULES

_IMMUTABLE_TYPES = (type(None), int, float, str, bytes, tuple, frozenset)
_FUNCTION_TYPES = (FunctionType, MethodType, BuiltinFunctionType)


class _Reached(NamedTuple):
    value: object
    path: str


def find_references(actors: Mapping[str, object], opaque: tuple[type, ...] = ()) -> list[str]:
    """Return a path for each actor that another one can reach, except through `opaque` objects."""
    paths = []
    for name, actor in actors.items():
        reached = _walk(name, actor, opaque)
        others = [other for other in actors.values() if other is not actor]
        paths += [reached[id(other)].path for other in others if id(other) in reached]
    return paths


def find_shared_state(actors: Mapping[str, object], opaque: tuple[type, ...] = ()) -> list[str]:
    """Return both paths to each mutable object that two actors can reach.

    Args:
        actors: The actors, by name.
        opaque: The types that stand for the world outside the process, such as the disk. Actors
            may share their instances, whose contents are not examined.
    """
    graphs = [_walk(name, actor, opaque) for name, actor in actors.items()]
    return [
        f"{path} is {second[key].path}"
        for first, second in combinations(graphs, 2)
        for key, (value, path) in first.items()
        if key in second and not _is_immutable(value)
    ]


def _walk(name: str, root: object, opaque: tuple[type, ...]) -> dict[int, _Reached]:
    """Return everything that `root` refers to, by id, each with the shortest path."""
    reached: dict[int, _Reached] = {}
    queue = deque([_Reached(root, name)])
    while queue:
        value, path = item = queue.popleft()
        if id(value) not in reached and not _is_constant(value) and not isinstance(value, opaque):
            reached[id(value)] = item
            queue += (_Reached(child, path + step) for step, child in _list_children(value))
    return reached


def _list_children(value: object) -> Iterator[tuple[str, object]]:
    if isinstance(value, FunctionType):
        # The function's globals belong to its module, and lead to everything.
        for variable, cell in zip(value.__code__.co_freevars, value.__closure__ or (), strict=True):
            yield f".<closure>.{variable}", cell.cell_contents
        for default in (*(value.__defaults__ or ()), *(value.__kwdefaults__ or {}).values()):
            yield ".<default>", default
    elif isinstance(value, Struct):
        # The garbage collector does not see into those with `gc=False`.
        for field in value.__struct_fields__:
            yield f".{field}", getattr(value, field)
    else:
        attributes = getattr(value, "__dict__", {})
        for attribute, child in attributes.items():
            yield f".{attribute}", child
        for child in gc.get_referents(value):
            if child is not attributes:
                yield f".<{type(child).__name__}>", child


def _is_constant(value: object) -> bool:
    # An `Access` never changes. It is a plain class only so that it can memoize its results.
    return isinstance(value, type | ModuleType | Enum) or value is NO_RULES


def _is_immutable(value: object) -> bool:
    """Return whether the object itself cannot change. Its contents are judged separately."""
    if isinstance(value, Struct):
        return value.__struct_config__.frozen
    if dataclasses.is_dataclass(value):
        return bool(vars(type(value))["__dataclass_params__"].frozen)
    return isinstance(value, _IMMUTABLE_TYPES + _FUNCTION_TYPES)

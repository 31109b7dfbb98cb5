"""Modifies the `NodeSpec` with which a simulated node starts."""

from typing import Any

from dkv_actors.runtime.assembly import NodeSpec


def update_spec(spec: NodeSpec, **changes: Any) -> NodeSpec:
    """Return a copy with changed fields of the spec, its `Settings` or its `RaftSettings`."""

    def pop_changes(fields: tuple[str, ...]) -> dict[str, Any]:
        return {name: changes.pop(name) for name in fields if name in changes}

    raft = spec.settings.raft._replace(**pop_changes(spec.settings.raft._fields))
    settings = spec.settings._replace(raft=raft, **pop_changes(spec.settings._fields))
    return spec._replace(settings=settings, **changes)

"""Modifies a simulated node's plan: the `NodeSpec`, or configuration, with which it starts."""

from typing import Any

from dkv_actors.assembly import NodeSpec


def update_plan(plan: NodeSpec, **changes: Any) -> NodeSpec:
    """Return a copy with changed fields of the plan, its `Settings` or its `RaftSettings`."""

    def pop_changes(fields: tuple[str, ...]) -> dict[str, Any]:
        return {name: changes.pop(name) for name in fields if name in changes}

    raft = plan.settings.raft._replace(**pop_changes(plan.settings.raft._fields))
    settings = plan.settings._replace(raft=raft, **pop_changes(plan.settings._fields))
    return plan._replace(settings=settings, **changes)

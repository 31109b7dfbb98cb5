"""Changes the plan of a simulated node."""

from typing import Any

from dkv_actors.assembly import Plan


def update_plan(plan: Plan, **changes: Any) -> Plan:
    """Return the plan with other fields: its own, its settings', or those of Raft's settings."""

    def of(fields: tuple[str, ...]) -> dict[str, Any]:
        return {name: changes.pop(name) for name in fields if name in changes}

    raft = plan.settings.raft._replace(**of(plan.settings.raft._fields))
    settings = plan.settings._replace(raft=raft, **of(plan.settings._fields))
    return plan._replace(settings=settings, **changes)

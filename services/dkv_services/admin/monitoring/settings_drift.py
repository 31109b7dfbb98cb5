"""Find the options in which members differ.

A difference is a warning and not a health problem, because every rolling restart that changes an
option causes one, and waits for a healthy cluster after each node.
"""

from collections.abc import Mapping


def describe_drift(settings_by_node: Mapping[str, Mapping[str, str]]) -> list[str]:
    """Return a warning for each option whose value differs among the nodes that report it."""
    nodes_by_option: dict[str, dict[str, list[str]]] = {}
    for node, settings in sorted(settings_by_node.items()):
        for option, value in settings.items():
            nodes_by_option.setdefault(option, {}).setdefault(value, []).append(node)
    warnings = []
    for option, nodes_by_value in nodes_by_option.items():
        if len(nodes_by_value) > 1:
            values = "; ".join(
                f"{value} on {', '.join(nodes)}" for value, nodes in nodes_by_value.items()
            )
            warnings.append(f"{option} differs between members ({values}); set one value on all")
    return warnings

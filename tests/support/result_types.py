"""Parses the notation in which the native protocol's operations declare their result types."""


def parse_result_type(returns: str) -> list[tuple[str, str]]:
    """Split `OperationKind.returns` into (name, type) pairs. A scalar has an empty name."""
    if returns[0] not in "[{":
        return [("", returns)]
    return [(part.split()[0], part.split()[1]) for part in returns[1:-1].split(", ")]

"""The error message for a feature whose optional dependencies are not installed."""


def missing_extra(feature: str, extra: str) -> str:
    """Return a message that says how to install an extra.

    It names the source directory, not the package: dkv is not published on PyPI, so installing it
    by name could fetch somebody else's code.

    Args:
        feature: What the user tried to use, such as "the dashboard".
        extra: The name of the extra in pyproject.toml.
    """
    return (
        f"{feature} needs packages that are not installed: "
        f"run `pip install '.[{extra}]'` in dkv's source directory"
    )

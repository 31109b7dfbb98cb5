"""Detect and report optional dependencies that are not installed."""

from importlib.util import find_spec

from dkv._errors import Misconfigured

# A package must precede its submodules, because `find_spec` raises if the parent is missing.
_PROTOBUF_MODULES = ("google", "google.protobuf")


def require_etcd_extra() -> None:
    """Raise `Misconfigured` unless the libraries for serving etcd's API are installed."""
    if not all(map(find_spec, ("ngh2", "aiohttp", "bcrypt", *_PROTOBUF_MODULES))):
        raise Misconfigured(missing_extra("the etcd port", "etcd"))


def require_protobuf(feature: str) -> None:
    """Raise `Misconfigured` unless protobuf, of the etcd extra, is installed for `feature`."""
    if not all(map(find_spec, _PROTOBUF_MODULES)):
        raise Misconfigured(missing_extra(feature, "etcd"))


def require_backup_extra(feature: str, module: str) -> None:
    """Raise `Misconfigured` unless `module` of the backup extra is installed for `feature`."""
    if not find_spec(module):
        raise Misconfigured(missing_extra(feature, "backup"))


def missing_extra(feature: str, extra: str) -> str:
    """Return a message that says how to install an extra.

    It names a path, not the package: dkv is not published on PyPI, so installing it by name
    could fetch somebody else's code.

    Args:
        feature: What the user tried to use, such as "the dashboard".
        extra: The name of the extra in pyproject.toml.
    """
    return (
        f"{feature} requires optional packages that are not installed; run `pip install "
        f"'.[{extra}]'` in the dkv source directory, or replace the dot with its wheel's path"
    )

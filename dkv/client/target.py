"""Find the cluster and the credentials to use, for `dkvctl` and for `Client()` without arguments.

There are three sources. What the first leaves open comes from the second, then from the third:

1. the options that were typed after `dkvctl`;
2. the variables DKVCTL_ENDPOINT, DKVCTL_BUNDLE and so on, unless --context was typed;
3. the saved context that is named, or else the current one.

A source is read only if something is still missing. Its endpoints are refused if its trust file
shows that it means another cluster than the credentials that were found before.
"""

import os
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from dkv.client.bundle import BundleText, load_bundle, text_or_path
from dkv.client.contexts import Context, current_context, find_context
from dkv.errors import Misconfigured
from dkv.host.files import inherited_descriptor
from dkv.host.variables import read_variable
from dkv.ids import parse_address, split_addresses
from dkv.security.errors import CertificateError
from dkv.security.trust_file import load_trust

_DEFAULT_FILE_NAMES = {
    "cert": "admin.cert",
    "key": "admin.key",
    "cacert": "trust",
}  # their names in `certs`
_TRUE_VALUES = ("1", "true", "t", "yes", "y", "on")
_FALSE_VALUES = ("", "0", "false", "f", "no", "n", "off")


class TargetOptions(NamedTuple):
    """What options or variables say, under their names. Empty: not given."""

    endpoint: tuple[str, ...] = ()
    bundle: str | BundleText = ""
    certs: str = ""
    cert: str = ""
    key: str = ""
    cacert: str = ""
    insecure: bool = False
    context: str = ""


VARIABLES = {field: f"DKVCTL_{field.upper()}" for field in TargetOptions._fields}
_OPTIONS = {field: f"--{field}" for field in TargetOptions._fields}
_NO_OPTIONS = TargetOptions()


def find_target(
    options: TargetOptions = _NO_OPTIONS, make_rereadable: Callable[[str], str] = str
) -> Context:
    """Return the endpoints and credentials to use. What no source names is empty.

    `make_rereadable` returns a path under which a bundle can be read again, if it comes through a pipe.
    Raises `Misconfigured` if a source is damaged, or contradicts itself or another one."""
    target = Context("", ())
    for origin, source in _iter_sources(options):
        target = _with_credentials(target, source)
        if not target.endpoints:
            endpoints = source.endpoints
            if source.bundle and not endpoints:
                bundle = (
                    make_rereadable(source.bundle)
                    if isinstance(source.bundle, str)
                    else source.bundle
                )
                endpoints = load_bundle(bundle).endpoints
            if endpoints:
                _check_cluster(target, source, origin)
            target = target._replace(endpoints=endpoints)
        if target.endpoints and target.has_credentials:
            break
    return target


def find_for_client() -> Context:
    """Return what a client without arguments uses. Raises `Misconfigured` if it is incomplete."""
    target = find_target()
    if target.bundle and not target.endpoints:
        raise Misconfigured(f"{target.bundle} names no node: set DKVCTL_ENDPOINT to HOST:PORT")
    if not target.endpoints:
        raise Misconfigured(
            'no cluster is named: give bundle="FILE", or endpoints and certificates; or set '
            "DKVCTL_BUNDLE or DKVCTL_ENDPOINT; or save a context with `dkvctl context save` "
            "(`dkv local` starts a trial cluster and saves its context)"
        )
    if not target.has_credentials:
        raise Misconfigured(
            f"no complete credentials are named for {','.join(target.endpoints)}: set "
            "DKVCTL_BUNDLE; or DKVCTL_CERT, DKVCTL_KEY and DKVCTL_CACERT; or DKVCTL_INSECURE=1 for "
            "a cluster that runs without certificates"
        )
    return target


def read_authority(target: Context) -> bytes | None:
    """Return the key of the authority that a target trusts, or None if no file tells it."""
    path = target.bundle or target.cacert
    try:
        if isinstance(path, BundleText):
            return load_bundle(path).trust.authority
        return load_trust(Path(path)).authority if _is_file(path) else None
    except CertificateError:
        return None  # whoever uses the file reports that


def parse_endpoints(texts: Iterable[str], label: str) -> tuple[str, ...]:
    """Return the addresses in texts with commas. `label` names them in `Misconfigured`."""
    given = list(texts)  # a variable was split at spaces, perhaps in the middle of a secret
    addresses = split_addresses(",".join(given), label) if given else []
    return tuple(str(parse_address(each.strip(), label)) for each in addresses)


def _iter_sources(options: TargetOptions) -> Iterator[tuple[str, Context]]:
    """Yield each source, after the words for it."""
    saved = (
        find_context(options.context) if options.context else None
    )  # a wrong name is always told
    yield "the options", _build_context(options, _OPTIONS)
    if saved is None:
        variables = _read_variables()
        yield "the variables", _build_context(variables, VARIABLES)
        saved = find_context(variables.context) if variables.context else current_context()
    if saved is not None:
        yield f"the context {saved.name}", saved


def _read_variables() -> TargetOptions:
    bundle = text_or_path(os.environ.get(VARIABLES["bundle"], ""))
    if isinstance(bundle, str):  # only text may have line breaks
        bundle = read_variable(VARIABLES["bundle"]) or ""
    texts = {
        field: read_variable(name) or "" for field, name in VARIABLES.items() if field != "bundle"
    }
    endpoints = texts.pop("endpoint").split()
    insecure = texts.pop("insecure").strip().lower()
    if insecure not in _TRUE_VALUES + _FALSE_VALUES:
        raise Misconfigured(f"{VARIABLES['insecure']} is {insecure!r}: set it to 1 or 0")
    return TargetOptions(tuple(endpoints), bundle, insecure=insecure in _TRUE_VALUES, **texts)


def _build_context(options: TargetOptions, names: dict[str, str]) -> Context:
    """Return what options or variables say, with absolute paths. `names` are theirs in errors."""
    kinds = (("insecure",), ("bundle",), ("certs", *_DEFAULT_FILE_NAMES))
    given = [", ".join(names[f] for f in kind if getattr(options, f)) for kind in kinds]
    if len(given := [each for each in given if each]) > 1:
        raise Misconfigured(f"{given[0]} excludes {given[1]}: give one or the other")
    cert, key, cacert = (
        _absolute(getattr(options, field) or (options.certs and os.path.join(options.certs, file)))
        for field, file in _DEFAULT_FILE_NAMES.items()
    )
    endpoints = parse_endpoints(options.endpoint, names["endpoint"])
    bundle = _absolute(options.bundle) if isinstance(options.bundle, str) else options.bundle
    return Context("", endpoints, cert, key, cacert, options.insecure, bundle)


def _with_credentials(target: Context, source: Context) -> Context:
    """Add the credentials that are missing. Single files are never completed with `insecure`, so
    security is not lost; of a bundle they take only the trust file, which it contains."""
    if target.has_credentials:
        return target
    if not (target.cert or target.key or target.cacert):
        return source._replace(endpoints=target.endpoints)
    bundle_file = source.bundle if isinstance(source.bundle, str) else ""
    return target._replace(
        cert=target.cert or source.cert,
        key=target.key or source.key,
        cacert=target.cacert or source.cacert or bundle_file,
    )


def _check_cluster(target: Context, source: Context, origin: str) -> None:
    ours = target.bundle or target.cacert
    theirs = source.bundle or source.cacert
    if ours != theirs and len({read_authority(target), read_authority(source)} - {None}) > 1:
        raise Misconfigured(
            f"{ours} belongs to another cluster than the endpoints of {origin}: name its nodes "
            f"with --endpoint or {VARIABLES['endpoint']}"
        )


def _absolute(path: str) -> str:
    return os.path.abspath(path) if path and inherited_descriptor(Path(path), 0) is None else path


def _is_file(path: str) -> bool:
    """Whether the path can be read without using it up, unlike a pipe."""
    return inherited_descriptor(Path(path), 0) is None and os.path.isfile(path)

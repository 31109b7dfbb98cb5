"""Find the endpoints and credentials for `dkvctl`, and for a `Client()` without arguments.

The `Context` to connect with, called the target, is merged from three sources. In order of
precedence, they are:

1. the command-line options of `dkvctl`;
2. the environment variables DKVCTL_ENDPOINT, DKVCTL_BUNDLE and so on, unless --context is given;
3. the selected saved context, or else the current context (`contexts.py`).

A source is read only if a setting is still missing. So the credentials may come from one source and
the endpoints from a later one. If those two sources trust different CAs, they describe different
clusters, and the combination is rejected. The current context can turn encryption off only for its
own endpoints. It is refused if a variable suggests that another cluster or identity was meant.
"""

import os
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import NamedTuple

from dkv._errors import Misconfigured
from dkv._host.files import inherited_descriptor
from dkv._ids import parse_address, split_addresses
from dkv._input.variable_names import CLIENT_SETTINGS, check_spelling, check_target_prefix
from dkv._input.variables import read_variable
from dkv._security.errors import CertificateError
from dkv._security.trust_file import load_trust
from dkv.client._config.bundle import BundleText, load_bundle, text_or_path
from dkv.client._config.contexts import Context, current_context, find_context

# The files to use in the directory that --certs names.
_DEFAULT_FILE_NAMES = {
    "cert": "admin.cert",
    "key": "admin.key",
    "cacert": "trust",
}
_TRUE_VALUES = ("1", "true", "t", "yes", "y", "on")
_FALSE_VALUES = ("", "0", "false", "f", "no", "n", "off")


class TargetOptions(NamedTuple):
    """Connection settings from command-line options or environment variables.

    The fields are named after the options. An empty value means that the option is not set.

    Attributes:
        endpoint: Node addresses. Each element may be a comma-separated list.
        bundle: The path or the text of a credential bundle (`bundle.py`).
        certs: A directory that provides defaults for `cert`, `key` and `cacert`.
        cert: The path of the client certificate.
        key: The path of its secret key.
        cacert: The path of the trust file.
        insecure: Whether to connect without certificates.
        context: The name of a saved context.
    """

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
    """Merge the sources of connection settings.

    Args:
        options: The command-line options.
        make_rereadable: Maps a bundle's path to a path that can be read more than once. This
            matters if the bundle comes through a pipe.

    Returns:
        The endpoints and credentials. Settings that no source provides are empty.

    Raises:
        Misconfigured: A source is invalid, or contradicts itself or another source.
    """
    target = Context("", ())
    bundles = []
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
                bundles.append(load_bundle(bundle))
                endpoints = bundles[-1].endpoints
            if endpoints:
                _check_cluster(target, source, origin)
            target = target._replace(endpoints=endpoints)
        if target.endpoints and target.has_credentials:
            break
    if bundles and not target.endpoints:
        bundles[0].check_layout()
    return target


def find_for_client() -> Context:
    """Return the settings for a client that was created without endpoints and credentials.

    Raises:
        Misconfigured: The settings are invalid or incomplete.
    """
    check_spelling(CLIENT_SETTINGS)
    target = find_target()
    if target.bundle and not target.endpoints:
        raise Misconfigured(
            f"{target.bundle} contains no endpoints; set DKVCTL_ENDPOINT to HOST:PORT"
        )
    if not target.endpoints:
        raise Misconfigured(
            'no cluster configured; pass bundle="FILE" or endpoints and certificates, set '
            "DKVCTL_BUNDLE or DKVCTL_ENDPOINT, or save a context with `dkvctl context save NAME`. "
            "To start a local test cluster, run `dkv local`"
        )
    if not target.has_credentials:
        raise Misconfigured(
            f"missing credentials for {','.join(target.endpoints)}; set either DKVCTL_BUNDLE, or "
            "all of DKVCTL_CERT, DKVCTL_KEY and DKVCTL_CACERT. For a cluster that runs with "
            "--insecure, set DKVCTL_INSECURE=1"
        )
    return target


def read_trust_domain(target: Context) -> bytes | None:
    """Return the trust domain of a target's credentials, if readable."""
    path = target.bundle or target.cacert
    try:
        if isinstance(path, BundleText):
            return load_bundle(path).trust.domain
        return load_trust(Path(path)).domain if _is_file(path) else None
    except CertificateError:
        # The error is reported later, when the file is used to connect.
        return None


def parse_endpoints(texts: Iterable[str], label: str) -> tuple[str, ...]:
    """Parse comma-separated lists of addresses.

    Args:
        texts: The lists.
        label: The option or variable to name in error messages.

    Returns:
        The normalized addresses.

    Raises:
        Misconfigured: An address is invalid.
    """
    # A user may paste a secret key into DKVCTL_ENDPOINT by mistake, and error messages must not
    # quote it. The variable was split at spaces, and a single piece may not be recognizable as part
    # of a key. So rejoin the pieces, and let `split_addresses` check the whole text.
    parts = list(texts)
    addresses = split_addresses(",".join(parts), label) if parts else []
    # A space after a comma leaves an empty piece. A list of nothing else fails to parse.
    addresses = [address for address in addresses if address.strip()] or addresses
    return tuple(str(parse_address(address.strip(), label)) for address in addresses)


def _iter_sources(options: TargetOptions) -> Iterator[tuple[str, Context]]:
    """Yield a description and the settings of each source, in order of precedence."""
    # Look up --context first, so that an unknown name is reported even if it is not needed.
    context = find_context(options.context) if options.context else None
    yield "the options", _build_context(options, _OPTIONS)
    if context is None:
        variables = _read_variables()
        yield "the environment variables", _build_context(variables, VARIABLES)
        context = find_context(variables.context) if variables.context else current_context()
        if context is not None and not variables.context:
            _check_fallback(context, options)
            endpoints = parse_endpoints(options.endpoint or variables.endpoint, "endpoint")
            if not set(endpoints) <= set(context.endpoints):
                context = context._replace(insecure=False)
    if context is not None:
        yield f"the context {context.name}", context


def _check_fallback(context: Context, options: TargetOptions) -> None:
    """Refuse the current context if a variable has failed to select something else."""
    check_target_prefix()
    # An empty variable suggests that a secret or an address was meant to be there.
    for field, name in VARIABLES.items():
        is_empty = name in os.environ and not os.environ[name].strip()
        if is_empty and field != "insecure" and not getattr(options, field):
            raise Misconfigured(
                f"the environment variable {name} is empty; give it a value, or unset it to use "
                f"the current context, {context.name}"
            )


def _read_variables() -> TargetOptions:
    bundle = text_or_path(os.environ.get(VARIABLES["bundle"], ""))
    # `read_variable` rejects line breaks, so it can validate a path but not a bundle's text.
    if isinstance(bundle, str):
        bundle = read_variable(VARIABLES["bundle"]) or ""
    texts = {
        field: read_variable(name) or "" for field, name in VARIABLES.items() if field != "bundle"
    }
    endpoints = texts.pop("endpoint").split()
    insecure = texts.pop("insecure").strip().lower()
    if insecure not in _TRUE_VALUES + _FALSE_VALUES:
        raise Misconfigured(f"{VARIABLES['insecure']} must be 1 or 0, not {insecure!r}")
    return TargetOptions(tuple(endpoints), bundle, insecure=insecure in _TRUE_VALUES, **texts)


def _build_context(options: TargetOptions, names: dict[str, str]) -> Context:
    """Validate options and make their paths absolute. `names` labels the fields in errors."""
    exclusive_groups = (("insecure",), ("bundle",), ("certs", *_DEFAULT_FILE_NAMES))
    used_groups = []
    for group in exclusive_groups:
        labels = [names[field] for field in group if getattr(options, field)]
        if labels:
            used_groups.append(", ".join(labels))
    if len(used_groups) > 1:
        raise Misconfigured(f"{used_groups[0]} cannot be combined with {used_groups[1]}")

    def resolve_path(field: str) -> str:
        path = getattr(options, field)
        if not path and options.certs:
            path = os.path.join(options.certs, _DEFAULT_FILE_NAMES[field])
        return _absolute(path)

    cert = resolve_path("cert")
    key = resolve_path("key")
    cacert = resolve_path("cacert")
    endpoints = parse_endpoints(options.endpoint, names["endpoint"])
    bundle = _absolute(options.bundle) if isinstance(options.bundle, str) else options.bundle
    return Context("", endpoints, cert, key, cacert, options.insecure, bundle)


def _with_credentials(target: Context, source: Context) -> Context:
    """Fill in the target's missing credentials from a source of lower precedence.

    A target may have only some of `cert`, `key` and `cacert`. Such a target never inherits
    `insecure`, which would silently disable security. If the source has a bundle, such a target
    takes only the trust file from it.
    """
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
    """Raise `Misconfigured` if the target and the source trust different authorities."""
    target_trust = target.bundle or target.cacert
    source_trust = source.bundle or source.cacert
    if (
        target_trust != source_trust
        and len({read_trust_domain(target), read_trust_domain(source)} - {None}) > 1
    ):
        raise Misconfigured(
            f"{target_trust} is from a different CA than the cluster configured in {origin}; use "
            "that cluster's credentials, or select another cluster with --endpoint or "
            f"{VARIABLES['endpoint']}"
        )


def _absolute(path: str) -> str:
    # Paths such as `-` and /dev/fd/3 refer to an open file descriptor, and are left unchanged.
    return os.path.abspath(path) if path and inherited_descriptor(Path(path), 0) is None else path


def _is_file(path: str) -> bool:
    """Return whether the path is a regular file, which unlike a pipe can be read repeatedly."""
    return inherited_descriptor(Path(path), 0) is None and os.path.isfile(path)

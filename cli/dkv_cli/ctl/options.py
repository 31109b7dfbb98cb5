"""The global options of `dkvctl`, which select the cluster, the credentials and the output.

The client library is imported lazily, to keep `--help` and shell completion fast.
"""

import sys
from functools import cache
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from dkv._input.variables import read_variable
from dkv_cli.entry_point import CheckedCommand, CommandGroup
from dkv_cli.output import FORMATS
from dkv_cli.parameter_types import DIRECTORY, FILE, IDENTIFIER, Duration
lazy from dkv._security.files import make_rereadable
lazy from dkv._security.secrets import ENCRYPTED_MARKER, is_encrypted
lazy from dkv.client import Client
lazy from dkv.client._config.bundle import BundleText, text_or_path
lazy from dkv.client._config.contexts import Context
lazy from dkv.client._config.target import TargetOptions, find_target

_CONSISTENCIES = ("linearizable", "serializable")
_DEFAULT_TIMEOUT_S = 5.0


class GlobalOptions:
    """The values of the global options. An attribute is None if its option was not set.

    Attributes:
        sources: Where each value came from, by option name.
        used_target: The endpoints and credentials, once the command has asked for a client.
    """

    endpoint: tuple[str, ...] | None = None
    # The bundle's path, or its content.
    bundle: Path | BundleText | None = None
    certs: Path | None = None
    cert: Path | None = None
    key: Path | None = None
    cacert: Path | None = None
    insecure: bool | None = None
    context: str | None = None
    timeout: float | None = None
    consistency: str | None = None
    pin: bool | None = None  # Whether to use only the given endpoints, and no other members.
    output: str | None = None

    def __init__(self) -> None:
        self.sources: dict[str, ParameterSource | None] = {}
        self.used_target: Context | None = None
        self._make_rereadable = cache(_make_rereadable)  # A pipe can be read only once.
        self._get_passphrase = cache(_get_passphrase)  # A command prompts only once.

    def command_line_target(self) -> TargetOptions:
        """Return the connection options from the command line, ignoring environment variables."""
        values: dict[str, Any] = {
            name: str(value) if isinstance(value, Path) else value
            for name in TargetOptions._fields
            if (value := getattr(self, name))
            and self.sources.get(name) is not ParameterSource.ENVIRONMENT
        }
        return TargetOptions(**values)

    def target(self) -> Context:
        """Resolve the endpoints and credentials from options, variables and saved contexts."""
        return find_target(self.command_line_target(), self._make_rereadable)

    def describe_cluster(self) -> str:
        """Name the cluster to which the command is connected, for a question."""
        target = self.used_target
        assert target is not None
        first, *others = target.endpoints
        address = f"{first}, …" if others else first
        return (
            f"the cluster {target.name} ({address})" if target.name else f"the cluster at {address}"
        )

    @property
    def output_format(self) -> str:
        """The output format."""
        return self.output or "table"

    def client(self) -> Client:
        """Create a client for the selected cluster."""
        return Client(**self.client_options())

    def client_options(self) -> dict[str, Any]:
        """Return the keyword arguments for `Client`, prompting for a passphrase if necessary.

        Raises:
            click.UsageError: Endpoints or credentials are missing.
        """
        target = self.target()
        if target.bundle and not target.endpoints:
            raise click.UsageError(
                f"bundle {target.bundle} contains no endpoints; specify one with --endpoint "
                "HOST:PORT"
            )
        if not target.endpoints:
            raise click.UsageError(
                "no cluster specified; use --bundle FILE or --endpoint HOST:PORT, or save a "
                "default with `dkvctl context save NAME`. To start a local test cluster, run `dkv "
                "local`"
            )
        self.used_target = target
        return {
            "endpoints": list(target.endpoints),
            **self._credentials(target),
            "timeout": self.timeout or _DEFAULT_TIMEOUT_S,
            "consistency": self.consistency or _CONSISTENCIES[0],
            "pin": bool(self.pin),
        }

    def _credentials(self, target: Context) -> dict[str, Any]:
        if target.insecure:
            return {"insecure": True}
        if not isinstance(target.bundle, str):
            return {"bundle": target.bundle, "passphrase": self._get_passphrase(target.bundle)}
        if target.bundle:
            bundle = self._make_rereadable(target.bundle)
            return {"bundle": bundle, "passphrase": self._get_passphrase(Path(bundle))}
        files = {"--cert": target.cert, "--key": target.key, "--cacert": target.cacert}
        missing = [option for option, path in files.items() if not path]
        if missing:
            raise click.UsageError(
                f"missing client credentials ({', '.join(missing)}); use --bundle FILE, --certs "
                "DIR, or all of --cert, --key and --cacert. If the cluster runs without "
                "certificates, use --insecure"
            )
        paths = {option.strip("-"): self._make_rereadable(path) for option, path in files.items()}
        return {**paths, "passphrase": self._get_passphrase(Path(paths["key"]))}


def _make_rereadable(path: str) -> str:
    return make_rereadable(path)


def _get_passphrase(key: Path | BundleText) -> str | None:
    # An encrypted key is marked by a comment line.
    needs_passphrase = (
        is_encrypted(key) if isinstance(key, Path) else ENCRYPTED_MARKER in key.content
    )
    if not needs_passphrase:
        return None
    passphrase = read_variable("DKVCTL_PASSPHRASE")
    if passphrase is None and sys.stdin.isatty():
        passphrase = click.prompt(f"Passphrase for {key}", hide_input=True, err=True)
    return passphrase


# -- the options, for click ----------------------------------------------------------------------
# The prefix avoids clashes with a command's own parameters, such as --key with the KEY of `put`.
_PARAMETER_PREFIX = "shared_"


class _BundleType(click.ParamType["Path | BundleText"]):
    """The path of a credentials bundle, or the bundle's content."""

    name = "file"

    def convert(self, value: Any, param: Any, ctx: Any) -> Any:
        bundle = text_or_path(value)
        return FILE.convert(bundle, param, ctx) if isinstance(bundle, str) else bundle

    def shell_complete(self, ctx: click.Context, param: click.Parameter, incomplete: str) -> Any:
        return FILE.shell_complete(ctx, param, incomplete)


def _make_option(*names: str, **kwargs: Any) -> click.Option:
    name = names[-1].removeprefix("--").replace("-", "_")
    kwargs.setdefault("default", None)
    return click.Option(
        (*names, _PARAMETER_PREFIX + name),
        envvar=f"DKVCTL_{name.upper()}",
        show_envvar=True,
        expose_value=False,
        callback=_store_value,
        **kwargs,
    )


def _all_options() -> list[click.Option]:
    return [*_cluster_options(), *_request_options()]


def _cluster_options() -> list[click.Option]:
    return [
        _make_option(
            "--endpoint",
            multiple=True,
            metavar="HOST:PORT",
            help="Client address of a node to connect to. Can be repeated.",
        ),
        _make_option(
            "--bundle",
            type=_BundleType(),
            help="Credentials bundle: one file with the client certificate, private key, CA "
            "trust file and endpoints. You can also set DKVCTL_BUNDLE to the file's path or "
            "contents.",
        ),
        _make_option(
            "--certs",
            type=DIRECTORY,
            help="Directory containing the files `admin.cert`, `admin.key` and `trust`. Shorthand "
            "for --cert, --key and --cacert.",
        ),
        _make_option("--cert", type=FILE, help="Client certificate file."),
        _make_option("--key", type=FILE, help="Private key file for the client certificate."),
        _make_option(
            "--cacert", type=FILE, help="The cluster's CA trust file, used to verify the nodes."
        ),
        _make_option(
            "--insecure",
            is_flag=True,
            help="Connect without encryption or authentication. The nodes must also be running "
            "with --insecure.",
        ),
        _make_option(
            "--context",
            type=IDENTIFIER,
            metavar="NAME",
            help="Use this saved context instead of the current one.",
        ),
    ]


def _request_options() -> list[click.Option]:
    return [
        _make_option(
            "--timeout",
            type=Duration(0.001, 600),
            metavar="DURATION",
            help="Timeout for each request, such as 500ms or 10s.  [default: "
            f"{_DEFAULT_TIMEOUT_S:g}s]",
        ),
        _make_option(
            "--consistency",
            type=click.Choice(_CONSISTENCIES),
            help="Read consistency. Linearizable reads see every acknowledged write. "
            "Serializable reads are faster but may return stale data.  [default: "
            f"{_CONSISTENCIES[0]}]",
        ),
        _make_option(
            "--pin",
            is_flag=True,
            help="Connect only to the given endpoints, and never fail over to other members.",
        ),
        _make_option(
            "-o",
            "--output",
            type=click.Choice(FORMATS),
            help="Output format. jsonl prints one JSON object per line, and raw prints unescaped "
            "bytes.  [default: table]",
        ),
    ]


def _store_value(ctx: click.Context, param: click.Parameter, value: Any) -> None:
    """Store a value in `GlobalOptions`. Options after the subcommand are parsed last and win."""
    global_options = ctx.find_root().ensure_object(GlobalOptions)
    if value in (None, (), False):
        return
    assert param.name is not None
    name = param.name.removeprefix(_PARAMETER_PREFIX)
    setattr(global_options, name, value)
    global_options.sources[name] = ctx.get_parameter_source(param.name)


class CtlCommand(CheckedCommand):
    """A command that also accepts the global options after its name, hidden from its help."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        kwargs.setdefault(
            "epilog", "Run `dkvctl --help` for global options such as --endpoint and --output."
        )
        super().__init__(*args, **kwargs)
        own_flags = {name for param in self.params for name in param.opts}
        self.params += [option for option in _hidden_options() if own_flags.isdisjoint(option.opts)]


@cache
def _hidden_options() -> list[click.Option]:
    options = _all_options()
    for option in options:
        option.envvar = None
        option.hidden = True
    return options


class CtlGroup(CommandGroup):
    """A command group whose subcommands are `CtlCommand`s."""

    command_class = CtlCommand
    group_class: type[click.Group] | type[type] | None = type  # Subgroups use this class too.


def add_global_options(group: click.Group) -> None:
    """Add the global options to the root command."""
    group.params.extend(_all_options())

"""The options that all commands of `dkvctl` share: which cluster, which certificate, which output.

Owns: their names and variables. `dkv.client.target` decides which cluster they mean. The client
library is imported only when a command needs it.
"""

import os
import sys
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from dkv.host.files import open_input
from dkv.host.memory_file import create_memory_file
from dkv.host.variables import read_variable
from dkv_cli.output import FORMATS
from dkv_cli.parameter_types import DIRECTORY, FILE, IDENTIFIER, Duration

if TYPE_CHECKING:
    from dkv.client import AsyncClient, Client
    from dkv.client.bundle import BundleText
    from dkv.client.contexts import Context
    from dkv.client.target import TargetOptions

LEVELS = ("linearizable", "serializable")
_TIMEOUT_S = 5.0
_FILE_BYTES_MAX = 64 * 1024


class GlobalOptions:
    """The shared options of this run (None: not given), and where each was given."""

    endpoint: tuple[str, ...] | None = None
    bundle: "Path | BundleText | None" = None
    certs: Path | None = None
    cert: Path | None = None
    key: Path | None = None
    cacert: Path | None = None
    insecure: bool | None = None
    context: str | None = None
    timeout: float | None = None
    read_level: str | None = None
    pin: bool | None = None
    output: str | None = None

    def __init__(self) -> None:
        self.sources: dict[str, ParameterSource | None] = {}
        self._lasting = cache(_lasting)  # a pipe can be read only once

    def typed(self) -> "TargetOptions":
        """The cluster and credentials that options name, without those of variables."""
        from dkv.client.target import TargetOptions

        given: dict[str, Any] = {
            name: str(value) if isinstance(value, Path) else value
            for name in TargetOptions._fields
            if (value := getattr(self, name))
            and self.sources.get(name) is not ParameterSource.ENVIRONMENT
        }
        return TargetOptions(**given)

    def target(self) -> "Context":
        """The cluster and credentials to use, from options, variables and saved contexts."""
        from dkv.client.target import find_target

        return find_target(self.typed(), self._lasting)

    @property
    def output_format(self) -> str:
        """The output format."""
        return self.output or "table"

    def client(self) -> "Client":
        from dkv.client import Client

        return Client(**self.client_options())

    def async_client(self) -> "AsyncClient":
        from dkv.client import AsyncClient

        return AsyncClient(**self.client_options())

    def client_options(self) -> dict[str, Any]:
        """Keyword arguments for `Client`. Raises `UsageError` if no cluster was named."""
        target = self.target()
        if target.bundle and not target.endpoints:
            raise click.UsageError(f"{target.bundle} names no node: give --endpoint HOST:PORT")
        if not target.endpoints:
            raise click.UsageError(
                "no cluster is named: give --bundle FILE or --endpoint HOST:PORT, or save one with "
                "`dkvctl context save` (`dkv local` starts a trial cluster and saves its context)"
            )
        return {
            "endpoints": list(target.endpoints),
            **self._credentials(target),
            "timeout": self.timeout or _TIMEOUT_S,
            "consistency": self.read_level or LEVELS[0],
            "pin": bool(self.pin),
        }

    def _credentials(self, target: "Context") -> dict[str, Any]:
        if target.insecure:
            return {"insecure": True}
        if not isinstance(target.bundle, str):
            return {"bundle": target.bundle, "passphrase": _passphrase(target.bundle)}
        if target.bundle:
            bundle = self._lasting(target.bundle)
            return {"bundle": bundle, "passphrase": _passphrase(Path(bundle))}
        files = {"--cert": target.cert, "--key": target.key, "--cacert": target.cacert}
        missing = [option for option, path in files.items() if not path]
        if missing:
            raise click.UsageError(
                f"{', '.join(missing)} missing: a client needs its certificate, its key and the "
                "cluster's trust file. --bundle FILE has all three, and --certs DIR those of the "
                "admin; --insecure is for a cluster that runs without certificates"
            )
        found = {option.strip("-"): self._lasting(path) for option, path in files.items()}
        return {**found, "passphrase": _passphrase(Path(found["key"]))}


def _lasting(path: str) -> str:
    """The path of a file that can be read several times. What comes through a pipe, as in
    `--key <(pass show key)`, is copied to memory, never to a disk."""
    if os.path.isfile(path):
        return path
    with open_input(Path(path)) as stream:
        content = stream.read(_FILE_BYTES_MAX)
    return f"/proc/{os.getpid()}/fd/{create_memory_file(content)}"  # each reader opens it anew


def _passphrase(key: "Path | BundleText") -> str | None:
    from dkv.security.secrets import LOCKED_COMMENT, is_locked

    needs_passphrase = is_locked(key) if isinstance(key, Path) else LOCKED_COMMENT in key.content
    if not needs_passphrase:
        return None
    given = read_variable("DKVCTL_PASSPHRASE")
    if given is None and sys.stdin.isatty():
        given = click.prompt(f"Passphrase of {key}", hide_input=True, err=True)
    return given


# -- the options, for click ----------------------------------------------------------------------
_MARK = "shared_"  # keeps them apart from a command's own parameters: `put` has its own KEY


class _BundleType(click.ParamType["Path | BundleText"]):
    """The path of a bundle, or its text."""

    name = "file"

    def convert(self, value: Any, param: Any, ctx: Any) -> Any:
        from dkv.client.bundle import text_or_path

        bundle = text_or_path(value)
        return FILE.convert(bundle, param, ctx) if isinstance(bundle, str) else bundle

    def shell_complete(self, ctx: click.Context, param: click.Parameter, incomplete: str) -> Any:
        return FILE.shell_complete(ctx, param, incomplete)


def _option(*names: str, **how: Any) -> click.Option:
    name = names[-1].removeprefix("--").replace("-", "_")
    how.setdefault("default", None)
    return click.Option(
        (*names, _MARK + name),
        envvar=f"DKVCTL_{name.upper()}",
        show_envvar=True,
        expose_value=False,
        callback=_note,
        **how,
    )


def _options() -> list[click.Option]:
    return [*_cluster_options(), *_request_options()]


def _cluster_options() -> list[click.Option]:
    return [
        _option(
            "--endpoint",
            multiple=True,
            metavar="HOST:PORT",
            help="The client address of a node. Can be given several times.",
        ),
        _option(
            "--bundle",
            type=_BundleType(),
            help="One file with your certificate, its key, the trust file and endpoints. The "
            "variable may hold the file's text instead of its path.",
        ),
        _option(
            "--certs",
            type=DIRECTORY,
            help="A folder with admin.cert, admin.key and trust, instead of --cert, --key and "
            "--cacert.",
        ),
        _option("--cert", type=FILE, help="The certificate that identifies you."),
        _option("--key", type=FILE, help="The key of your certificate."),
        _option("--cacert", type=FILE, help="The cluster's trust file."),
        _option("--insecure", is_flag=True, help="The cluster runs without certificates."),
        _option(
            "--context",
            type=IDENTIFIER,
            metavar="NAME",
            help="Use this saved context instead of the current one.",
        ),
    ]


def _request_options() -> list[click.Option]:
    return [
        _option(
            "--timeout",
            type=Duration(0.001, 600),
            metavar="TIME",
            help="How long a request may take, for example 500ms or 10s.  "
            f"[default: {_TIMEOUT_S:g}s]",
        ),
        _option(
            "--read-level",
            type=click.Choice(LEVELS),
            help="linearizable: reads see every write that was acknowledged before. serializable: "
            f"faster, but data may be out of date.  [default: {LEVELS[0]}]",
        ),
        _option(
            "--pin",
            is_flag=True,
            help="Use only the nodes named by --endpoint, not the cluster's other members.",
        ),
        _option(
            "-o",
            "--output",
            type=click.Choice(FORMATS),
            help="The output format. jsonl: one JSON object per line; raw: the bytes unchanged.  "
            "[default: table]",
        ),
    ]


def _note(ctx: click.Context, param: click.Parameter, value: Any) -> None:
    """Store a value in `GlobalOptions`. Options after the command's name come last, and win."""
    choices = ctx.find_root().ensure_object(GlobalOptions)
    if value in (None, (), False):
        return
    assert param.name is not None
    name = param.name.removeprefix(_MARK)
    setattr(choices, name, value)
    choices.sources[name] = ctx.get_parameter_source(param.name)


class CtlCommand(click.Command):
    """A command that takes the shared options after its name, too. Its help does not list them."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        kwargs.setdefault("epilog", "For --endpoint and other shared options: dkvctl --help")
        super().__init__(*args, **kwargs)
        taken = {name for param in self.params for name in param.opts}
        self.params += [o for o in _hidden_options() if taken.isdisjoint(o.opts)]


@cache
def _hidden_options() -> list[click.Option]:
    options = _options()
    for option in options:
        option.envvar = None
        option.hidden = True
    return options


class CtlGroup(click.Group):
    command_class = CtlCommand
    group_class: type[click.Group] | type[type] | None = type


def add_global_options(group: click.Group) -> None:
    """Give the root of the program the shared options."""
    group.params.extend(_options())

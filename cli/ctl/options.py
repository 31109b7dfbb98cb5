"""The options that all commands of `dkvctl` share: which cluster, which certificate, which output.

Owns: their names, their variables, and which value counts: a typed option wins over a variable,
which wins over a saved context. The client library is imported only when a client is made.
"""

import os
import sys
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
from click.core import ParameterSource

from dkv.cli.ctl.contexts import Context, current_context, find_context
from dkv.cli.exclusive_options import settle
from dkv.cli.files import is_stream, memory_file
from dkv.cli.output import FORMATS
from dkv.cli.parameter_types import FILE, FOLDER, WORD, Duration, variable
from dkv.host.files import reading
from dkv.ids import parse_address

if TYPE_CHECKING:
    from dkv.client import AsyncClient, Client

LEVELS = ("linearizable", "serializable")
_TIMEOUT_S = 5.0
_CREDENTIALS = {"cert": "admin.cert", "key": "admin.key", "cacert": "trust"}  # names in --certs
_FILE_BYTES_MAX = 64 * 1024


class Choices:
    """The shared options of this run (None: not given), and where each was given."""

    endpoint: tuple[str, ...] | None = None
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

    def target(self, name: str = "") -> Context:
        """The cluster and credentials to use. What was not given comes from a saved context, which
        is read only if something is missing, or if the user named one."""
        given = self._given()
        endpoints = self._endpoints(given.pop("endpoint", None))
        files: dict[str, Any] = {
            option: str(path) if is_stream(path) else os.path.abspath(path)
            for option, path in given.items()
            if option != "insecure"
        }
        insecure = "insecure" in given
        is_complete = endpoints and (insecure or len(files) == len(_CREDENTIALS))
        if is_complete and not self._is_typed("context"):
            saved = _NOWHERE
        else:
            saved = find_context(self.context) if self.context else current_context() or _NOWHERE
        if insecure:
            saved = saved._replace(cert="", key="", cacert="", insecure=True)
        elif files:  # typed certificates end the context's --insecure, so security is never lost
            saved = saved._replace(insecure=False, **files)
        return saved._replace(name=name or saved.name, endpoints=endpoints or saved.endpoints)

    def _given(self) -> dict[str, Any]:
        """Endpoints and credentials that were given. If --context was typed, variables do not
        count. --certs stands for each file that was not given at least as explicitly."""
        given = {f: getattr(self, f) for f in ("endpoint", "insecure", "certs", *_CREDENTIALS)}
        if self._is_typed("context"):
            given = {f: value if self._is_typed(f) else None for f, value in given.items()}
        settle(given, self.sources.get, ("insecure",), ("certs", *_CREDENTIALS))
        if folder := given.pop("certs"):
            for option, file in _CREDENTIALS.items():
                if not given[option] or self._is_typed("certs") > self._is_typed(option):
                    given[option] = folder / file
        return {f: value for f, value in given.items() if value}

    def _is_typed(self, name: str) -> bool:
        return self.sources.get(name) is ParameterSource.COMMANDLINE

    @staticmethod
    def _endpoints(given: tuple[str, ...] | None) -> tuple[str, ...]:
        named = (e.strip() for text in given or () for e in text.split(","))
        return tuple(str(parse_address(e, "--endpoint")) for e in named)

    @property
    def form(self) -> str:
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
        if not target.endpoints:
            raise click.UsageError(
                "no cluster is named: give --endpoint HOST:PORT, or save one with `dkvctl context "
                "save` (`dkv local` starts a trial cluster and saves its context)"
            )
        return {
            "endpoints": list(target.endpoints),
            **_credentials(target),
            "timeout": self.timeout or _TIMEOUT_S,
            "read_level": self.read_level or LEVELS[0],
            "pin": bool(self.pin),
        }


_NOWHERE = Context("", ())


def _credentials(target: Context) -> dict[str, Any]:
    if target.insecure:
        return {"insecure": True}
    files = {"--cert": target.cert, "--key": target.key, "--cacert": target.cacert}
    missing = [option for option, path in files.items() if not path]
    if missing:
        raise click.UsageError(
            f"{', '.join(missing)} missing: a client needs its certificate, its key and the "
            "cluster's trust file. --certs DIR names those of the admin at once; --insecure is for "
            "a cluster that runs without certificates"
        )
    found = {option.strip("-"): _lasting(path) for option, path in files.items()}
    return {**found, "passphrase": _passphrase(Path(found["key"]))}


def _lasting(path: str) -> str:
    """The path of a file that can be read several times. What comes through a pipe, as in
    `--key <(pass show key)`, is copied to memory, never to a disk."""
    if os.path.isfile(path):
        return path
    with reading(Path(path)) as stream:
        content = stream.read(_FILE_BYTES_MAX)
    return f"/proc/{os.getpid()}/fd/{memory_file(content)}"  # each reader opens it anew


def _passphrase(key: Path) -> str | None:
    from dkv.security.secrets import is_locked

    if not is_locked(key):
        return None
    given = variable("DKVCTL_PASSPHRASE")
    if given is None and sys.stdin.isatty():
        given = click.prompt(f"Passphrase of {key}", hide_input=True, err=True)
    return given


# -- the options, for click ----------------------------------------------------------------------
_MARK = "shared_"  # keeps them apart from a command's own parameters: `put` has its own KEY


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
            "--certs",
            type=FOLDER,
            help="A folder with admin.cert, admin.key and trust, instead of --cert, --key and "
            "--cacert.",
        ),
        _option("--cert", type=FILE, help="The certificate that identifies you."),
        _option("--key", type=FILE, help="The key of your certificate."),
        _option("--cacert", type=FILE, help="The cluster's trust file."),
        _option("--insecure", is_flag=True, help="The cluster runs without certificates."),
        _option(
            "--context",
            type=WORD,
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
    """Store a value in `Choices`. Options after the command's name come last, and win."""
    choices = ctx.find_root().ensure_object(Choices)
    if value in (None, (), False):
        return
    assert param.name is not None
    name = param.name.removeprefix(_MARK)
    setattr(choices, name, value)
    choices.sources[name] = ctx.get_parameter_source(param.name)


class SharedOptions(click.Command):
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
        option.envvar, option.hidden = None, True
    return options


class Group(click.Group):
    command_class = SharedOptions
    group_class: type[click.Group] | type[type] | None = type


def add_options(group: click.Group) -> None:
    """Give the root of the program the shared options."""
    group.params.extend(_options())

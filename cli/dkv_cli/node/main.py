"""The entry point of `dkv`, which runs a node and has subcommands for data directories.

Options come from the command line, the environment or a .env file, in that order of precedence.
Imports dominate the start-up time, so modules that are not always needed are imported lazily.
"""

import os
import sys
from collections.abc import Callable
from io import StringIO
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from dkv import __version__
from dkv.errors import DkvError, ExitCode, Misconfigured
from dkv.host.files import open_input
from dkv.host.text import printable
from dkv.kv.retention import RetentionPolicy
from dkv.limits import MIB, MS, RETENTION, ClusterLimits, Timing
from dkv.redaction import redact
from dkv_cli.entry_point import LazyCommand, Program, restore_default_signals, run
from dkv_cli.exclusive_options import resolve_exclusive_options
from dkv_cli.node.settings import (
    CERTIFICATE_OPTIONS,
    build_etcd_spec,
    build_limits,
    build_settings,
    explicit_options,
)
from dkv_cli.parameter_types import DIRECTORY, DURATION, FILE, IDENTIFIER, SIZE

if TYPE_CHECKING:
    from dkv_actors.process.crash_dump import ActorCrashError

_GETTING_STARTED = """\
dkv starts a node. Three ways to begin:

  one node, to try it out (no security, on this machine only):
    dkv --insecure --listen-peer-address 127.0.0.1:2380 --listen-client-address 127.0.0.1:3000

  three nodes on this machine, with certificates; a node that dies is started again:
    dkv local

  three containers:
    cd compose && docker compose up        (docker-compose, with an older Docker)

Then:  dkvctl put greeting hello;  dkvctl get greeting
All options:  dkv --help
"""
_DEFAULT_LIMITS = ClusterLimits()
_DEFAULT_TIMING = Timing()
# This policy covers the history of keys. `RETENTION` has the defaults for the Raft log.
_DEFAULT_RETENTION_POLICY = RetentionPolicy()
_FROM_DEFAULT = click.core.ParameterSource.DEFAULT
_FROM_FILE = click.core.ParameterSource.DEFAULT_MAP


_LIMIT_HELP = {
    "key_bytes_max": "The longest key.",
    "value_bytes_max": "The largest value.",
    "request_bytes_max": "The largest request: at least key and value together, and 1 KiB more.",
    "session_ttl_ms": "A client's session ends when it was not used for this long.",
    "sessions_max": "How many clients may have a session at the same time.",
    "sessions_per_name_max": "How many sessions one certificate name may have at the same time.",
    "state_hash_entries": "The members compare their state after every N log entries.",
}


def _legacy_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add the hidden options that --initial-cluster, --host and --certs supersede.

    They remain supported (docs/stability.md) and override the newer options.
    """
    attributes_by_option: dict[str, dict[str, Any]] = {
        "join": {"default": ""},
        "advertise_nodes": {"default": ""},
        **{name: {"type": FILE} for name in CERTIFICATE_OPTIONS},
    }
    for name, attributes in attributes_by_option.items():
        command = click.option(f"--{name.replace('_', '-')}", hidden=True, **attributes)(command)
    return command


def _limit_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add an option for each cluster-wide limit. All members need the same limits."""
    for name, default in reversed(list(_DEFAULT_LIMITS._asdict().items())):
        message = f"{_LIMIT_HELP[name]} Cluster-wide, fixed when the cluster is created."
        kind = SIZE if "_bytes_" in name else int
        option = click.option(
            f"--{name.replace('_', '-')}",
            type=kind,
            default=default,
            show_default=True,
            help=message,
        )
        command = option(command)
    return command


def _read_env_file(ctx: click.Context, _param: click.Parameter, path: Path | None) -> None:
    """Use the file's `DKV_*` variables as defaults for `dkv`, `dkv restore` and `dkv recover`."""
    if path is None:
        path = Path(".env")
        if not path.exists() or path.is_dir():  # .env is also a common name for a virtualenv.
            return
    from dotenv import dotenv_values

    # Decode leniently, because the file may belong to another program.
    with open_input(path) as file:
        text = file.read().decode("utf-8-sig", "surrogateescape")
    if "\0" in text:
        raise Misconfigured(f"{path} is not UTF-8 text: save it again as UTF-8")
    values = dotenv_values(stream=StringIO(text))
    options = {param.name: values.get(f"DKV_{param.name}".upper()) for param in ctx.command.params}
    defaults = {name: value for name, value in options.items() if value}  # Empty means unset.
    ctx.default_map = {**defaults, "restore": defaults, "recover": defaults}


@click.group(
    cls=Program,
    invoke_without_command=True,
    context_settings={"auto_envvar_prefix": "DKV", "max_content_width": 100},
)
@click.option(
    "--env-file",
    type=FILE,
    is_eager=True,
    expose_value=False,
    callback=_read_env_file,
    help="A file of DKV_… variables, for options that are neither typed nor in the environment.  "
    "[default: .env]",
)
@click.option("--name", type=IDENTIFIER, default="n1", show_default=True, help="This node's name.")
@click.option(
    "--data-dir", type=DIRECTORY, help="Where this node keeps its data.  [default: NAME.dkv]"
)
@click.option(
    "--listen-peer-address",
    default=":2380",
    show_default=True,
    metavar="HOST:PORT",
    help="Where this node listens for other nodes. Without HOST: on every interface, IPv4 and "
    "IPv6.",
)
@click.option(
    "--listen-client-address",
    default=":3000",
    show_default=True,
    metavar="HOST:PORT",
    help="Where this node listens for clients.",
)
@click.option(
    "--initial-cluster",
    default="",
    metavar="NAME[=HOST],…",
    help="The founders of the cluster, the same on every node. Any other node asks them, and joins "
    "once it is invited. Ports are those of this node, or follow the host: "
    "n1=10.0.0.1:2380/3000.  [default: the members that this node remembers; a new node is alone]",
)
@click.option(
    "--initial-cluster-state",
    type=click.Choice(["new", "existing"]),
    default="new",
    show_default=True,
    help="existing: never bootstrap a new cluster, even with an empty data directory. A node that "
    "started alone needs this before its cluster can grow.",
)
@click.option(
    "--host",
    default="",
    metavar="PATTERN",
    help="The host of each node that has none in --initial-cluster, this node's too. {name} stands "
    "for the node's name.  [default: {name}]",
)
@click.option(
    "--initial-cluster-token",
    type=IDENTIFIER,
    default="dkv",
    show_default=True,
    help="A word that all members share, so that nodes of different clusters refuse each other.",
)
@click.option(
    "--certs",
    type=DIRECTORY,
    help="The folder with NAME.cert, NAME.key, server.cert, server.key, trust, and the other "
    "founders' certificates, as `dkvctl certs` makes them.",
)
@_legacy_options
@click.option(
    "--insecure",
    is_flag=True,
    help="Run without certificates or encryption: every client has all rights.",
)
@click.option(
    "--heartbeat-interval-ms",
    type=int,
    default=_DEFAULT_TIMING.heartbeat_us // MS,
    show_default=True,
    help="How often the leader sends a heartbeat to each member.",
)
@click.option(
    "--election-timeout-ms",
    type=int,
    default=_DEFAULT_TIMING.election_us_min // MS,
    show_default=True,
    help="How long a member waits for the leader before it starts an election: a random time "
    "between this and twice this.",
)
@click.option(
    "--step-down-timeout-ms",
    type=int,
    default=_DEFAULT_TIMING.step_down_us // MS,
    show_default=True,
    help="A leader that hears no majority for this long gives up leadership.",
)
@click.option(
    "--log-keep-all",
    is_flag=True,
    help="Never delete old log entries: log.db keeps every change from now on.",
)
@click.option(
    "--log-keep-entries",
    type=click.IntRange(min=16),
    default=RETENTION.entries,
    show_default=True,
    help="How many log entries are kept for a member that lags. A member that needs older ones "
    "receives the whole state instead.",
)
@click.option(
    "--log-keep-mib",
    type=click.IntRange(min=1),
    default=RETENTION.bytes // MIB,
    show_default=True,
    help="How many MiB of applied log entries are kept at most, also for a member that lags. The "
    "limit that is reached first counts, this or --log-keep-entries.",
)
@click.option(
    "--compact-keep-revisions",
    type=click.IntRange(0),
    default=_DEFAULT_RETENTION_POLICY.keep_revisions,
    show_default=True,
    help="Keep old versions for at least this many revisions, and for at least "
    "--compact-keep-age. Both 0: only `dkvctl compact` deletes history.",
)
@click.option(
    "--compact-keep-age",
    type=DURATION,
    default="10m",
    show_default=True,
    help="Keep old versions for at least this long, and for at least --compact-keep-revisions. "
    "For example 90s, 10m, 1h or 7d.",
)
@click.option(
    "--quota",
    type=SIZE,
    default=_DEFAULT_RETENTION_POLICY.quota,
    metavar="SIZE",
    help="Refuse puts while state.db holds more than this, for example 10GiB.  [default: no quota]",
)
@click.option(
    "--feature-level-max",
    type=int,
    metavar="N",
    help="Keep the cluster's feature level at N or lower, so that you can go back to the "
    "version before an upgrade. 0.4 has level 3.  [default: no limit]",
)
@click.option(
    "--metrics-address",
    default="",
    metavar="HOST:PORT",
    help="Where to serve /metrics (Prometheus), /livez and /readyz, by HTTP without encryption.  "
    "[default: nowhere]",
)
@click.option(
    "--listen-etcd",
    default="",
    metavar="HOST:PORT",
    help="Where to serve etcd's v3 API, as gRPC and JSON. It needs dkv's `etcd` extra. On a "
    "secured node, clients need TLS and a user.  [default: nowhere]",
)
@click.option(
    "--etcd-cert",
    type=FILE,
    help="The etcd port's X.509 certificate (PEM).  [default: NAME.etcd.crt in --certs; none if "
    "the port is open]",
)
@click.option(
    "--etcd-key",
    type=FILE,
    help="The key of --etcd-cert.  [default: NAME.etcd.key in --certs]",
)
@click.option(
    "--etcd-client-ca",
    type=FILE,
    help="The authorities whose client certificates name a user at the etcd port.  [default: "
    "etcd-ca.crt in --certs, if it exists]",
)
@click.option(
    "--etcd-open",
    is_flag=True,
    help="Let anybody read and write every key through the etcd port, without a user. The port "
    "then has TLS only with --etcd-cert. Cannot be combined with --etcd-client-ca.",
)
@click.option(
    "--advertise-etcd",
    default="",
    metavar="NAME=URL,…",
    help="Where clients reach the members' etcd ports, for etcd's list of members; NAME= for a "
    "member without one.  [default: each member's host, with the scheme and port of this node]",
)
@click.option(
    "--slow-request-ms",
    type=click.IntRange(0),
    default=1_000,
    show_default=True,
    help="Log each request that takes longer than this; 0: log none.",
)
@_limit_options
@click.option(
    "--log-format",
    type=click.Choice(["text", "json"]),
    default="text",
    show_default=True,
    help="How log lines are written; json: one object per line.",
)
@click.option(
    "--log-level",
    type=click.Choice(["debug", "info", "warning", "error"]),
    default="info",
    show_default=True,
    help="The least severe lines that are logged.",
)
@click.version_option(__version__, prog_name="dkv")
@click.pass_context
def dkv(ctx: click.Context, /, **params: Any) -> None:
    """Run a node of a dkv cluster.

    Without options, prints quick-start instructions.

    Every option can also be set through an environment variable or a .env file, for example
    DKV_INITIAL_CLUSTER for --initial-cluster. The command line takes precedence over the
    environment, which takes precedence over the file.
    """
    if ctx.invoked_subcommand is not None:
        _reject_node_options(ctx, params)
        return
    if all(ctx.get_parameter_source(name) is _FROM_DEFAULT for name in params):
        click.echo(_GETTING_STARTED, nl=False)
        return
    from dkv_actors.process.crash_dump import ActorCrashError
    from dkv_actors.process.join_client import NetworkJoinClient
    from dkv_actors.process.logger import configure_logging
    from dkv_actors.process.node import Node

    resolve_exclusive_options(
        params, ctx.get_parameter_source, ("insecure",), ("certs", *CERTIFICATE_OPTIONS)
    )
    resolve_exclusive_options(
        params, ctx.get_parameter_source, ("log_keep_all",), ("log_keep_entries", "log_keep_mib")
    )
    if (
        ctx.get_parameter_source("value_bytes_max") is _FROM_DEFAULT
        and not build_limits(params).fits_largest_put
    ):
        # The configured request limit is too small for a value of the default maximum size. Use the
        # smaller default of earlier releases, so that existing configurations stay valid.
        params["value_bytes_max"] = 1 * MIB
    settings = build_settings(params, explicit_options(ctx))
    # The settings of the child process that serves etcd's API, if it is enabled.
    etcd = build_etcd_spec(params, explicit_options(ctx), settings)
    # The node may restart itself with exec, and then parses its options again. The env file could
    # be a pipe, which cannot be read twice, so pass its values on through the environment.
    for name, value in params.items():
        if value is not None and ctx.get_parameter_source(name) is _FROM_FILE:
            os.environ[f"DKV_{name.upper()}"] = str(ctx.lookup_default(name))
    # So far, SIGTERM and SIGHUP have raised KeyboardInterrupt. From now until the node sets up its
    # own signal handling, they simply terminate the process.
    restore_default_signals()
    log_handler = configure_logging(settings.name, params["log_level"], params["log_format"])
    try:
        # Contacts are the addresses of other nodes, through which this node can join.
        Node(settings, log_handler, etcd).run(
            NetworkJoinClient(settings) if settings.contacts else None
        )
    except (DkvError, ActorCrashError) as error:
        _exit_with_error(error, params["log_format"])


for subcommand in (
    LazyCommand("inspect", "Show what is in a data directory.", "dkv_cli.node.inspect"),
    LazyCommand(
        "local", "Run three secured nodes on this machine, to try dkv.", "dkv_cli.node.local"
    ),
    LazyCommand(
        "recover",
        "Save the data when a majority is lost for good.",
        "dkv_cli.node.recover",
    ),
    LazyCommand(
        "restore",
        "Make the nodes of a new cluster from a backup.",
        "dkv_cli.node.restore",
    ),
):
    dkv.add_command(subcommand)


def _reject_node_options(ctx: click.Context, params: dict[str, Any]) -> None:
    """Raise `UsageError` if a node option precedes a subcommand, which would ignore it."""
    for name in params:
        if ctx.get_parameter_source(name) is click.core.ParameterSource.COMMANDLINE:
            option = f"--{name.replace('_', '-')}"
            command = ctx.invoked_subcommand
            raise click.UsageError(
                f"{option} stands before `{command}`, where it has no effect: type the options of "
                f"`{command}` after its name"
            )


def _exit_with_error(error: "DkvError | ActorCrashError", log_format: str = "text") -> None:
    """Report the error in the log format, and exit without waiting for the node's threads."""
    is_expected = isinstance(error, DkvError)
    code = getattr(error, "exit_code", ExitCode.MISCONFIGURED) if is_expected else 1
    sys.stdout.flush()
    if log_format == "json":
        from dkv_actors.process.logger import log_event

        # "ended" is the documented log reason for a node that exits with an error.
        log_event("error", "ended", str(error))
    else:
        sys.stderr.write(f"dkv: {printable(redact(str(error)))}\n")
        sys.stderr.flush()
    os._exit(code)


def main() -> None:
    """Run `dkv` and exit the process."""
    run(_run)


def _run() -> None:
    try:
        dkv(prog_name="dkv")
    except DkvError as error:
        _exit_with_error(error)


if __name__ == "__main__":
    main()

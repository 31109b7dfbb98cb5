"""The entry point of `dkv`, which runs a node and has subcommands for data directories.

Options come from the command line, the environment or --env-file, in that order of precedence.
Imports dominate the start-up time, so modules that are not always needed are imported lazily.
"""

import os
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import click

from dkv import __version__
from dkv._errors import DkvError, ExitCode, Misconfigured
from dkv._host.platforms import require_posix
from dkv._limits import INT_MAX, KIB, MIB, MS, RequestLimits
from dkv._text.escaping import printable_lines
from dkv._text.redaction import redact
from dkv_actors.core.kv.retention import StorageLimits
from dkv_actors.core.raft.settings import RETENTION
from dkv_actors.core.timing import Timing
from dkv_actors.runtime.etcd_port.version import DEFAULT_VERSION
from dkv_cli.entry_point import ENV_FILE, LazyCommand, check_variables, restore_default_signals, run
from dkv_cli.exclusive_options import resolve_exclusive_options
from dkv_cli.node.help_sections import NodeProgram
from dkv_cli.node.settings import (
    CERTIFICATE_OPTIONS,
    build_etcd_spec,
    build_settings,
    explicit_options,
)
from dkv_cli.parameter_types import DIRECTORY, FILE, IDENTIFIER, SIZE, Size, SizeOrOff
from dkv_services.etcd.limits import ETCD_DEFAULT_MEMORY_BYTES, ETCD_MIN_MEMORY_BYTES
lazy from dkv_actors.runtime.logger import configure_logging, log_event
lazy from dkv_actors.runtime.process.crash_dump import ActorCrashError
lazy from dkv_actors.runtime.process.join_client import NetworkJoinClient
lazy from dkv_actors.runtime.process.node import Node
lazy from dkv_cli.node.env_file import EnvFile

_GETTING_STARTED = """\
dkv runs a node of a replicated key-value store. To get started, choose one of these:

  A single node on this machine, without authentication or encryption:
    dkv --insecure
    dkvctl --insecure --endpoint 127.0.0.1:3000 put greeting hello    # in another terminal

  A secure three-node cluster on this machine:
    dkv local

  A three-node cluster in Docker (run this in the source directory):
    make compose-up

Use `dkvctl` to read and write keys. Run `dkv --help` to list all options.
"""
_DEFAULT_LIMITS = RequestLimits()
_DEFAULT_TIMING = Timing()
_DEFAULT_STORAGE_LIMITS = StorageLimits()
_FROM_DEFAULT = click.core.ParameterSource.DEFAULT
_FROM_FILE = click.core.ParameterSource.DEFAULT_MAP


def _certificate_file_options(command: Callable[..., None]) -> Callable[..., None]:
    """Add an option for each file that a node reads from --certs."""
    for name, file in reversed(CERTIFICATE_OPTIONS.items()):
        port = "peer" if name.startswith("peer_") else "client"
        message = (
            f"File for the {port} port to use instead of `{file.format(name='NAME')}` in the "
            "--certs directory."
        )
        command = click.option(f"--{name.replace('_', '-')}", type=FILE, help=message)(command)
    return command


def _read_env_file(ctx: click.Context, _param: click.Parameter, path: Path | None) -> None:
    """Use the file's `DKV_*` variables as defaults for `dkv`, `dkv restore` and `dkv recover`."""
    if path is None or ctx.resilient_parsing:
        return
    ctx.meta[ENV_FILE] = EnvFile(path)
    values = ctx.meta[ENV_FILE].values
    names = [param.name for param in ctx.command.params if param.expose_value]
    options = {name: values.get(f"DKV_{name}".upper()) for name in names}
    defaults = {name: value for name, value in options.items() if value}  # Empty means unset.
    ctx.default_map = {**defaults, "restore": defaults, "recover": defaults}


@click.group(
    cls=NodeProgram,
    invoke_without_command=True,
    context_settings={"auto_envvar_prefix": "DKV", "max_content_width": 100},
)
@click.option(
    "--env-file",
    type=FILE,
    is_eager=True,
    expose_value=False,
    callback=_read_env_file,
    help="File to read DKV_* variables from. The command line and the environment take "
    "precedence over it.",
)
@click.option(
    "--name", type=IDENTIFIER, default="n1", show_default=True, help="Unique name of this node."
)
@click.option("--data-dir", type=DIRECTORY, help="Path to the data directory.  [default: NAME.dkv]")
@click.option(
    "--listen-peer-address",
    default=":2380",
    show_default=True,
    metavar="HOST:PORT",
    help="Address to listen on for peer traffic. Omit HOST to listen on all interfaces (IPv4 and "
    "IPv6).",
)
@click.option(
    "--listen-client-address",
    default=":3000",
    show_default=True,
    metavar="HOST:PORT",
    help="Address to listen on for client traffic.",
)
@click.option(
    "--listen-all-interfaces",
    is_flag=True,
    help="Listen on all interfaces by default even with --insecure, as a container needs to.",
)
@click.option(
    "--initial-cluster",
    default="",
    metavar="NAME[=HOST],…",
    help="Members that bootstrap the cluster. Use the same list on every node. A node that is "
    "not listed waits to be added with `dkvctl member add`. If a member uses different "
    "ports than this node, write NAME=HOST:PEER_PORT/CLIENT_PORT.  [default: the members "
    "stored in the data directory, or a new single-node cluster]",
)
@click.option(
    "--initial-cluster-state",
    type=click.Choice(["new", "existing"]),
    default="new",
    show_default=True,
    help='Set to "existing" to prevent this node from bootstrapping a new cluster, even if its '
    "data directory is empty. A single-node cluster must be running with this setting before you "
    "can add members.",
)
@click.option(
    "--host",
    default="",
    metavar="PATTERN",
    help="Host name pattern, such as {name}.example.org, where {name} stands for a node's name. "
    "It applies to this node and its peers, unless --initial-cluster specifies their hosts.  "
    "[default: {name}]",
)
@click.option(
    "--advertise-nodes",
    default="",
    metavar="NAME=HOST:PORT,…",
    help="Client addresses of the members, if clients use other hosts than peers do.  "
    "[default: from --initial-cluster]",
)
@click.option(
    "--initial-cluster-token",
    type=IDENTIFIER,
    default="dkv",
    show_default=True,
    help="Token that identifies the cluster and keeps nodes of different clusters apart. Must be "
    "the same on all members.",
)
@click.option(
    "--certs",
    type=DIRECTORY,
    help="Directory with the files created by `dkvctl certs`: NAME.cert, NAME.key, server.cert, "
    "server.key, trust, and the certificates of the other initial members.",
)
@_certificate_file_options
@click.option(
    "--insecure",
    is_flag=True,
    help="Disable authentication and encryption. Every client gets admin permissions. Unless a "
    "member has another address, the peer and client ports default to 127.0.0.1.",
)
@click.option(
    "--heartbeat-interval-ms",
    type=int,
    default=_DEFAULT_TIMING.heartbeat_us // MS,
    show_default=True,
    help="Interval between the leader's heartbeats, in milliseconds.",
)
@click.option(
    "--election-timeout-ms",
    type=int,
    default=_DEFAULT_TIMING.election_us_min // MS,
    show_default=True,
    help="Time in milliseconds that a follower waits for a heartbeat before it starts an "
    "election. The actual timeout is randomised between one and two times this value. A leader "
    "steps down if it cannot reach a quorum for twice this time.",
)
@click.option(
    "--log-keep-all",
    hidden=True,  # The chaos tests replay the whole log.
    is_flag=True,
    help="Keep all Raft log entries instead of deleting old ones. The log grows without limit.",
)
@click.option(
    "--log-keep-entries",
    type=click.IntRange(min=16),
    default=RETENTION.entries,
    show_default=True,
    help="Maximum number of Raft log entries to keep for a lagging member. A member that falls "
    "further behind receives a snapshot.",
)
@click.option(
    "--log-keep-bytes",
    type=Size(minimum=MIB),
    default=f"{RETENTION.bytes // MIB}MiB",
    show_default=True,
    metavar="SIZE",
    help="Maximum total size of the applied Raft log entries to keep, at least 1MiB. The log is "
    "trimmed when it reaches either this limit or --log-keep-entries.",
)
@click.option(
    "--history-versions-max",
    type=click.IntRange(0, INT_MAX),
    default=_DEFAULT_STORAGE_LIMITS.history_versions,
    show_default=True,
    help="Maximum number of old key versions and deletions to keep, or 0 for no limit. Beyond "
    "it, the oldest history is compacted.",
)
@click.option(
    "--history-bytes-max",
    type=SIZE,
    default=f"{_DEFAULT_STORAGE_LIMITS.history_bytes // MIB}MiB",
    show_default=True,
    metavar="SIZE",
    help="Maximum size of the old key versions and deletions to keep, or 0 for no limit. Beyond "
    "it, the oldest history is compacted.",
)
@click.option(
    "--long-history-bytes-max",
    # A smaller number has probably lost its unit, and would discard the long history.
    type=SizeOrOff(minimum=16 * KIB),
    default=f"{_DEFAULT_STORAGE_LIMITS.long_history_bytes // MIB}MiB",
    show_default=True,
    metavar="SIZE|off",
    help="Maximum size of the long history, which keeps compacted versions for `dkvctl history`, "
    "`diff` and `revert`. Beyond it, the busiest keys lose theirs first. `off` discards it.",
)
@click.option(
    "--quota",
    type=SIZE,
    default=f"{_DEFAULT_STORAGE_LIMITS.quota // MIB}MiB",
    show_default=True,
    metavar="SIZE",
    help="Storage quota, or 0 for none. While the current keys and values exceed it, writes that "
    "add data are rejected.",
)
@click.option(
    "--feature-level-max",
    type=int,
    metavar="N",
    help="Highest feature level (similar to etcd's cluster version) that the cluster may enable. "
    "To keep a downgrade possible, set this to the current level before you upgrade.  "
    "[default: no limit]",
)
@click.option(
    "--metrics-address",
    default="",
    metavar="HOST:PORT",
    help="Address to serve Prometheus metrics (/metrics) and health checks (/livez, /readyz) on, "
    "over plain HTTP.  [default: disabled]",
)
@click.option(
    "--listen-etcd",
    default="",
    metavar="HOST:PORT,…",
    help="Addresses to serve the etcd v3 API on (gRPC and JSON). Requires dkv to be installed "
    "with the `etcd` extra. Clients must use TLS and authenticate, unless --etcd-open or "
    "--insecure is set.  [default: disabled]",
)
@click.option(
    "--etcd-cert",
    type=FILE,
    help="TLS server certificate (PEM) for the etcd API. Defaults to NAME.etcd.crt in the --certs "
    "directory, unless --etcd-open or --insecure is set.",
)
@click.option(
    "--etcd-key",
    type=FILE,
    help="Private key for --etcd-cert.  [default: NAME.etcd.key in the --certs directory]",
)
@click.option(
    "--etcd-client-ca",
    type=FILE,
    help="CA file for verifying client certificates on the etcd port. A certificate's common "
    "name is used as the user name.  [default: etcd-ca.crt in the --certs directory, if it exists]",
)
@click.option(
    "--etcd-client-cert-auth",
    is_flag=True,
    default=False,
    help="Refuse etcd clients that have no certificate from --etcd-client-ca, even if they have "
    "a password.",
)
@click.option(
    "--etcd-shared-user",
    default="",
    metavar="NAME",
    help="Treat every client certificate as this user, whatever its common name, until `etcdctl "
    "auth enable` is run. Use it to replace an etcd that has --client-cert-auth and no users. "
    "Requires --etcd-client-cert-auth.",
)
@click.option(
    "--etcd-open",
    is_flag=True,
    help="Disable authentication on the etcd port, so that any client can read and write every "
    "key, manage members and users, and obtain snapshots. "
    "Also disables TLS, unless --etcd-cert is set. Cannot be combined with "
    "--etcd-client-ca.",
)
@click.option(
    "--advertise-etcd",
    default="",
    metavar="NAME=URL,…",
    help="Client URLs to advertise in the etcd member list. Leave the URL empty for a member "
    "that does not serve the etcd API. By default, every member is assumed to use the same URL "
    "scheme and port as this node.",
)
@click.option(
    "--etcd-memory-max",
    type=SIZE,
    default=f"{ETCD_DEFAULT_MEMORY_BYTES // MIB}MiB",
    show_default=True,
    metavar="SIZE",
    help="Memory for the requests, responses and watch events of etcd clients. Large reads wait "
    f"for it, and one response may take half. At least {ETCD_MIN_MEMORY_BYTES // MIB}MiB.",
)
@click.option(
    "--etcd-version",
    default=DEFAULT_VERSION,
    show_default=True,
    metavar="VERSION",
    help="The etcd version to report to clients that check it, such as kubeadm. Does not change "
    "how the etcd API behaves.",
)
@click.option(
    "--slow-request-ms",
    type=click.IntRange(0),
    default=1_000,
    show_default=True,
    help="Log requests that take longer than this many milliseconds. Set to 0 to disable.",
)
@click.option(
    "--value-bytes-max",
    type=SIZE,
    default=_DEFAULT_LIMITS.value_bytes_max,
    show_default=True,
    help="Maximum size of a value that clients may write through this node, from 256KiB to 16MiB.",
)
@click.option(
    "--txn-ops-max",
    type=int,
    default=_DEFAULT_LIMITS.txn_ops_max,
    show_default=True,
    help="Maximum number of operations in a transaction's branch, from 128 to 4096.",
)
@click.option(
    "--log-format",
    type=click.Choice(["text", "json"]),
    default="text",
    show_default=True,
    help="Log output format. The json format writes one object per line.",
)
@click.option(
    "--log-level",
    type=click.Choice(["debug", "info", "warning", "error"]),
    default="info",
    show_default=True,
    help="Minimum severity of the messages to log.",
)
# Deployment scripts often set DKV_VERSION for their own use.
@click.version_option(__version__, prog_name="dkv", allow_from_autoenv=False)
@click.pass_context
def dkv(ctx: click.Context, /, **params: Any) -> None:
    """Run a node of a dkv cluster.

    Without options, prints quick-start instructions.

    Every option can also be set through an environment variable or --env-file, for example
    DKV_INITIAL_CLUSTER for --initial-cluster. The command line takes precedence over the
    environment, which takes precedence over the file.
    """
    if ctx.invoked_subcommand is not None:
        _reject_node_options(ctx, params)
        # Otherwise, click gives each parameter of a subcommand a variable, such as DKV_RECOVER_YES.
        ctx.auto_envvar_prefix = None
        return
    require_posix("running a node")
    check_variables(ctx)
    _reject_empty_identity(ctx)
    if all(ctx.get_parameter_source(name) is _FROM_DEFAULT for name in params):
        click.echo(_GETTING_STARTED, nl=False)
        return
    resolve_exclusive_options(
        params, ctx.get_parameter_source, ("insecure",), ("certs", *CERTIFICATE_OPTIONS)
    )
    resolve_exclusive_options(
        params, ctx.get_parameter_source, ("log_keep_all",), ("log_keep_entries", "log_keep_bytes")
    )
    defaulted = {name for name in params if ctx.get_parameter_source(name) is _FROM_DEFAULT}
    settings = build_settings(params, defaulted)
    # The settings of the etcd port, if it is enabled.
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
    LazyCommand(
        "inspect", "Check a data directory and summarise its contents.", "dkv_cli.node.inspect"
    ),
    LazyCommand(
        "local", "Run a three-node development cluster on this machine.", "dkv_cli.node.local"
    ),
    LazyCommand(
        "recover",
        "Recover data after a permanent loss of quorum.",
        "dkv_cli.node.recover",
    ),
    LazyCommand(
        "restore",
        "Restore a backup into a new cluster.",
        "dkv_cli.node.restore",
    ),
):
    dkv.add_command(subcommand)


def _reject_node_options(ctx: click.Context, params: dict[str, Any]) -> None:
    """Raise `UsageError` if a node option precedes a subcommand, which would ignore it."""
    if ctx.invoked_subcommand == "local" and ENV_FILE in ctx.meta:
        raise click.UsageError(
            "`dkv local` does not read --env-file or DKV_ENV_FILE; pass its settings as options, "
            "or export them"
        )
    for name in params:
        if ctx.get_parameter_source(name) is click.core.ParameterSource.COMMANDLINE:
            option = f"--{name.replace('_', '-')}"
            command = ctx.invoked_subcommand
            raise click.UsageError(
                f"{option} has no effect before `{command}`; put the subcommand first, "
                f"as in `dkv {command} [OPTIONS]`"
            )


def _reject_empty_identity(ctx: click.Context) -> None:
    """Refuse an empty value where the default would start another node, in a new cluster.

    Any other empty variable means unset, because that is how Compose passes on an unset one.
    """
    file = ctx.meta.get(ENV_FILE)
    for name in ("name", "data_dir", "initial_cluster"):
        variable = f"DKV_{name.upper()}"
        if ctx.get_parameter_source(name) is not _FROM_DEFAULT:
            if str(ctx.params[name]).strip():
                continue
            label = f"--{name.replace('_', '-')}"
        elif variable in os.environ:
            label = f"the environment variable {variable}"
        elif file and variable in file.values:
            label = f"{file.locations[variable]}: {variable}"
        else:
            continue
        raise Misconfigured(f"{label} is empty; give it a value, or remove it to use the default")


def _exit_with_error(error: DkvError | ActorCrashError, log_format: str = "text") -> None:
    """Report the error in the log format, and exit without waiting for the node's threads."""
    is_expected = isinstance(error, DkvError)
    code = getattr(error, "exit_code", ExitCode.MISCONFIGURED) if is_expected else 1
    sys.stdout.flush()
    if log_format == "json":
        log_event("error", "fatal", str(error))
    else:
        sys.stderr.write(f"dkv: {printable_lines(redact(str(error)))}\n")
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

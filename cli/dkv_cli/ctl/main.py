"""The entry point of `dkvctl`, and the table of its commands.

The root command takes the global options, which select a cluster.
"""

from functools import partial
from itertools import chain
from typing import Any

import click
lazy from click.shell_completion import get_completion_class

from dkv import __version__
from dkv._errors import DkvError
from dkv._input.variable_names import DKVCTL_SETTINGS
from dkv_cli.ctl.advice import add_cluster
from dkv_cli.ctl.options import CtlCommand, CtlGroup, add_global_options
from dkv_cli.ctl.suggestions import add_suggestion
from dkv_cli.entry_point import LazyCommand, Program, run
from dkv_cli.exit_codes import CommandError, Exit, to_command_error
from dkv_cli.output import COMPLETE_ADVICE


class Root(Program, CtlGroup):
    """The root command. It groups the help by topic and suggests equivalents of etcdctl syntax."""

    group_class = CtlGroup
    settings = DKVCTL_SETTINGS

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the global options, adding a suggestion to usage errors."""
        try:
            return super().parse_args(ctx, args.copy())
        except click.UsageError as error:
            raise add_suggestion(error, args) from None

    def resolve_command(self, ctx: click.Context, args: list[str]) -> Any:
        """Look up the subcommand, and save its name and arguments for `invoke`."""
        ctx.meta["command_line"] = tuple(args)
        return super().resolve_command(ctx, args)

    def invoke(self, ctx: click.Context) -> Any:
        """Run the subcommand. Add suggestions to usage errors, and the cluster to advice."""
        ctx.meta[COMPLETE_ADVICE] = partial(add_cluster, ctx)
        try:
            return super().invoke(ctx)
        except click.UsageError as error:
            raise add_suggestion(error, ctx.meta.get("command_line", ())) from None
        except CommandError as error:
            is_denied = error.exit_code == Exit.DENIED
            error.message = add_cluster(ctx, error.message, is_denied=is_denied)  # type: ignore[misc]
            raise

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the commands by section, followed by the global options."""
        width = max(map(len, self.commands))
        for heading, commands in COMMANDS_BY_SECTION.items():
            rows = [(f"{command.name:{width}}", command.short_help or "") for command in commands]
            with formatter.section(heading):
                formatter.write_dl(rows)
        click.Command.format_options(self, ctx, formatter)

    def convert_error(self, error: DkvError) -> Exception:
        """Map an exception from the library to a message and an exit code."""
        return to_command_error(error)


@click.group(cls=Root, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(__version__, prog_name="dkvctl", message="%(prog)s %(version)s")
def cli() -> None:
    """Read, write and manage a dkv cluster.

    Specify the cluster and your credentials with --bundle, or with --endpoint plus either --certs
    or --cert, --key and --cacert. To reuse these settings, save them with `dkvctl context save`.
    Global options may appear before or after the command, and can also be set through the listed
    environment variables.

    \b
    Examples:
      dkvctl put greeting hello
      dkvctl list config/ -o json
      dkvctl --bundle admin.dkvkey status

    \b
    Exit codes:
      0  success                              6    outcome unknown or lock lost
      2  usage error                          7    permission denied
      3  not found                            8    unhealthy
      4  condition failed or partial success  126  command cannot be run
      5  unavailable (nothing was applied)    127  command not found
                                              130  interrupted
    """


class _CompletionCommand(CtlCommand):
    def invoke(self, ctx: click.Context) -> Any:
        """Skip the check of the environment, because a shell runs this command at its start."""
        return click.Command.invoke(self, ctx)


@click.command(cls=_CompletionCommand, short_help="Print a shell completion script.")
@click.argument("shell", type=click.Choice(("bash", "zsh", "fish")))
def completion(shell: str) -> None:
    """Print the shell completion script for bash, zsh or fish.

    \b
    Example:
      dkvctl completion bash > ~/.local/share/bash-completion/completions/dkvctl
    """
    completion_class = get_completion_class(shell)
    assert completion_class is not None
    click.echo(completion_class(cli, {}, "dkvctl", "_DKVCTL_COMPLETE").source())


# The commands, under the headings and in the order of `dkvctl --help`.
COMMANDS_BY_SECTION: dict[str, tuple[click.Command, ...]] = {
    "Keys and values": (
        LazyCommand("get", "Print the value of a key.", "dkv_cli.ctl.commands.keys"),
        LazyCommand(
            "list",
            "List keys, optionally by prefix or range.",
            "dkv_cli.ctl.commands.list_keys",
            "list_keys",
        ),
        LazyCommand("put", "Set the value of a key.", "dkv_cli.ctl.commands.keys"),
        LazyCommand("set", "Alias for put.", "dkv_cli.ctl.commands.keys", "put"),
        LazyCommand(
            "edit", "Edit the value of a key in a text editor.", "dkv_cli.ctl.commands.edit"
        ),
        LazyCommand(
            "add", "Atomically increment or decrement a counter.", "dkv_cli.ctl.commands.keys"
        ),
        LazyCommand(
            "delete", "Delete a key, or all keys with a prefix.", "dkv_cli.ctl.commands.keys"
        ),
        LazyCommand(
            "copy", "Atomically copy keys to another prefix.", "dkv_cli.ctl.commands.copy_keys"
        ),
        LazyCommand(
            "move", "Atomically move keys to another prefix.", "dkv_cli.ctl.commands.copy_keys"
        ),
        LazyCommand(
            "apply",
            "Atomically make a prefix equal to a directory or file.",
            "dkv_cli.ctl.commands.apply",
        ),
        LazyCommand("txn", "Run an atomic transaction.", "dkv_cli.ctl.commands.txn"),
    ),
    "Watches and history": (
        LazyCommand(
            "watch",
            "Watch keys, and print changes or run a command.",
            "dkv_cli.ctl.commands.watch",
        ),
        LazyCommand(
            "history",
            "Show who changed a key or a prefix, and when.",
            "dkv_cli.ctl.commands.history",
        ),
        LazyCommand(
            "diff", "Compare keys between two revisions or times.", "dkv_cli.ctl.commands.history"
        ),
        LazyCommand(
            "revert",
            "Undo changes since a revision or time, or one author's.",
            "dkv_cli.ctl.commands.revert",
        ),
    ),
    "Locks, elections and leases": (
        LazyCommand(
            "lock", "Run a command while holding a distributed lock.", "dkv_cli.ctl.commands.lock"
        ),
        LazyCommand(
            "elect", "Campaign in a leader election, or observe one.", "dkv_cli.ctl.commands.lock"
        ),
        LazyCommand(
            "cron", "Run a command on a schedule, on one host.", "dkv_cli.ctl.commands.cron"
        ),
        LazyCommand(
            "schedule",
            "List, check, pause and trigger schedules.",
            "dkv_cli.ctl.commands.schedule",
        ),
        LazyCommand("queue", "Inspect and operate work queues.", "dkv_cli.ctl.commands.queue"),
        LazyCommand("lease", "Grant, renew, revoke and show leases.", "dkv_cli.ctl.commands.lease"),
    ),
    "Backup, import and export": (
        LazyCommand(
            "backup", "Back up continuously, and inspect backups.", "dkv_cli.ctl.commands.backup"
        ),
        LazyCommand(
            "snapshot",
            "Save and verify backups.",
            "dkv_cli.ctl.commands.snapshot",
        ),
        LazyCommand(
            "export",
            "Export keys and values to a JSON Lines file.",
            "dkv_cli.ctl.commands.export",
            "export_keys",
        ),
        LazyCommand(
            "import",
            "Import keys from a file or a directory.",
            "dkv_cli.ctl.commands.import_keys",
            "import_keys",
        ),
    ),
    "Monitoring": (
        LazyCommand("status", "Show the status of every node.", "dkv_cli.ctl.commands.status"),
        LazyCommand(
            "health", "Check whether the cluster is healthy.", "dkv_cli.ctl.commands.health"
        ),
        LazyCommand("top", "Show live load statistics for every node.", "dkv_cli.ctl.commands.top"),
        LazyCommand("tail", "Stream writes as they are committed.", "dkv_cli.ctl.commands.tail"),
        LazyCommand("df", "Show storage usage by key prefix.", "dkv_cli.ctl.commands.space"),
        LazyCommand(
            "monitor", "Serve metrics of queues and schedules.", "dkv_cli.ctl.commands.monitor"
        ),
        LazyCommand("dashboard", "Start the web dashboard.", "dkv_cli.ctl.commands.dashboard"),
    ),
    "Cluster administration": (
        LazyCommand(
            "member", "List, add, replace and remove members.", "dkv_cli.ctl.commands.member"
        ),
        LazyCommand("leader", "Show or transfer leadership.", "dkv_cli.ctl.commands.leader"),
        LazyCommand("compact", "Erase old values.", "dkv_cli.ctl.commands.compact"),
        LazyCommand("access", "Manage access control (RBAC).", "dkv_cli.ctl.commands.access"),
        LazyCommand(
            "certs", "Create, inspect, renew and revoke certificates.", "dkv_cli.ctl.commands.certs"
        ),
    ),
    "Testing and benchmarking": (
        LazyCommand(
            "check",
            "Check linearizability and replica consistency.",
            "dkv_cli.ctl.commands.check",
        ),
        LazyCommand("bench", "Measure throughput and latency.", "dkv_cli.ctl.commands.bench"),
    ),
    "Settings": (
        LazyCommand(
            "context",
            "Save connection settings and switch between clusters.",
            "dkv_cli.ctl.commands.context",
        ),
        completion,
    ),
}
add_global_options(cli)
for command in chain(*COMMANDS_BY_SECTION.values()):
    cli.add_command(command)


def main() -> None:
    """Run `dkvctl` and exit the process."""
    run(partial(cli, prog_name="dkvctl"))


if __name__ == "__main__":
    main()

"""The program `dkvctl`: read, write and manage a cluster from a terminal.

Owns: the commands' names, and the one place where an error becomes a sentence and an exit code.
"""

from functools import partial
from typing import Any

import click

from dkv import __version__
from dkv.cli.ctl.options import Group, SharedOptions, add_options
from dkv.cli.entry_point import Deferred, Program, run
from dkv.cli.exit_codes import ended
from dkv.errors import DkvError

# What users of other stores type, and what they find here.
_IN_ETCD = {
    "del": "Use: dkvctl delete KEY",
    "rm": "Use: dkvctl delete KEY",
    "ls": "Use: dkvctl list",
    "endpoint": "Use: dkvctl health, or dkvctl status",
    "move-leader": "Use: dkvctl leader transfer",
    "help": "Use: dkvctl --help, or dkvctl COMMAND --help",
    "version": "Use: dkvctl --version",
    "cp": "Use: dkvctl copy PREFIX TO",
    "mv": "Use: dkvctl move PREFIX TO",
}


class Root(Program, Group):
    group_class = Group

    def resolve_command(self, ctx: click.Context, args: list[str]) -> Any:
        if args[0] in _IN_ETCD:
            ctx.fail(f"There is no command '{args[0]}'. {_IN_ETCD[args[0]]}")
        return super().resolve_command(ctx, args)

    def conclude(self, error: DkvError) -> Exception:
        return ended(error)


@click.group(cls=Root, context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(__version__, prog_name="dkvctl", message="%(prog)s %(version)s")
def cli() -> None:
    """Read, write and manage a dkv cluster.

    Name the cluster and your certificate with --bundle; or with --endpoint, and --certs or --cert,
    --key and --cacert; or save these once as a context (`dkvctl context save`). These options may
    stand before or after the command's name; each can also be set by the variable beside it.

    Exit codes: 0 done, 2 wrong usage, 3 not found, 4 condition not met or partly done, 5 not done,
    6 unknown whether it was done (or a lock was lost), 7 denied, 8 unhealthy, 126 and 127 a program
    cannot be started or found, 130 interrupted.
    """


add_options(cli)
for deferred in (
    Deferred("put", "Set a key.", "dkv.cli.ctl.commands.keys"),
    Deferred("set", "The same as put.", "dkv.cli.ctl.commands.keys", "put"),
    Deferred("get", "Print the value of a key.", "dkv.cli.ctl.commands.keys"),
    Deferred("delete", "Delete a key, or all keys with a prefix.", "dkv.cli.ctl.commands.keys"),
    Deferred(
        "list",
        "List keys in order: all, a prefix, or a range.",
        "dkv.cli.ctl.commands.list_keys",
        "list_keys",
    ),
    Deferred("add", "Add to a value that is a number.", "dkv.cli.ctl.commands.keys"),
    Deferred("copy", "Copy all keys with a prefix, atomically.", "dkv.cli.ctl.commands.copy_keys"),
    Deferred(
        "move", "Rename all keys with a prefix, atomically.", "dkv.cli.ctl.commands.copy_keys"
    ),
    Deferred("txn", "Compare, then change several keys atomically.", "dkv.cli.ctl.commands.txn"),
    Deferred(
        "watch", "Print each change of keys, or run a command for it.", "dkv.cli.ctl.commands.watch"
    ),
    Deferred("lease", "Grant, renew, revoke and show leases.", "dkv.cli.ctl.commands.lease"),
    Deferred("lock", "Hold a lock while a command runs.", "dkv.cli.ctl.commands.lock"),
    Deferred("elect", "Lead while a command runs, or see who leads.", "dkv.cli.ctl.commands.lock"),
    Deferred("history", "Print the earlier values of a key.", "dkv.cli.ctl.commands.history"),
    Deferred(
        "diff", "Print how keys differ between two revisions.", "dkv.cli.ctl.commands.history"
    ),
    Deferred("revert", "Make keys what they were at a revision.", "dkv.cli.ctl.commands.history"),
    Deferred(
        "import",
        "Put many keys from a folder, a file or etcd.",
        "dkv.cli.ctl.commands.import_keys",
        "import_keys",
    ),
    Deferred(
        "export", "Write keys and values to a file.", "dkv.cli.ctl.commands.export", "export_keys"
    ),
    Deferred(
        "snapshot", "Back up a running cluster; verify a backup.", "dkv.cli.backup.snapshot_command"
    ),
    Deferred("member", "List, add, replace and remove members.", "dkv.cli.ctl.commands.member"),
    Deferred("leader", "Show or transfer leadership.", "dkv.cli.ctl.commands.leader"),
    Deferred("health", "Check whether the cluster is healthy.", "dkv.cli.ctl.commands.health"),
    Deferred("status", "Show the state of every node.", "dkv.cli.ctl.commands.status"),
    Deferred("tail", "Print each write as it happens.", "dkv.cli.ctl.commands.tail"),
    Deferred("top", "Show the load of every node, live.", "dkv.cli.ctl.commands.top"),
    Deferred("compact", "Delete old versions of keys.", "dkv.cli.ctl.commands.space"),
    Deferred("df", "Show how much space keys take.", "dkv.cli.ctl.commands.space"),
    Deferred("access", "Say who may read and write which keys.", "dkv.cli.ctl.commands.access"),
    Deferred("certs", "Make, check and revoke certificates and keys.", "dkv.cli.certs.command"),
    Deferred("context", "Save clusters by name, and choose one.", "dkv.cli.ctl.commands.context"),
    Deferred(
        "check",
        "Check a history or a running cluster for correctness.",
        "dkv.cli.check.command",
    ),
    Deferred(
        "conformance",
        "Test a client library against the protocol.",
        "dkv.cli.conformance.command",
    ),
    Deferred("bench", "Measure how fast the cluster is.", "dkv.cli.bench.command"),
    Deferred("dashboard", "Watch the cluster in a browser.", "dkv.cli.dashboard.command"),
):
    cli.add_command(deferred)


@cli.command(cls=SharedOptions)
@click.argument("shell", type=click.Choice(("bash", "zsh", "fish")))
def completion(shell: str) -> None:
    """Print the script that completes dkvctl commands in bash, zsh or fish.

    For bash: dkvctl completion bash > ~/.local/share/bash-completion/completions/dkvctl
    """
    from click.shell_completion import get_completion_class

    found = get_completion_class(shell)
    assert found is not None
    click.echo(found(cli, {}, "dkvctl", "_DKVCTL_COMPLETE").source())


def main() -> None:
    run(partial(cli, prog_name="dkvctl"))


if __name__ == "__main__":
    main()

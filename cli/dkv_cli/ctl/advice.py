"""Add the cluster to the commands that `dkvctl` advises, so that they cannot reach another one.

A pasted command sees the same variables and current context, but not the same options. So advice
repeats what the options have chosen. An undo or a copy may be pasted days later, or from the log
of a CI job, and so names its cluster however that was chosen.
"""

import os
import re
from contextlib import suppress
from pathlib import Path

import click

from dkv._errors import DkvError
from dkv_cli.ctl.options import GlobalOptions
lazy from dkv._host.files import inherited_descriptor
lazy from dkv._text.advice import quote_argument
lazy from dkv.client._config.bundle import load_bundle
lazy from dkv.client._config.contexts import Context
lazy from dkv.client._config.target import TargetOptions, find_target

_ADVICE = r"(?<=`)dkvctl [a-z][^`\n]*(?=`)"
_HAS_CLUSTER = r" --(bundle|context|endpoint) "
_NEEDS_NO_CLUSTER = (
    r"dkvctl (backup(?! run)|certs(?! revoke| rotate)|completion|context|snapshot(?! save))"
)
_OVERWRITES_KEYS = r"dkvctl (copy|revert) "
_NEEDS_ADMIN = r"dkvctl (access|backup|certs|compact|leader|member(?! list)|snapshot)\b"


def add_cluster(context: click.Context, message: str, *, is_denied: bool = False) -> str:
    """Return a message whose commands in backticks repeat the options that chose the cluster.

    Args:
        context: The context of the root command.
        message: The message.
        is_denied: Whether the message says that the user lacks a permission.
    """
    options: GlobalOptions | None = context.obj
    if not (options and options.used_target and "`dkvctl " in message):
        return message
    has_options = any(options.command_line_target())
    running = " ".join(["dkvctl", *context.meta["command_line"][:2]])
    is_admin = not is_denied and bool(re.match(_NEEDS_ADMIN, running))

    def complete(match: re.Match[str]) -> str:
        command = match[0]
        if re.match(_NEEDS_NO_CLUSTER, command) or re.search(_HAS_CLUSTER, command):
            return command
        if not (has_options or re.match(_OVERWRITES_KEYS, command)):
            return command
        # An admin has other credentials than the user who asks for help.
        is_for_user = is_admin or not re.match(_NEEDS_ADMIN, command)
        return name_cluster(options, command, with_credentials=is_for_user)

    return re.sub(_ADVICE, complete, message)


def name_cluster(options: GlobalOptions, command: str, *, with_credentials: bool = True) -> str:
    """Add the options with which a command reaches the cluster that `options` have connected to."""
    target = options.used_target
    assert target is not None
    words = []
    if with_credentials and target.name:
        words = ["--context", quote_argument(target.name, "NAME")]
    elif target.insecure:
        words = ["--insecure"]
    elif with_credentials:
        words = _spell_credentials(options, target)
    if not (with_credentials and _implies_endpoints(target)):
        words += ["--endpoint", quote_argument(",".join(target.endpoints), "HOST:PORT")]
    if " -- " in command:  # No option can follow.
        return " ".join(["dkvctl", *words, command.removeprefix("dkvctl ")])
    return " ".join([command, *words])


def _spell_credentials(options: GlobalOptions, target: Context) -> list[str]:
    """Return options with the absolute paths of the credentials, and never their text."""
    if not isinstance(target.bundle, str):
        # Whoever runs the command has the same variable, or else credentials of their own.
        return ["--bundle", "FILE"] if options.command_line_target().bundle else []
    words = []
    for name in ("bundle", "cert", "key", "cacert"):
        if path := getattr(target, name):
            words += [f"--{name}", quote_argument(Path(path), "FILE") if _lasts(path) else "FILE"]
    return words


def _implies_endpoints(target: Context) -> bool:
    """Return whether the target's context or bundle file leads to its endpoints."""
    with suppress(DkvError):
        if target.name:
            return find_target(TargetOptions(context=target.name)).endpoints == target.endpoints
        if isinstance(target.bundle, str) and _lasts(target.bundle):
            return load_bundle(target.bundle).endpoints == target.endpoints
    return False


def _lasts(path: str) -> bool:
    """Return whether another command could read a path, unlike that of a pipe."""
    return inherited_descriptor(Path(path), 0) is None and os.path.isfile(path)

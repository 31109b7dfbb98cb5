"""The options with which `dkvctl history` and `dkvctl backup log` select changes."""

from collections.abc import Callable
from functools import reduce
from typing import Any

import click

from dkv_cli.time_types import Time
from dkv_services.change_filter import ChangeFilter, EventKind


def change_filter_options[Command: Callable[..., Any]](time: Time) -> Callable[[Command], Command]:
    """Return a decorator that adds an option for each field of `ChangeFilter` but `prefix`."""
    options = [
        click.option("--author", metavar="NAME", help="Show only the changes by this client."),
        click.option(
            "--event",
            "events",
            type=click.Choice([kind.value for kind in EventKind]),
            multiple=True,
            help="Show only this kind of change. Can be repeated.",
        ),
        click.option(
            "--since",
            "since_ms",
            type=time,
            help="Start at this time, such as 2026-11-24T09:30:00Z, or 10m for ten minutes ago.",
        ),
        click.option("--until", "until_ms", type=time, help="Show no changes after this time."),
        click.option(
            "--since-revision",
            type=click.IntRange(0),
            metavar="N",
            help="Start after revision N, for example the newest that an earlier run printed.",
        ),
    ]
    return lambda command: reduce(lambda inner, option: option(inner), reversed(options), command)


def build_filter(**fields: Any) -> ChangeFilter:
    """Combine the options' values, or raise a usage error if they contradict each other."""
    wanted = ChangeFilter(**fields)
    if wanted.since_ms and wanted.until_ms and wanted.since_ms > wanted.until_ms:
        raise click.UsageError("--since is later than --until; swap the two times")
    return wanted

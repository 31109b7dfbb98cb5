"""`dkvctl member`: list the members of the cluster, and add, replace or remove them.

Owns: the commands, what is shown at each step, and how long to wait for a change. `--dry-run` is in
`preview`. Every command can be typed again after an interruption: it continues, or finds its
work done.
"""

import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import click

from dkv.admin.membership import preview
from dkv.admin.membership.preview import Step
from dkv.client import Client, RequestError
from dkv.errors import Code
from dkv.formatting.json_values import JsonObject
from dkv.formatting.text import format_count
from dkv.ids import check_name, parse_address
from dkv.limits import MAX_MEMBERS
from dkv.monitoring.member_probe import probe_members, send_probe_write
from dkv.security.files import read_file
from dkv_cli.ctl.member_set import MemberSetter
from dkv_cli.ctl.options import CtlGroup, GlobalOptions
from dkv_cli.exit_codes import CommandError, Exit
from dkv_cli.output import print_note, print_rows
from dkv_cli.parameter_types import FILE, Duration
from dkv_cli.progress import ProgressBar
from dkv_cli.prompts import confirm

_MEMBER = (
    "name",
    "role",
    "alive",
    "lag",
    "heard",
    "version",
    "peer_address",
    "client_address",
    "since",
)
_KNOWN_BY_LEADER = (
    "role",
    "promote",
    "disk",
    "since",
    "alive",
    "heard_ms",
    "match",
    "lag_entries",
    "lag_ms",
    "space_level",
    "stalled",
    "installing",
    "version",
)
_STEP = ("step", "voters", "majority", "alive", "survives", "writes")
_POLL_S = 0.3
_DECIDED_S = 30.0  # until it is known whether a member needs a new disk; it takes a second
_NO_LEADER = (Code.NO_LEADER, Code.NOT_LEADER, Code.TIMEOUT, Code.FORMING)

_force = click.option(
    "--force",
    is_flag=True,
    help="Make the change even if too few members are up to write afterwards.",
)
_dry_run = click.option(
    "--dry-run",
    is_flag=True,
    help="Show how many members may fail at each step, and change nothing.",
)
_wait = click.option(
    "--wait",
    "timeout_s",
    type=Duration(),
    default="5m",
    show_default=True,
    metavar="TIME",
    help="How long to wait for the new member to catch up; 0: do not wait.",
)


def _address(_ctx: click.Context, param: click.Parameter, text: str) -> str:
    """Check an address here, because nodes of an earlier version accept invalid ones. Returns it in
    the form that all members use."""
    return str(parse_address(text, param.opts[0])) if text.strip() else ""


_peer = click.option(
    "--peer-address",
    default="",
    metavar="HOST:PORT",
    callback=_address,
    help="Where the other members reach the node.",
)
_client = click.option(
    "--client-address",
    default="",
    metavar="HOST:PORT",
    callback=_address,
    help="Where clients reach the node.",
)


@click.group(cls=CtlGroup)
def member() -> None:
    """List the members of the cluster, and add, replace or remove them."""


@member.command(name="list")
@click.pass_obj
def list_members(global_options: GlobalOptions) -> None:
    """List the members as the leader sees them.

    LAG is how many committed log entries a member lacks, and for how long; HEARD is when the leader
    last heard from it. Without a leader, the list shows what one node knows.
    """
    with global_options.client() as kv:
        try:
            survey = kv.execute("member_list")
            rows = [_record(m) for m in survey["members"]]
            for warning in survey.get("warnings", ()):
                print_note(f"warning: {warning}")
        except RequestError as error:
            if error.code not in _NO_LEADER:
                raise
            print_note(f"no leader answers ({error}); this is what one node knows:")
            rows = [_record(dict.fromkeys(_KNOWN_BY_LEADER) | m) for m in kv.members()["members"]]
    print_rows(global_options.output_format, rows, _MEMBER, _cells)


def _record(found: dict[str, Any]) -> JsonObject:
    """A member for programs. A disk id is text, because many of them read numbers as doubles."""
    disk = found["disk"]
    version = found["version"]
    return {**found, "disk": f"{disk:016x}" if disk else None, "version": version or None}


def _cells(found: JsonObject) -> JsonObject:
    lag, ms, heard, since = (found[f] for f in ("lag_entries", "lag_ms", "heard_ms", "since"))
    return {
        **found,
        "lag": None
        if lag is None
        else f"{lag:,}" + (f" ({ms / 1000:.1f} s)" if lag and ms else ""),
        "heard": None if heard is None else f"{heard / 1000:.1f} s ago",
        "since": time.strftime("%Y-%m-%d %H:%M", time.localtime(since / 1000)) if since else None,
    }


# -- adding --------------------------------------------------------------------------------------
@member.command()
@click.argument("name")
@click.argument("peer_address", metavar="[HOST:PORT]", default="", callback=_address)
@_client
@click.option(
    "--learner",
    is_flag=True,
    help="Add it as a learner: it gets all data, but votes only after `dkvctl member promote`.",
)
@_wait
@_dry_run
@click.pass_obj
def add(
    global_options: GlobalOptions,
    name: str,
    peer_address: str,
    client_address: str,
    learner: bool,
    timeout_s: float,
    dry_run: bool,
) -> None:
    """Add the node NAME to the cluster.

    First make its certificate with `dkvctl certs node NAME`. This command then invites the node,
    prints how to start it, and waits until it has caught up and votes. HOST:PORT, the node's
    address for other members, is optional: the node reports it when it joins.

    To grow a cluster that started as a single node, first restart that node with
    --initial-cluster-state existing.

    If the command is interrupted, type it again to continue.
    """
    with global_options.client() as kv:
        survey = kv.execute("member_list")
        if not learner and preview.votes_already(survey, name):
            print_note(f"{name} is a voter already: nothing was changed")
            if not preview.votes(survey)[name].alive:
                message = f"if its disk is lost, type `dkvctl member replace {name}`"
                print_note(f"{name} does not answer: start it, or, {message}")
            return
        if dry_run:
            steps = preview.adding(survey, name, learner=learner)
            _show(global_options, survey, steps, preview.objection_to_adding(survey, name))
            return
        _invite(kv, survey, name, Place(peer_address, client_address), learner=learner)
        _await(kv, name, "learner" if learner else "voter", timeout_s)


def _member(survey: dict[str, Any], name: str) -> dict[str, Any]:
    found: dict[str, Any] | None = next((m for m in survey["members"] if m["name"] == name), None)
    if found is None:
        raise CommandError(f"{name} was removed meanwhile", Exit.UNMET)
    return found


class Place(NamedTuple):
    """The addresses of a new node, as far as they were typed."""

    peer: str
    client: str


def _invite(kv: Client, survey: dict[str, Any], name: str, place: Place, *, learner: bool) -> None:
    """Invite a node, unless it was invited before, and print how to start it."""
    if objection := preview.growth_problem(survey):
        raise CommandError(objection, Exit.UNMET)
    if preview.role_of(survey, name) not in ("learner", "invited"):
        fields = {"peer_address": place.peer, "client_address": place.client}
        survey = kv.execute("member_add", name=name, learner=learner, **fields)
    _say_how_to_start(survey, name, place)


def _say_how_to_start(survey: dict[str, Any], name: str, place: Place) -> None:
    found = _member(survey, name)
    if found["role"] == "learner" and found["alive"]:
        print_note(f"{name} has joined and is catching up")
        return
    invited = found["role"] == "invited"
    message = f"{name} is invited" if invited else f"A new disk may take the place of {name}'s disk"
    others = [m for m in survey["members"] if m["client_address"] and m["name"] != name]
    print_note(f"{message}. {how_to_start(name, [m['client_address'] for m in others], place)}")


def how_to_start(name: str, addresses: list[str], place: Place) -> str:
    """What the new node needs, in words. `addresses`: client addresses of other members."""
    host = parse_address(place.peer).host if place.peer else "HOST"
    return (
        "If it runs and waits, as a pod does, it joins now. Otherwise start it with an empty data "
        f"directory and the options of the other members, but with --name {name}.\n"
        f"  If these options do not give it an address, add --host {host}\n"
        "  If no node of --initial-cluster is a member any more, add "
        f"--join {','.join(addresses) or 'HOST:PORT'}"
    )


def _watch(kv: Client, timeout_s: float) -> Iterator[dict[str, Any]]:
    """Ask the leader for its view of the members, again and again for so long. Yields nothing while
    there is no leader."""
    until = time.monotonic() + timeout_s
    while time.monotonic() < until:
        try:
            survey = kv.execute("member_list")
        except RequestError as error:
            if error.code not in _NO_LEADER:
                raise
        else:
            yield survey
        time.sleep(_POLL_S)


def _await(kv: Client, name: str, role: str, timeout_s: float) -> None:
    """Wait until the member has the role, with a progress bar. Raises `Ended` after the timeout."""
    if not timeout_s:
        return
    with ProgressBar() as bar:
        bar.show(f"{name}: invited")
        for survey in _watch(kv, timeout_s):
            found = _member(survey, name)
            if found["role"] in (role, "leader") and not found["promote"]:
                print_note(f"{name} is a {role}")
                return
            lag = found["lag_entries"]
            behind = f", {format_count(lag, 'entry', 'entries')} behind" if lag else ""
            message = f"{name}: {found['role']}{behind}"
            bar.show(message, found["match"] or 0, survey["commit"] or None)
    raise CommandError(
        f"{name} is not a {role} after {timeout_s:.0f} s. Type the same command again to wait "
        f"longer. `dkvctl member list` shows its progress, `dkvctl member remove {name}` withdraws "
        "the invitation",
        Exit.UNMET,
    )


# -- all members at once -------------------------------------------------------------------------
@member.command(name="set")
@click.argument("names", nargs=-1, required=True)
@click.option("--no-wait", is_flag=True, help="Do not wait for the invited nodes to start.")
@click.option(
    "--wait",
    "timeout_s",
    type=Duration(0.001),
    default="5m",
    show_default=True,
    metavar="TIME",
    help="How long to wait for a leader, and then for the changes.",
)
@click.option("--yes", is_flag=True, help="Do not ask before members are removed.")
@_dry_run
@click.pass_obj
def set_members(
    global_options: GlobalOptions,
    names: tuple[str, ...],
    no_wait: bool,
    timeout_s: float,
    yes: bool,
    dry_run: bool,
) -> None:
    """Make the nodes NAMES the members of the cluster, and remove all others for good.

    It makes one change at a time: it invites the missing nodes, waits until they vote, and then
    removes the others. A leader hands over before it is removed. If too few voters would be up at
    any step, it changes nothing and exits with 4.

    If the command is interrupted, type it again to continue.
    """
    wanted = {check_name(name) for name in names}
    if len(wanted) > MAX_MEMBERS:
        raise click.UsageError(f"a cluster has at most {MAX_MEMBERS} members: give fewer names")
    with global_options.client() as kv:
        send_probe_write(kv, global_options.client_options())
        setter = MemberSetter(kv.execute, wanted, timeout_s, waits=not no_wait, say=print_note)
        plan = setter.plan()
        if dry_run:
            _show(global_options, plan.survey, plan.steps, plan.objection)
            return
        if plan.objection:
            raise CommandError(f"nothing was changed: {plan.objection}", Exit.UNMET)
        if plan.leaving and not yes:
            confirm(f"Remove {', '.join(plan.leaving)} for good?", "nothing was changed")
        setter.carry_out()


# -- other changes -------------------------------------------------------------------------------
class OneStep(NamedTuple):
    """A change that needs one request.

    `op`: the request; `steps` and `objection`: its preview; `is_done`: whether it was made before;
    `done`: the result, after the member's name."""

    op: str
    steps: Callable[[dict[str, Any], str], list[Step]]
    objection: Callable[[dict[str, Any], str], str]
    is_done: Callable[[dict[str, Any], str], bool]
    done: str

    def carry_out(
        self, global_options: GlobalOptions, name: str, *, force: bool, dry_run: bool
    ) -> None:
        with global_options.client() as kv:
            survey = probe_members(kv, global_options.client_options())
            if self.is_done(survey, name):
                print_note(f"{name} {self.done} already: nothing was changed")
                return
            if dry_run:
                objection = self.objection(survey, name)
                _show(global_options, survey, self.steps(survey, name), objection, force=force)
                return
            if not force and not self.objection(survey, name):
                preview.check_for_older_leader(survey, *self.steps(survey, name))
            kv.execute(self.op, name=name, force=force)
            print_note(f"{name} {self.done}")


_PROMOTION = OneStep(
    "member_promote",
    preview.promoting,
    preview.objection_to_promoting,
    preview.votes_already,
    "votes",
)
_REMOVAL = OneStep(
    "member_remove",
    preview.removing,
    preview.objection_to_changing,
    preview.was_removed,
    "is removed",
)


@member.command()
@click.argument("name")
@_force
@_dry_run
@click.pass_obj
def promote(global_options: GlobalOptions, name: str, force: bool, dry_run: bool) -> None:
    """Make the learner NAME a voter."""
    _PROMOTION.carry_out(global_options, name, force=force, dry_run=dry_run)


@member.command()
@click.argument("name")
@_force
@_dry_run
@click.pass_obj
def remove(global_options: GlobalOptions, name: str, force: bool, dry_run: bool) -> None:
    """Remove the member NAME from the cluster, for good.

    Its node ends, and can return only with an empty data directory and a new invitation.
    """
    _REMOVAL.carry_out(global_options, name, force=force, dry_run=dry_run)


@member.command()
@click.argument("name")
@_peer
@_client
@click.option("--certificate", type=FILE, help="The node's new certificate, if its key changes.")
@_dry_run
@click.pass_obj
def update(
    global_options: GlobalOptions,
    name: str,
    peer_address: str,
    client_address: str,
    certificate: Path | None,
    dry_run: bool,
) -> None:
    """Change the addresses or the certificate that the cluster has for the member NAME.

    A member that starts with a new address reports it to the others. This command is for the case
    that it cannot reach them.
    """
    text = read_file(certificate) if certificate else b""
    if not (peer_address or client_address or text):
        raise click.UsageError("give --peer-address, --client-address or --certificate")
    with global_options.client() as kv:
        if dry_run:
            survey = kv.execute("member_list")
            objection = preview.objection_to_changing(survey, name)
            _show(global_options, survey, preview.removing(survey, name)[:1], objection)
            return
        fields = {"peer_address": peer_address, "client_address": client_address}
        kv.execute("member_update", name=name, certificate=text, **fields)
        print_note(f"{name} is updated")


@member.command()
@click.argument("old")
@click.argument("new", default="")
@_peer
@_client
@_force
@_wait
@_dry_run
@click.pass_obj
def replace(
    global_options: GlobalOptions,
    old: str,
    new: str,
    peer_address: str,
    client_address: str,
    force: bool,
    timeout_s: float,
    dry_run: bool,
) -> None:
    """Replace the lost disk of the member OLD, or the member by the node NEW.

    With one name, the member may come back with an empty data directory; a node that waits with
    one joins at once. If its old disk is still there, the member keeps it, and nothing changes.

    With two names, NEW is invited, catches up and votes; then OLD is removed.

    If the command is interrupted, type it again to continue.
    """
    new = new or old
    if old != new and not timeout_s:
        raise click.UsageError(f"{old} is removed when {new} votes, so --wait cannot be 0")
    place = Place(peer_address, client_address)
    with global_options.client() as kv:
        survey = probe_members(kv, global_options.client_options())
        if preview.was_removed(survey, old) and preview.votes_already(survey, new):
            print_note(f"{new} votes and {old} is removed already: nothing was changed")
            return
        objection = preview.objection_to_changing(survey, old)
        if dry_run:
            if old != new:
                objection = objection or preview.growth_problem(survey)
            _show(
                global_options, survey, preview.replacing(survey, old, new), objection, force=force
            )
            return
        if objection:
            raise CommandError(objection, Exit.NOT_FOUND)
        if old == new:
            kv.execute("member_replace", name=old)
            if _needs_disk(kv, new, _member(survey, old)["disk"], place):
                _await(kv, new, "voter", timeout_s)
            return
        if not preview.votes_already(survey, new):
            _invite(kv, survey, new, place, learner=False)
            _await(kv, new, "voter", timeout_s)
    _REMOVAL.carry_out(global_options, old, force=force, dry_run=False)


def _needs_disk(kv: Client, name: str, disk: int, place: Place) -> bool:
    """Whether the member needs another disk than `disk`, or has got one; prints what to do. Waits
    for the answer, because a member that was killed a moment ago still counts as up."""
    for survey in _watch(kv, _DECIDED_S):
        found = _member(survey, name)
        if found["disk"] != disk:  # a node that waited has joined already
            return True
        if found["role"] in ("leader", "voter") and not found["promote"]:
            print_note(
                f"{name} is up and keeps its disk: nothing was replaced. To replace a disk that "
                f"works, stop {name} first"
            )
            return False
        if found["role"] in ("invited", "learner") or not found["alive"]:
            _say_how_to_start(survey, name, place)
            return True
    message = f"no leader reports the state of {name}: type the same command again"
    raise CommandError(message, Exit.UNAVAILABLE)


def _show(
    global_options: GlobalOptions,
    survey: dict[str, Any],
    steps: list[Step],
    objection: str,
    *,
    force: bool = False,
) -> None:
    """Print the preview of a change. Raises `Ended` if the leader would refuse it."""
    objection = objection or preview.objection(survey, steps, force=force)
    print_rows(global_options.output_format, [s.record() for s in steps], _STEP)
    if objection:
        raise CommandError(f"the change would be refused: {objection}", Exit.UNMET)
    least = preview.worst(steps)
    if least.spare < 0:
        print_note(f"nothing was changed; at the step '{least.what}', writes would be impossible")
    else:
        more = format_count(least.spare, "more member")
        print_note(f"nothing was changed; at the weakest step, '{least.what}', {more} may fail")

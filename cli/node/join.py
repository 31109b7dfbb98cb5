"""Joining a running cluster (`--join`): a new node asks at a member's client port to become one.

It uses its own certificate. Between the two requests, `introduce` and `join`, the node makes its
data directory (`dkv.actors.process.joining`).
"""

import time
from collections.abc import Mapping
from typing import Any, NoReturn

from dkv.actors.process.joining import Introduction
from dkv.actors.process.logger import Logger
from dkv.actors.reminder import Reminder
from dkv.actors.settings import Settings
from dkv.client import Client
from dkv.errors import Code, Denied, ExitCode, Fault, Misconfigured, RequestError
from dkv.ids import EVERYWHERE, Address, ClusterSeed
from dkv.limits import ClusterLimits
from dkv.release import THIS

_TIMEOUT_S = 5.0
_PAUSE_S = 1.0
_REFUSALS = frozenset(
    (
        Code.NOT_INVITED,
        Code.ANOTHER_DISK,
        Code.NEWER_NEEDED,
        Code.BAD_REQUEST,
        Code.UNSUPPORTED,
    )
)


class Joiner:
    """Asks the members named by `--join`, and repeats a request until one of them answers."""

    def __init__(self, settings: Settings, logger: Logger) -> None:
        self._settings, self._logger = settings, logger
        self._last_logged, self._reminder = "", Reminder(0)
        self._peer = self._reachable(settings.members, settings.listen_peer, "initial-cluster")
        self._client = self._reachable(
            settings.advertised, settings.listen_client, "advertise-nodes"
        )

    def _reachable(self, given: Mapping[str, Address], listening: Address, option: str) -> str:
        """The address at which others reach this node."""
        name = self._settings.name
        if name in given:
            return str(given[name])
        if listening.host in EVERYWHERE:
            raise Misconfigured(
                "this node listens on every interface, so the others need an address to reach it: "
                f"give --{option} {name}=HOST:{listening.port}"
            )
        return str(listening)

    # -- the two steps ---------------------------------------------------------------------------
    def introduce(self) -> Introduction:
        """What the cluster is and who its members are. Waits until a member answers."""
        found = self._ask("introduce")
        members = [m for m in found["members"] if m["name"] != self._settings.name]
        own = self._settings.name
        return Introduction(
            ClusterSeed(found["authority"], found["token"], tuple(found["names"]), found["salt"]),
            ClusterLimits(**found["limits"]),
            {m["name"]: m["peer_address"] for m in members} | {own: self._peer},
            {m["name"]: m["client_address"] for m in members} | {own: self._client},
            {m["name"]: m["key"] for m in members if m["key"]},
        )

    def join(self, disk: int) -> None:
        """Register this node with its new disk id. Waits until the cluster has agreed."""
        name = self._settings.name
        where = {"peer_address": self._peer, "client_address": self._client}
        self._ask("join", name=name, disk=disk, level=THIS.level, **where)
        self._say("info", f"{name} is a member now, as a learner until it has caught up")

    # -- asking ----------------------------------------------------------------------------------
    def _ask(self, op: str, **fields: Any) -> dict[str, Any]:
        """Repeat a request until it is answered. A refusal that waiting cannot change ends the
        node with `ExitCode.NOT_JOINED`."""
        while True:
            with self._connect() as client:
                try:
                    found: dict[str, Any] = client.ask(op, **fields)
                    return found
                except RequestError as error:
                    if isinstance(error, Denied) or error.code in _REFUSALS:
                        self._refused(error)
                    self._say("warning", f"not joined yet: {error}")
            time.sleep(_PAUSE_S)

    def _connect(self) -> Client:
        files, endpoints = self._settings.files, [str(a) for a in self._settings.join]
        if files is None:
            return Client(endpoints, insecure=True, timeout=_TIMEOUT_S)
        return Client(
            endpoints,
            cert=files.peer_cert,
            key=files.peer_key,
            cacert=files.trust,
            timeout=_TIMEOUT_S,
            role="node",
        )

    def _refused(self, error: RequestError) -> NoReturn:
        where = ", ".join(str(a) for a in self._settings.join)
        raise Fault(
            ExitCode.NOT_JOINED, f"the cluster at {where} does not let this node in: {error}"
        )

    def _say(self, severity: str, message: str) -> None:
        """Log a new message at once, and the same message again at growing intervals."""
        now_us = time.monotonic_ns() // 1_000
        if message != self._last_logged:
            self._last_logged, self._reminder = message, Reminder(now_us)
        elif not self._reminder.is_due(now_us):
            return
        self._logger.say(severity, "joining", message)

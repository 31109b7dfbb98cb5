"""An independent client, written from docs/protocol.md, as a driver for the conformance kit.

It can make typical mistakes of clients on purpose: `python -m tests.system.conformance.reference
FAULT...`. It must not import the library's client, because neither would reveal a mistake that they
share.
"""

import base64
import itertools
import json
import os
import random
import re
import stat
import struct
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgpack
import nacl.exceptions
import nacl.public
import nacl.signing
import zmq
from zmq.utils import z85 as zmq_z85

from tests.system.conformance.faults import has
from tests.system.conformance.recipes import COMMANDS, OFFERS, Failed, Recipes, Steps, after

Op = tuple[Any, ...]
Error = dict[str, Any]
TRY_S = 1.2
GRACE_S = 0.25
RENEW_S = 0.3
TOGETHER = 64
TOGETHER_BYTES = 128 * 1024
WINDOW = 1024
WRITES = ("put", "delete", "txn", "grant", "revoke")
MONITORED = (
    zmq.EVENT_HANDSHAKE_SUCCEEDED
    | zmq.EVENT_DISCONNECTED
    | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
    | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
    | zmq.EVENT_HANDSHAKE_FAILED_AUTH
    | zmq.EVENT_CONNECT_RETRIED
)


# -- files -----------------------------------------------------------------------------------------
class Unusable(Exception):
    """The credentials cannot be used; the text says why."""


def blocks(label: str, text: bytes) -> list[bytes]:
    pattern = rb"-----BEGIN %b-----(.*?)-----END %b-----" % ((label.encode(),) * 2)
    return [base64.b64decode(found) for found in re.findall(pattern, text, re.DOTALL)]


def z85(raw: bytes) -> bytes:
    return bytes(zmq_z85.encode(raw))


def read_secret(path: str, fault: str) -> bytes:
    if stat.S_IMODE(os.stat(path).st_mode) & 0o077 and not has(fault):
        raise Unusable(f"{path} can be read by others")
    return Path(path).read_bytes()


def read_bundle(path: str) -> tuple["Credentials", str]:
    """Return the credentials of a bundle, and its endpoints."""
    is_text = "-----BEGIN " in path and not has("takes_text_for_a_path")
    text = path.encode() if is_text else read_secret(path, "takes_open_bundles")
    certificate, key, trust = re.split(rb"(?<=-----\n)(?=#|-----BEGIN)", text, maxsplit=2)
    if has("presents_its_key"):
        certificate += key
    line = re.search(rb"^endpoints:(.*)$", text, re.MULTILINE)
    return Credentials(trust, certificate, key), line[1].decode().strip() if line else ""


def read_credentials() -> tuple["Credentials", str]:
    """Return the credentials that the environment names, and the endpoints of a bundle."""
    try:
        if "DKV_BUNDLE" in os.environ:
            return read_bundle(os.environ["DKV_BUNDLE"])
        trust = Path(os.environ["DKV_TRUST"]).read_bytes()
        certificate = Path(os.environ["DKV_CERTIFICATE"]).read_bytes()
        key = read_secret(os.environ["DKV_KEY"], "takes_open_keys")
        return Credentials(trust, certificate, key), ""
    except OSError as error:
        raise Unusable(error if has("quotes_unreadable_paths") else error.strerror) from None
    except (ValueError, IndexError):
        raise Unusable("the credentials are damaged") from None


class Credentials:
    def __init__(self, trust: bytes, certificate: bytes, key: bytes) -> None:
        self.certificate = certificate
        *_head, secret = msgpack.unpackb(blocks("DKV SECRET KEY", key)[0])
        self.secret = z85(secret)
        self.public = z85(bytes(nacl.public.PrivateKey(secret).public_key))
        if z85(msgpack.unpackb(blocks("DKV CERTIFICATE", certificate)[0][64:])[2]) != self.public:
            raise Unusable("the key does not match the certificate")
        self.server_keys = list(self._servers(trust))
        if not self.server_keys:
            raise Unusable("the trust file names no server that is valid now")

    def _servers(self, text: bytes) -> Iterator[bytes]:
        (blob,) = blocks("DKV AUTHORITY", text)
        _version, authority, *times = msgpack.unpackb(blob[64:])
        signer = nacl.signing.VerifyKey(authority)
        try:
            signer.verify(b"dkv authority 1\0" + blob[64:], blob[:64])
        except nacl.exceptions.BadSignatureError:
            if not has("trusts_any_authority"):
                raise Unusable("the trust file's authority has a wrong signature") from None
        if not times[0] <= time.time() <= times[1] and not has("trusts_old_authorities"):
            raise Unusable("the trust file's authority is not valid now")
        found = []
        for each in blocks("DKV CERTIFICATE", text):
            try:
                signer.verify(b"dkv certificate 1\0" + each[64:], each[:64])
            except nacl.exceptions.BadSignatureError:
                if not has("trusts_anybody"):
                    raise Unusable("the trust file holds a forged certificate") from None
            _version, _name, key, role, before, after, serial = msgpack.unpackb(each[64:])
            is_valid = before <= time.time() <= after or has("ignores_expiry")
            if (role == "server" or has("takes_any_role")) and is_valid:
                found.append((serial, key))
        return (z85(key) for _serial, key in sorted(found, reverse=True))


# -- a connection ----------------------------------------------------------------------------------
class Line:
    def __init__(self, context: Any, address: str, credentials: Credentials | None) -> None:
        self.address = address
        self.credentials = credentials
        self._context = context
        self.node = ""
        self.is_up = False
        self.why = "nothing answers there"
        self._turn = 0
        self.renew_at = 0.0
        self.open()

    def open(self) -> None:
        self.socket = self._context.socket(zmq.DEALER)
        self.socket.set(zmq.LINGER, -1 if has("lingers") else 0)
        self.socket.set(zmq.IMMEDIATE, 0 if has("lingers") else 1)
        self.socket.set(zmq.RECONNECT_IVL, 50)
        self.socket.set(zmq.RECONNECT_IVL_MAX, 500)
        self.socket.set(zmq.HANDSHAKE_IVL, 2_000)
        if has("takes_little"):
            self.socket.set(zmq.MAXMSGSIZE, 1_000_000)
        if self.credentials is not None:
            keys = self.credentials.server_keys
            self.socket.set(zmq.CURVE_PUBLICKEY, self.credentials.public)
            self.socket.set(zmq.CURVE_SECRETKEY, self.credentials.secret)
            self.socket.set(zmq.CURVE_SERVERKEY, keys[self._turn % len(keys)])
        self.monitor = self.socket.get_monitor_socket(MONITORED)
        self.socket.connect(f"tcp://{self.address}")

    def renew(self) -> None:
        """Open a new socket.

        libzmq gives up for good after some handshakes, and never changes a socket's key.
        """
        self._turn = self._turn + 1
        self.renew_at = 0.0
        self.close()
        self.open()

    def close(self) -> None:
        self.socket.disable_monitor()
        self.monitor.close(0)
        self.socket.close()


# -- calls and messages ----------------------------------------------------------------------------
class Call:
    """A line of the driver, or a request of the client itself. `only`: the one node to ask."""

    def __init__(self, op: Op, timeout_s: float, number: int = 0, only: Line | None = None) -> None:
        self.op = op
        self.number = number
        self.only = only
        self.deadline = time.monotonic() + timeout_s
        self.numbered = False
        self.is_over = False
        self.message: Message | None = None
        self.refusal: Error | None = None
        self.items: list[Any] = []
        self.outcome: dict[str, Any] = {}


class Message:
    """Operations that are sent together; in a session always the same ones. `line` is where an
    attempt is under way. `unsure`: an attempt had no answer."""

    def __init__(self, calls: list[Call], session: int = 0, first: int = 0, tries: int = 0) -> None:
        self.calls = calls
        self.session = session
        self.first = first
        self.tries = tries
        self.ops = [call.op for call in calls]
        self.line: Line | None = None
        self.avoid: Line | None = None
        self.id = 0
        self.wake_at = 0.0
        self.unsure = False
        for call in calls:
            call.message = self

    @property
    def open(self) -> list[Call]:
        return [call for call in self.calls if not call.is_over and call.message is self]

    @property
    def has_lost_calls(self) -> bool:
        """Whether a call has ended as rejected. Then the others need new numbers."""
        is_refused = self.session and self.tries and not self.unsure
        return bool(is_refused) and any(call.is_over for call in self.calls)

    @property
    def writes(self) -> bool:
        return self.ops[0][0] in WRITES

    @property
    def may_repeat(self) -> bool:
        return bool(self.session) or not self.writes or has("retries_sessionless")


class Client:
    def __init__(self, endpoints: list[str], credentials: Credentials | None) -> None:
        self.context = zmq.Context()
        self.credentials = credentials
        self.lines = [Line(self.context, address, credentials) for address in endpoints]
        self.calls: list[Call] = []
        self.messages: list[Message] = []
        self.attempts: dict[int, tuple[Message, float]] = {}  # id → when its patience ends
        self.presented: set[int] = set()
        self.ids = itertools.count(1)
        self.leader = ""
        self.turn = 0
        self.looked_at = 0.0
        self.session = 0
        self.next = 1
        self.session_ttl_s = 0.0
        self.used_at = 0.0
        self.opening: Call | None = None
        self.is_locked_out = False
        self.reloaded_at = 0  # messages with lower ids were sent with earlier credentials

    def _reload(self) -> None:
        """Switch to the credentials in the files, if they are valid and have changed."""
        old = self.credentials
        try:
            new = read_credentials()[0] if old else None
        except Unusable:
            if has("drops_credentials_on_a_failed_reload"):
                self.credentials = None
            return
        if old is None or new is None or vars(old) == vars(new):
            return
        if has("keeps_its_trust_file"):
            new.server_keys = old.server_keys
        self.credentials = new
        self.reloaded_at = next(self.ids)
        for line in self.lines:
            line.credentials = new
            if new.public != old.public and not has("keeps_connections_of_the_old_key"):
                line.is_up = False
                line.renew_at = time.monotonic()

    def begin(self, call: Call) -> Call:
        self.calls.append(call)
        if self.is_locked_out:
            self._fail(call, {"code": "denied", "words": "an earlier call was denied"}, "no")
        return call

    # -- from calls to messages --------------------------------------------------------------------
    def _gather(self) -> None:
        """Put new calls into messages: writes of the session together, and reads together."""
        new = [call for call in self.calls if call.message is None]
        numbered = [call for call in new if call.numbered]
        reads = [call for call in new if call.op[0] in ("get", "list", "status")]
        alone = [call for call in new if call not in numbered and call not in reads]
        self.messages += [Message([call]) for call in alone]
        is_up = any(line.is_up for line in self.lines)
        self.messages += [Message(some) for some in chunks(reads if is_up else [])]
        for some in chunks(numbered) if numbered and self._has_session() else ():
            lowest = min((m.first for m in self.messages if m.session == self.session), default=0)
            if lowest and self.next + len(some) - lowest > WINDOW and not has("knows_no_window"):
                break
            self.messages.append(Message(some, self.session, self.next))
            self.next += 0 if has("reuses_sequences") and self.next % 2 else len(some)
            self.used_at = time.monotonic()

    def _has_session(self) -> bool:
        """Whether there is a session to be used. If not, one is being opened."""
        idles = time.monotonic() - self.used_at > self.session_ttl_s / 2
        busy = any(message.session for message in self.messages)
        if self.session and idles and not busy and not has("trusts_idle_sessions"):
            self.session = 0
        if not self.session and (self.opening is None or self.opening.is_over):
            left_s = max(c.deadline for c in self.calls if c.numbered) - time.monotonic()
            self.opening = self.begin(Call(("open_session",), max(left_s - 0.05, 0.01)))
            self.messages.append(Message([self.opening]))
        return bool(self.session)

    def flush(self) -> None:
        now = time.monotonic()
        if self.calls and now - self.looked_at > 1.0:
            self.looked_at = now
            for line in self.lines:
                self._look_at(line)
        self._gather()
        self.messages = [message for message in self.messages if message.open]
        for message in self.messages:
            if message.line is None and message.wake_at <= now:
                if message.has_lost_calls and not has("repeats_what_was_rejected"):
                    for call in message.open:
                        call.message = None
                    continue
                message.line = self._choose(message)
                if message.line is not None:
                    self._post(message, message.line, now)

    def _look_at(self, line: Line) -> None:
        """Ask a node for its name, the leader, and the addresses of other members."""
        if line.is_up and not has("stays_ignorant"):
            self.begin(Call(("members",), 1.0, only=line))

    def _choose(self, message: Message) -> Line | None:
        only = message.calls[0].only
        up = [line for line in self.lines if line.is_up or has("lingers")]
        if only is not None or has("stays_with_one"):
            return only if only in up else self.lines[0] if self.lines[0] in up else None
        others = [line for line in up if line is not message.avoid] or up
        if not others:
            return None
        self.turn += 1
        leading = [line for line in others if line.node == self.leader != ""]
        return leading[0] if leading and message.writes else others[self.turn % len(others)]

    # -- sending -----------------------------------------------------------------------------------
    def _post(self, message: Message, line: Line, now: float) -> None:
        number = message.id = next(self.ids) % (2 if has("reuses_ids") else 2**63)
        longest = min if has("takes_the_first_deadline") else max
        left_s = longest(call.deadline for call in message.open) - now
        ttl_ms: Any = max(int(left_s * 1_000), 1)
        if has("forgets_the_deadline"):
            ttl_ms = 5_000
        if has("mistypes"):
            ttl_ms = float(ttl_ms)
        ops = message.ops
        if message.tries and has("changes_operations"):
            ops = [(*op[:2], b"again") for op in ops]
        if message.tries and has("splits_messages"):
            ops = ops[:1]
        waiting = [each.first for each in self.messages if each.session == message.session]
        lowest = message.first if has("forgets_what_is_open") else min(waiting)
        if has("keeps_lowest"):
            lowest = min(message.first, 1)
        if has("begins_at_zero"):
            lowest = 0
        message.tries += 1
        self.attempts[number] = message, now + (0.3 if has("loses_patience") else TRY_S)
        self._send(line, [2, number, message.session, message.first, lowest, ttl_ms, ops])

    def _send(self, line: Line, message: list[Any]) -> None:
        if has("speaks_another_version"):
            message[0] = 1
        try:
            line.socket.send(msgpack.packb(message), zmq.NOBLOCK)
        except zmq.Again:
            line.is_up = False

    def _present(self, line: Line) -> None:
        if self.credentials is not None:
            number = next(self.ids)
            self.presented.add(number)
            present = ("present", self.credentials.certificate)
            self._send(line, [2, number, 0, 0, 0, 5_000, [present]])

    # -- receiving ---------------------------------------------------------------------------------
    def watch(self, line: Line) -> None:
        event, _value = struct.unpack("=hi", line.monitor.recv_multipart()[0])
        if event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
            line.is_up = True
            line.why = "it does not answer"
            line.renew_at = 0.0
            if not has("never_presents"):
                self._present(line)
            self._look_at(line)
            return
        if event != zmq.EVENT_CONNECT_RETRIED:
            failed = event != zmq.EVENT_DISCONNECTED or not line.is_up
            if failed:
                line.why = "it does not prove the server key"
                self._reload()
            if failed and not has("keeps_its_socket") and not line.renew_at:
                line.renew_at = time.monotonic() + RENEW_S
        line.is_up = False
        for message in list(self.messages):
            if message.line is line:
                self._lost(message, "lost")

    def read(self, line: Line) -> None:
        frames = line.socket.recv_multipart()
        if has("expects_sense"):
            _version, *_replies = msgpack.unpackb(frames[0])
        if len(frames) != 1:
            return
        try:
            version, *replies = msgpack.unpackb(frames[0])
        except Exception:
            return
        if version != 2:
            return
        for reply in replies[:1] if has("reads_one_reply") else replies:
            if isinstance(reply, list) and len(reply) >= 5 and isinstance(reply[4], list):
                if has("knows_every_element") and len(reply) > 6:
                    raise SystemExit("a reply has an element that nobody knows")
                self._replied(line, *reply[:5])

    def _replied(
        self, line: Line, number: int, place: int, errors: Any, _revision: int, results: list[Any]
    ) -> None:
        triggers = (
            ("certificate_",) if has("reloads_only_after_expiry") else ("certificate_", "denied")
        )
        for error in errors or ():
            if error["code"].startswith(triggers):
                self._reload()
                if number < self.reloaded_at:
                    error["retry"] = "same"
        whole = [error for error in errors or () if error.get("place") is None]
        if number in self.presented:
            if whole and number > self.reloaded_at:
                self._refused_certificate(line, whole[0])
            return
        if has("takes_any_reply") and number not in self.attempts:
            number = max(self.attempts, default=0)
        if number not in self.attempts:
            return
        message, _due = self.attempts[number]
        if whole:
            is_late = number != message.id or message.line is None
            if not is_late and not (has("wants_places") and len(message.calls) > 1):
                self._refused(line, message, message.open, whole[0])
            return
        refused = {error["place"]: error for error in errors or ()}
        for at, result in enumerate(results, 0 if has("ignores_places") else place):
            call = message.calls[at]
            if refused and has("blames_all"):
                self._refused(line, message, [call], next(iter(refused.values())))
            elif call.is_over:
                continue
            elif at in refused:
                self._refused(line, message, [call], refused[at])
            else:
                self._settle(line, call, result)

    def _settle(self, line: Line, call: Call, result: Any) -> None:
        name, *given = call.op
        told: Any = {}
        if name == "members":
            line.node = result["node"]
            self.leader = result["leader"] or self.leader
            known = {line.address for line in self.lines}
            for member in result["members"] if not has("trusts_its_list") else ():
                if member["client_address"] not in known:
                    self.lines.append(
                        Line(self.context, member["client_address"], line.credentials)
                    )
        elif name == "open_session":
            self.session = result[0]
            self.next = 1
            self.used_at = time.monotonic()
            self.session_ttl_s = result[1] / 1_000
        elif not call.number:
            told = result
        elif name == "put":
            told = {"key_revision": result}
        elif name == "delete":
            told = {"deleted": int(result > 0), "key_revision": result}
        elif name == "get":
            names = ("value", "key_revision", "created", "version", "author")
            told = {"found": bool(result), **dict(zip(names, result or (), strict=False))}
        elif name == "status":
            told = {"node": result["node"]["name"]}
        elif name == "list":
            call.items += result[0]
            told = {"items": call.items}
            if result[2] and not has("stops_at_a_page"):
                call.op = (name, *given[:3], result[2])
                call.message = None
                return
        if has("counts_in_doubles") and call.number:
            told = {k: int(float(v)) if type(v) is int else v for k, v in told.items()}
        self._end(call, {"ok": told})

    # -- refusals ----------------------------------------------------------------------------------
    def _refused_certificate(self, line: Line, error: Error) -> None:
        if has("hopes_for_another_answer"):
            return
        if has("knows_no_revocation") and error["code"] == "denied":
            return
        for call in list(self.calls):
            if call.message is None or call.message.line in (line, None):
                self._fail(call, error, "no")

    def _refused(self, line: Line, message: Message, calls: list[Call], error: Error) -> None:
        code = error["code"]
        applied = error["applied"]
        retry = error["retry"]
        self.leader = error.get("leader") or self.leader
        if has("ignores_unknown"):
            applied = "no"
        if has("knows_every_code") and code.startswith("novel"):
            retry = "never"
        if code == "certificate_needed" and not has("never_presents_again"):
            self._present(line)
        if code == "denied" and has("takes_denied_for_revoked"):
            self.is_locked_out = True
        if code == "session_lost" and not has("keeps_its_session"):
            self.session = 0
            if has("takes_a_second_session"):
                for call in calls:
                    call.message = None
                return
        message.unsure |= applied == "unknown"
        is_settled = bool(message.session) and error.get("place") is not None
        is_vague = message.unsure and message.writes and not has("believes_the_last_attempt")
        may_repeat = retry != "never" and (message.may_repeat or not is_vague)
        if has("gives_up_at_once"):
            may_repeat = False
        if has("goes_on_for_ever") and retry == "never":
            is_settled = False
            may_repeat = True
        if (may_repeat and not is_settled) or code == "certificate_needed":
            for call in calls:
                call.refusal = error
            avoid = line if retry == "other" and not has("returns_to_the_same") else None
            self._again(message, calls, self._pause_s(message, retry), avoid)
            return
        if is_vague and applied == "no" and (not is_settled or has("doubts_answers")):
            applied = "unknown"
        for call in calls:
            self._fail(call, error, applied)

    def _pause_s(self, message: Message, retry: str) -> float:
        if has("never_waits"):
            return 0.0
        if has("hopes_for_another_answer"):
            return 0.4
        if has("waits_long"):
            return 0.6
        if retry in ("same", "other") and message.tries < 3:
            return 0.0
        longest = min(0.02 * 2 ** max(message.tries - 1, 0), 0.5)
        if has("waits_equally"):
            longest = 0.05
        if has("waits_evenly"):  # long enough that a busy machine does not spread the pauses
            return min(2 * longest, 0.5)
        return random.uniform(longest / 2, longest)

    def _again(
        self, message: Message, calls: list[Call], pause_s: float, avoid: Line | None
    ) -> None:
        """Send a message again later. Outside of a session only what is still open of it; replies
        to earlier attempts count all the same."""
        if not message.session and calls:
            unsure = message.unsure
            message = Message(calls, tries=message.tries)
            message.unsure = unsure
            self.messages.append(message)
        message.line = None
        message.avoid = avoid
        message.wake_at = time.monotonic() + pause_s

    def _lost(self, message: Message, code: str) -> None:
        """An attempt ended without an answer."""
        message.unsure = True
        if message.session and has("numbers_retries_anew"):
            for call in message.open:
                call.message = None
        elif message.may_repeat and not has("retries_nothing"):
            self._again(message, message.open, 0.0, message.line)
        elif code == "lost":
            for call in message.open:
                self._fail(call, {"code": code, "words": "the connection ended"}, "unknown")

    def _fail(self, call: Call, error: Error, applied: str) -> None:
        kind = "rejected" if applied == "no" else "uncertain"
        self._end(call, {"error": {**error, "class": kind, "applied": applied}})

    def _end(self, call: Call, outcome: dict[str, Any]) -> None:
        if not call.is_over:
            call.is_over = True
            call.outcome = outcome
            self.calls.remove(call)
            if call.number:
                say(call.number, outcome)

    # -- time --------------------------------------------------------------------------------------
    def tick(self) -> None:
        now = time.monotonic()
        for line in self.lines:
            if line.renew_at and line.renew_at <= now:
                line.renew()
        for number, (message, due) in list(self.attempts.items()):
            if all(call.is_over for call in message.calls):
                del self.attempts[number]
            elif due <= now and message.id == number and message.line is not None:
                self.attempts[number] = message, now + 60
                self._lost(message, "silence")
        for call in list(self.calls):
            is_sent = call.message is not None and call.message.line is not None
            grace_s = 5.0 if has("forgets_the_deadline") else GRACE_S if is_sent else 0.0
            if now >= call.deadline + grace_s:
                self._give_up(call, is_sent)

    def _give_up(self, call: Call, is_sent: bool) -> None:
        is_unsure = is_sent or (call.message is not None and call.message.unsure)
        if call.op[0] in WRITES and is_unsure and not has("believes_the_last_attempt"):
            self._fail(call, {"code": "timeout", "words": "no answer in time"}, "unknown")
            return
        why = "; ".join(sorted({line.why for line in self.lines}))
        why = "same words" if has("says_the_same") else why
        applied = "unknown" if has("doubts_refusals") else "no"
        self._fail(call, call.refusal or {"code": "lost", "words": why}, applied)

    def turn_once(self, poller: zmq.Poller) -> dict[Any, int]:
        self.flush()
        for line in self.lines:
            for socket in (line.socket, line.monitor):
                poller.register(socket, zmq.POLLIN)
        soonest = min((each.wake_at for each in self.messages if each.line is None), default=0.0)
        left_ms = int((soonest - time.monotonic()) * 1_000) + 1
        ready = dict(poller.poll(left_ms if 0 < left_ms < 10 else 10))
        for line in list(self.lines):
            socket = line.socket
            monitor = line.monitor
            if monitor in ready:
                self.watch(line)
            if socket in ready and line.socket is socket:
                self.read(line)
        self.tick()
        for socket in [s for s, _f in poller.sockets if not isinstance(s, int)]:
            poller.unregister(socket)
        return ready


def chunks(calls: list[Call]) -> Iterator[list[Call]]:
    """Divide calls into those of one message each."""
    some: list[Call] = []
    size = 0
    for call in calls:
        more = sum(len(part) for part in call.op if isinstance(part, bytes))
        is_full = len(some) == TOGETHER or size + more > TOGETHER_BYTES
        if some and is_full and not has("fills_messages"):
            yield some
            some = []
            size = 0
        some.append(call)
        size += more
    if some:
        yield some


def _hex(value: Any) -> Any:
    if isinstance(value, bytes):
        return value.hex()
    if isinstance(value, dict):
        return {k: _hex(v) for k, v in value.items()}
    return [_hex(v) for v in value] if isinstance(value, list | tuple) else value


# -- the driver ------------------------------------------------------------------------------------
def call_of(line: dict[str, Any], timeout_ms: int) -> Call:
    def sent(name: str) -> bytes:
        return bytes.fromhex(line.get(name) or "")

    name = line["op"]
    arguments: dict[str, tuple[Any, ...]] = {
        "put": (sent("key"), sent("value"), line.get("expected")),
        "delete": (sent("key"), line.get("expected")),
        "get": (sent("key"),),
        "list": (sent("start"), sent("end"), line.get("limit")),
        "status": (),
    }
    if line.get("prefix") is not None:
        prefix = sent("prefix")
        arguments["list"] = (prefix, after(prefix), *arguments["list"][2:])
    timeout_s = (line.get("timeout_ms") or timeout_ms) / 1_000
    call = Call((name, *arguments[name]), timeout_s, line["n"])
    call.numbered = name in WRITES and line.get("session") is not False
    return call


def say(number: int, outcome: dict[str, Any]) -> None:
    print(json.dumps({"n": number, **_hex(outcome)}), flush=True)


class Task:
    """Runs a recipe. `number` is the line that it answers, if any."""

    def __init__(self, steps: Steps[Any], number: int = 0) -> None:
        self.steps = steps
        self.number = number
        self.call: Call | None = None

    def advance(self, client: Client, timeout_ms: int) -> bool:
        """Take the next step, unless a call is under way. Returns whether more steps follow."""
        if self.call is not None and not self.call.is_over:
            return True
        outcome = self.call.outcome if self.call else {}
        self.call = None
        try:
            if "error" in outcome:
                op = self.steps.throw(Failed(outcome["error"]))
            else:
                op = self.steps.send(outcome.get("ok"))
        except StopIteration as stop:
            outcome = {"ok": stop.value}
        except Failed as failed:
            outcome = {"error": failed.error}
        else:
            if op is not None:
                self.call = client.begin(Call(op, timeout_ms / 1_000))
                self.call.numbered = op[0] in WRITES
            return True
        if self.number:
            say(self.number, outcome)
        return False


def refuse_all(why: str) -> None:
    for text in sys.stdin:
        error = {"class": "rejected", "code": "unusable", "applied": "no", "words": why}
        print(json.dumps({"n": json.loads(text)["n"], "error": error}), flush=True)


def serve(client: Client, timeout_ms: int) -> None:
    poller = zmq.Poller()
    poller.register(0, zmq.POLLIN)
    rest = b""
    is_open = True
    closing = None
    recipes = Recipes()
    releasing = None
    tasks: list[Task] = []
    while True:
        ready = client.turn_once(poller)
        while recipes.background:
            tasks.append(Task(recipes.background.pop()))
        tasks = [task for task in tasks if task.advance(client, timeout_ms)]
        is_busy = any(task.number or task is releasing for task in tasks)
        is_busy |= any(call.number or call is closing for call in client.calls)
        if not is_open and not is_busy:
            if closing is not None or not client.session or has("leaves_its_session"):
                break
            closing = client.begin(Call(("close_session", client.session), 0.5))
        if 0 in ready:
            data = os.read(0, 1 << 20)
            *lines, rest = (rest + data).split(b"\n")
            for text in lines:
                asked = json.loads(text)
                if asked["op"] in COMMANDS:
                    tasks.append(Task(recipes.carry_out(asked), asked["n"]))
                else:
                    client.begin(call_of(asked, timeout_ms))
            if not data:
                is_open = False
                releasing = Task(recipes.carry_out({"op": "release"}))
                tasks.append(releasing)
                poller.unregister(0)
    for line in client.lines:
        line.close()
    client.context.term()


def main() -> None:
    ready = {"ready": "reference 1", "outstanding": 2_000, "bundle": True, "offers": OFFERS}
    print(json.dumps(ready), flush=True)
    timeout_ms = int(os.environ["DKV_TIMEOUT_MS"])
    try:
        credentials = None
        endpoints = os.environ.get("DKV_ENDPOINTS", "")
        if not re.fullmatch(r"([\w.-]+:\d+,?)*", endpoints):
            raise Unusable("an endpoint must be host:port")
        if os.environ.get("DKV_INSECURE") != "1":
            credentials, bundled = read_credentials()
            endpoints = bundled if has("prefers_the_bundle") else endpoints or bundled
    except Unusable as error:
        refuse_all(str(error))
        return
    serve(Client(endpoints.split(","), credentials), timeout_ms)


if __name__ == "__main__":
    main()

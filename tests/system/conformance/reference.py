"""An independent client, written from docs/protocol.md, for testing the conformance kit.

    python -m tests.system.conformance.reference [FAULT...]

The program reads the kit's JSON commands from stdin. Each FAULT enables a deliberate bug that the
kit must detect. This module must not import `dkv.client`, or the two could share a bug unnoticed.

A recipe is a multi-step command, such as acquiring a lock.

An error's "retry" field says where or when to retry: on the "same" node, on an "other" node,
"later" or "never".
"""

import base64
import itertools
import json
import math
import os
import random
import re
import stat
import struct
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import msgpack
import nacl.exceptions
import nacl.public
import nacl.signing
import zmq
from zmq.utils import z85 as zmq_z85

from tests.system.conformance.faults import has_fault
from tests.system.conformance.recipes import (
    COMMANDS,
    OFFERS,
    OperationError,
    Recipe,
    Recipes,
    prefix_end,
)

Op = tuple[Any, ...]
Error = dict[str, Any]
ATTEMPT_TIMEOUT_S = 1.2
LINK_BYTES_PER_S = 1024 * 1024
REPLY_GRACE_S = 0.25
SILENCE_S = 0.25
PROBE_INTERVAL_S = 0.05
AVOID_S = 5.0
RECONNECT_DELAY_S = 0.3
AUTH_RETRY_S = 1.0
RELOAD_INTERVAL_S = 5.0
MAX_BATCH_CALLS = 64
MAX_BATCH_BYTES = 128 * 1024
SEQUENCE_WINDOW = 1024
SIGNATURE_BYTES = 64
WRITES = ("put", "delete", "txn", "lease_grant", "lease_revoke")
MONITORED_EVENTS = (
    zmq.EVENT_HANDSHAKE_SUCCEEDED
    | zmq.EVENT_DISCONNECTED
    | zmq.EVENT_HANDSHAKE_FAILED_NO_DETAIL
    | zmq.EVENT_HANDSHAKE_FAILED_PROTOCOL
    | zmq.EVENT_HANDSHAKE_FAILED_AUTH
    | zmq.EVENT_CONNECT_RETRIED
)


# -- files -----------------------------------------------------------------------------------------
class ConfigError(Exception):
    """The credentials or endpoints are invalid."""


def decode_pem_blocks(label: str, text: bytes) -> list[bytes]:
    pattern = rb"-----BEGIN %b-----(.*?)-----END %b-----" % ((label.encode(),) * 2)
    return [base64.b64decode(block) for block in re.findall(pattern, text, re.DOTALL)]


def z85(raw: bytes) -> bytes:
    return bytes(zmq_z85.encode(raw))


def read_secret(path: str, fault: str) -> bytes:
    if stat.S_IMODE(os.stat(path).st_mode) & 0o077 and not has_fault(fault):
        raise ConfigError(f"{path} can be read by others")
    return Path(path).read_bytes()


def read_bundle(path: str) -> tuple[Credentials, str]:
    """Return the credentials and the endpoints from a bundle."""
    is_text = "-----BEGIN " in path and not has_fault("treats_bundle_text_as_path")
    text = path.encode() if is_text else read_secret(path, "accepts_readable_bundle")
    certificate, key, trust = re.split(rb"(?<=-----\n)(?=#|-----BEGIN)", text, maxsplit=2)
    if has_fault("sends_secret_key"):
        certificate += key
    match = re.search(rb"^endpoints:(.*)$", text, re.MULTILINE)
    return Credentials(trust, certificate, key), match[1].decode().strip() if match else ""


def read_credentials() -> tuple[Credentials, str]:
    """Return the credentials that the environment names, and the endpoints of a bundle."""
    try:
        if "DKV_BUNDLE" in os.environ:
            return read_bundle(os.environ["DKV_BUNDLE"])
        trust = Path(os.environ["DKV_TRUST"]).read_bytes()
        certificate = Path(os.environ["DKV_CERTIFICATE"]).read_bytes()
        key = read_secret(os.environ["DKV_KEY"], "accepts_readable_key")
        return Credentials(trust, certificate, key), ""
    except OSError as error:
        raise ConfigError(
            error if has_fault("quotes_unreadable_paths") else error.strerror
        ) from None
    except ValueError, LookupError:
        raise ConfigError("the credentials are missing or corrupt") from None


def is_signed(blob: bytes, prefix: bytes, key: bytes) -> bool:
    try:
        nacl.signing.VerifyKey(key).verify(prefix + blob[SIGNATURE_BYTES:], blob[:SIGNATURE_BYTES])
    except nacl.exceptions.BadSignatureError:
        return False
    return True


def read_authorities(trust: bytes) -> Iterator[tuple[bytes, range]]:
    """Yield the key and the validity period of each CA."""
    for blob in decode_pem_blocks("DKV AUTHORITY", trust):
        _version, key, not_before, not_after = msgpack.unpackb(blob[SIGNATURE_BYTES:])
        if not is_signed(blob, b"dkv authority 1\0", key) and not has_fault("trusts_any_authority"):
            raise ConfigError("the trust file's authority has a wrong signature")
        yield key, range(not_before, not_after + 1)


class Certificate(NamedTuple):
    serial: int
    key: bytes
    is_server: bool
    is_valid_now: bool


class Credentials:
    def __init__(self, trust: bytes, certificate: bytes, key: bytes) -> None:
        self.certificate = certificate
        *_head, secret = msgpack.unpackb(decode_pem_blocks("DKV SECRET KEY", key)[0])
        self.secret = z85(secret)
        self.public = z85(bytes(nacl.public.PrivateKey(secret).public_key))
        self.authorities = dict(read_authorities(trust))
        own = self._parse(decode_pem_blocks("DKV CERTIFICATE", certificate)[0])
        if own.key != self.public or not own.is_valid_now:
            raise ConfigError("the certificate has expired, or does not match the key")
        pins = sorted(map(self._parse, decode_pem_blocks("DKV CERTIFICATE", trust)), reverse=True)
        if has_fault("checks_dates_of_pins"):
            pins = [pin for pin in pins if pin.is_valid_now]
        self.server_keys = [pin.key for pin in pins if pin.is_server]
        if not self.server_keys:
            raise ConfigError("the trust file names no server")

    def _parse(self, blob: bytes) -> Certificate:
        version, _name, key, role, start, end, serial = msgpack.unpackb(blob[SIGNATURE_BYTES:])
        if version != 2 and not has_fault("accepts_unknown_versions"):
            raise ConfigError("a certificate has an unknown version")
        prefix = b"dkv certificate 2\0"
        periods = [period for ca, period in self.authorities.items() if is_signed(blob, prefix, ca)]
        if not periods and not has_fault("accepts_forged_certificates"):
            raise ConfigError("a certificate is forged")
        if has_fault("accepts_expired_authority"):
            periods = []
        if not has_fault("ignores_expiry"):
            periods.append(range(start, end + 1))
        is_server = role == "server" or has_fault("ignores_server_role")
        return Certificate(serial, z85(key), is_server, all(int(time.time()) in p for p in periods))

    def verify_server(self, text: bytes, key: bytes) -> Error | None:
        error = {"code": "certificate_refused", "message": "invalid server certificate"}
        try:
            (server,) = map(self._parse, decode_pem_blocks("DKV CERTIFICATE", text))
        except ConfigError, ValueError:
            return error
        if not server.is_server or (server.key != key and not has_fault("ignores_presented_key")):
            return error
        return None if server.is_valid_now else {**error, "code": "certificate_expired"}


# -- a connection ----------------------------------------------------------------------------------
class Connection:
    def __init__(self, context: Any, address: str, credentials: Credentials | None) -> None:
        self.address = address
        self.credentials = credentials
        self._context = context
        self.node = ""
        self.term = 0
        self.avoid_until = 0.0
        self.is_up = False
        self.down_reason = "connection refused"
        self._key_index = 0
        self.reconnect_at = 0.0
        self.is_unreachable = False
        self.reset_authentication(math.inf)
        self.open()

    def reset_authentication(self, due: float) -> None:
        """Carry no requests until an `authenticate`, which is sent at `due`, has succeeded."""
        self.is_up = False
        self.authenticate_at = due
        self.authentication_id = 0
        self.authentication_error: Error | None = None

    def open(self) -> None:
        self.socket = self._context.socket(zmq.DEALER)
        self.socket.set(zmq.LINGER, 0)
        self.socket.set(zmq.IMMEDIATE, 1)
        self.socket.set(zmq.RECONNECT_IVL, 86_400_000)
        self.socket.set(zmq.HANDSHAKE_IVL, 2_000)
        if has_fault("limits_reply_size"):
            self.socket.set(zmq.MAXMSGSIZE, 1_000_000)
        if self.credentials is not None:
            keys = self.credentials.server_keys
            self.socket.set(zmq.CURVE_PUBLICKEY, self.credentials.public)
            self.socket.set(zmq.CURVE_SECRETKEY, self.credentials.secret)
            self.server_key = keys[self._key_index % len(keys)]
            self.socket.set(zmq.CURVE_SERVERKEY, self.server_key)
        self.monitor = self.socket.get_monitor_socket(MONITORED_EVENTS)
        self.socket.connect(f"tcp://{self.address}")

    def reconnect(self) -> None:
        """Replace the socket, and try the next trusted server key."""
        self._key_index = self._key_index + 1
        self.reconnect_at = 0.0
        self.close()
        self.open()

    def close(self) -> None:
        self.socket.disable_monitor()
        self.monitor.close(0)
        self.socket.close()


# -- calls and messages ----------------------------------------------------------------------------
class Call:
    """One operation, from its submission until its outcome.

    Attributes:
        call_id: The id of the kit's command, or 0 for an internal call.
        pinned_connection: If set, the call must use this connection.
        sequenced: Whether the call is a write that gets a sequence number in the session.
        items: The list items received so far.
    """

    def __init__(
        self,
        op: Op,
        timeout_s: float,
        call_id: int = 0,
        pinned_connection: Connection | None = None,
    ) -> None:
        self.op = op
        self.call_id = call_id
        self.pinned_connection = pinned_connection
        self.deadline = time.monotonic() + timeout_s
        self.sequenced = False
        self.is_done = False
        self.message: Message | None = None
        self.last_error: Error | None = None
        self.items: list[Any] = []
        self.outcome: dict[str, Any] = {}


class Message:
    """A batch of calls. Within a session, every retry must contain the same operations.

    Attributes:
        first_sequence: The sequence number of the first operation.
        connection: The connection on which an attempt is in flight, if any.
        avoid: A connection that the next attempt should not use.
        outcome_unknown: Whether an earlier attempt may have been applied.
    """

    def __init__(
        self, calls: list[Call], session: int = 0, first_sequence: int = 0, tries: int = 0
    ) -> None:
        self.calls = calls
        self.session = session
        self.first_sequence = first_sequence
        self.tries = tries
        self.ops = [call.op for call in calls]
        self.connection: Connection | None = None
        self.avoid: Connection | None = None
        self.id = 0
        self.sent_at = 0.0
        self.sent_bytes = 0
        self.retry_at = 0.0
        self.outcome_unknown = False
        for call in calls:
            call.message = self

    @property
    def pending_calls(self) -> list[Call]:
        return [call for call in self.calls if not call.is_done and call.message is self]

    @property
    def has_rejected_calls(self) -> bool:
        """Whether a call was reported as not applied, so the others must be resent without it."""
        is_rejected = self.session and self.tries and not self.outcome_unknown
        return bool(is_rejected) and any(call.is_done for call in self.calls)

    @property
    def is_write(self) -> bool:
        return self.ops[0][0] in WRITES

    @property
    def may_retry(self) -> bool:
        return bool(self.session) or not self.is_write or has_fault("retries_sessionless")


class Attempt(NamedTuple):
    message: Message
    deadline: float


class Client:
    def __init__(self, endpoints: list[str], credentials: Credentials | None) -> None:
        self.context = zmq.Context()
        self.credentials = credentials
        self.connections = [Connection(self.context, address, credentials) for address in endpoints]
        self.calls: list[Call] = []
        self.messages: list[Message] = []
        self.attempts: dict[int, Attempt] = {}  # Keyed by message id.
        self.reload_at = 0.0
        self.ids = itertools.count(1)
        self.leader = ""
        self.round_robin = 0
        self.members_requested_at = 0.0
        self.session = 0
        self.next_sequence = 1
        self.session_ttl_s = 0.0
        self.session_used_at = 0.0
        self.open_session_call: Call | None = None
        self.is_locked_out = False
        self.reload_message_id = 0  # Messages with lower ids used the previous credentials.

    def _reload(self) -> None:
        """Switch to the credentials in the files, if they are valid and have changed."""
        old = self.credentials
        try:
            new = read_credentials()[0] if old else None
        except ConfigError:
            if has_fault("drops_credentials_on_a_failed_reload"):
                self.credentials = None
            return
        if old is None or new is None or vars(old) == vars(new):
            return
        if has_fault("keeps_its_trust_file"):
            new.server_keys = old.server_keys
        self.credentials = new
        self.reload_message_id = next(self.ids)
        for connection in self.connections:
            connection.credentials = new
            is_stale = new.public != old.public and not has_fault(
                "keeps_connections_of_the_old_key"
            )
            if connection.server_key not in new.server_keys:
                is_stale |= not has_fault("keeps_unpinned_connections")
            if is_stale:
                connection.reset_authentication(math.inf)
                connection.reconnect_at = time.monotonic()
            elif connection.authentication_id:
                connection.reset_authentication(0.0)

    def submit(self, call: Call) -> Call:
        self.calls.append(call)
        if self.is_locked_out:
            self._fail(call, {"code": "denied", "message": "an earlier call was denied"}, "no")
        return call

    # -- from calls to messages --------------------------------------------------------------------
    def _batch_calls(self) -> None:
        """Put new calls into messages: writes of the session together, and reads together."""
        new = [call for call in self.calls if call.message is None]
        sequenced = [call for call in new if call.sequenced]
        reads = [call for call in new if call.op[0] in ("get", "list", "status")]
        unbatched = [call for call in new if call not in sequenced and call not in reads]
        self.messages += [Message([call]) for call in unbatched]
        is_up = any(connection.is_up for connection in self.connections)
        self.messages += [Message(batch) for batch in split_batches(reads if is_up else [])]
        for batch in split_batches(sequenced) if sequenced and self._ensure_session() else ():
            lowest_pending = min(
                (m.first_sequence for m in self.messages if m.session == self.session), default=0
            )
            if (
                lowest_pending
                and self.next_sequence + len(batch) - lowest_pending > SEQUENCE_WINDOW
                and not has_fault("ignores_sequence_window")
            ):
                break
            self.messages.append(Message(batch, self.session, self.next_sequence))
            self.next_sequence += (
                0 if has_fault("reuses_sequences") and self.next_sequence % 2 else len(batch)
            )
            self.session_used_at = time.monotonic()

    def _ensure_session(self) -> bool:
        """Return whether a session is ready, and start opening one if not."""
        is_idle = time.monotonic() - self.session_used_at > self.session_ttl_s / 2
        busy = any(message.session for message in self.messages)
        if self.session and is_idle and not busy and not has_fault("trusts_idle_sessions"):
            self.session = 0
        if not self.session and (self.open_session_call is None or self.open_session_call.is_done):
            remaining_s = max(c.deadline for c in self.calls if c.sequenced) - time.monotonic()
            self.open_session_call = self.submit(
                Call(("open_session",), max(remaining_s - 0.05, 0.01))
            )
            self.messages.append(Message([self.open_session_call]))
        return bool(self.session)

    def flush(self) -> None:
        now = time.monotonic()
        silent = {message.connection for message in self._overdue_at_leader()}
        if self.calls and now - self.members_requested_at > (PROBE_INTERVAL_S if silent else 1.0):
            self.members_requested_at = now
            for connection in self.connections:
                if connection not in silent:
                    self._request_members(connection)
        self._batch_calls()
        self.messages = [message for message in self.messages if message.pending_calls]
        for message in self.messages:
            if message.connection is None and message.retry_at <= now:
                if message.has_rejected_calls and not has_fault("resends_rejected_calls"):
                    for call in message.pending_calls:
                        call.message = None
                    continue
                message.connection = self._choose_connection(message)
                if message.connection is not None:
                    self._send_attempt(message, message.connection, now)

    def _overdue_at_leader(self) -> list[Message]:
        """Return the messages to which the leader should have replied by now."""
        return [
            message
            for message in self.messages
            if message.connection is not None
            and message.connection.node == self.leader != ""
            and time.monotonic() - message.sent_at > SILENCE_S
            and any(call.op[0] != "watch" for call in message.pending_calls)
        ]

    def _learn_leader(self, connection: Connection, leader: str, term: int) -> None:
        """Record a node's report, and move the overdue messages if the leader has changed."""
        is_stale = any(other.is_up and other.term > term for other in self.connections)
        if not leader or (is_stale and not has_fault("ignores_terms")):
            return
        connection.term = term
        if leader != self.leader and not has_fault("waits_for_deposed_leader"):
            for message in self._overdue_at_leader():
                if message.connection and not has_fault("reads_from_deposed_leader"):
                    message.connection.avoid_until = time.monotonic() + AVOID_S
                self._handle_lost_attempt(message, "timeout")
        self.leader = leader

    def _request_members(self, connection: Connection) -> None:
        """Ask a node for its name, the leader, and the addresses of other members."""
        if connection.is_up and not has_fault("never_requests_members"):
            self.submit(Call(("members",), 1.0, pinned_connection=connection))

    def _choose_connection(self, message: Message) -> Connection | None:
        pinned_connection = message.calls[0].pinned_connection
        up = [connection for connection in self.connections if connection.is_up]
        if pinned_connection is not None or has_fault("never_fails_over"):
            if pinned_connection in up:
                return pinned_connection
            return self.connections[0] if self.connections[0] in up else None
        others = [connection for connection in up if connection is not message.avoid] or up
        others = [other for other in others if other.avoid_until <= time.monotonic()] or others
        if not others:
            return None
        self.round_robin += 1
        leading = [connection for connection in others if connection.node == self.leader != ""]
        return (
            leading[0] if leading and message.is_write else others[self.round_robin % len(others)]
        )

    # -- sending -----------------------------------------------------------------------------------
    def _send_attempt(self, message: Message, connection: Connection, now: float) -> None:
        message_id = next(self.ids)
        if has_fault("reuses_ids"):
            message_id = 2**32 + message_id % 2  # Never the id of an `authenticate` request.
        message.id = message_id
        message.sent_at = now
        aggregate = min if has_fault("uses_shortest_deadline") else max
        remaining_s = aggregate(call.deadline for call in message.pending_calls) - now
        ttl_ms: Any = max(int(remaining_s * 1_000), 1)
        if has_fault("forgets_the_deadline"):
            ttl_ms = 5_000
        if has_fault("sends_float_ttl"):
            ttl_ms = float(ttl_ms)
        ops = message.ops
        if message.tries and has_fault("changes_operations"):
            ops = [(*op[:2], b"again") for op in ops]
        if message.tries and has_fault("splits_messages"):
            ops = ops[:1]
        pending_sequences = [
            other.first_sequence for other in self.messages if other.session == message.session
        ]
        lowest_pending = (
            message.first_sequence if has_fault("advances_lowest_early") else min(pending_sequences)
        )
        if has_fault("never_advances_lowest"):
            lowest_pending = min(message.first_sequence, 1)
        if has_fault("sends_lowest_zero"):
            lowest_pending = 0
        message.tries += 1
        timeout_s = 0.3 if has_fault("times_out_early") else ATTEMPT_TIMEOUT_S
        message.sent_bytes = len(msgpack.packb(ops))
        if not has_fault("ignores_bytes_in_flight"):
            bytes_in_flight = sum(other.sent_bytes for other in self.messages if other.connection)
            timeout_s += bytes_in_flight / LINK_BYTES_PER_S
        self.attempts[message_id] = Attempt(message, now + timeout_s)
        self._send(
            connection,
            [3, message_id, message.session, message.first_sequence, lowest_pending, ttl_ms, ops],
        )

    def _send(self, connection: Connection, message: list[Any]) -> None:
        if has_fault("wrong_protocol_version"):
            message[0] = 1
        try:
            connection.socket.send(msgpack.packb(message), zmq.NOBLOCK)
        except zmq.Again:
            connection.is_up = False

    def _authenticate(self, connection: Connection) -> None:
        if self.credentials is not None:
            connection.reset_authentication(time.monotonic() + AUTH_RETRY_S)
            connection.is_up = has_fault("sends_before_verifying")
            connection.authentication_id = next(self.ids)
            # The `authenticate` operation sends the client's certificate to the node.
            auth = ("authenticate", self.credentials.certificate)
            self._send(connection, [3, connection.authentication_id, 0, 0, 0, 5_000, [auth]])

    def _handle_authentication(self, connection: Connection, errors: Any, results: Any) -> None:
        assert connection.credentials is not None
        if errors:
            error = errors[0]
        else:
            text = results[0].get("server_certificate", b"")
            error = connection.credentials.verify_server(text, connection.server_key)
        connection.authentication_error = error
        connection.is_up = error is None
        self._request_members(connection)

    def _maintain_credentials(self, now: float) -> None:
        is_due = now >= self.reload_at and not has_fault("reloads_only_after_errors")
        if is_due or (self.calls and any(c.authentication_error for c in self.connections)):
            self.reload_at = now + RELOAD_INTERVAL_S
            self._reload()
        for connection in self.connections:
            if not connection.is_up and connection.authenticate_at <= now:
                self._authenticate(connection)
        errors = [c.authentication_error for c in self.connections if not c.is_unreachable]
        if errors and errors[0] and (all(errors) or has_fault("fails_after_one_node")):
            self._handle_certificate_error(errors[0])

    # -- receiving ---------------------------------------------------------------------------------
    def handle_socket_event(self, connection: Connection) -> None:
        event, _value = struct.unpack("=hi", connection.monitor.recv_multipart()[0])
        connection.is_unreachable = event == zmq.EVENT_CONNECT_RETRIED and (
            connection.is_unreachable or not connection.reconnect_at
        )
        if event == zmq.EVENT_HANDSHAKE_SUCCEEDED:
            connection.is_up = True
            connection.term = 0
            connection.down_reason = "no reply"
            if not has_fault("never_authenticates"):
                self._authenticate(connection)
            self._request_members(connection)
            return
        if event != zmq.EVENT_CONNECT_RETRIED and not connection.is_up:
            connection.down_reason = "handshake failed: the server key is not trusted"
            if not has_fault("blames_only_the_key"):
                connection.down_reason += ", or this is a proxy without a backend"
            self._reload()
        if not has_fault("never_recreates_socket") and not connection.reconnect_at:
            connection.reconnect_at = time.monotonic() + RECONNECT_DELAY_S
        connection.reset_authentication(math.inf)
        for message in list(self.messages):
            if message.connection is connection:
                self._handle_lost_attempt(message, "connection_lost")

    def read(self, connection: Connection) -> None:
        frames = connection.socket.recv_multipart()
        if has_fault("crashes_on_garbage"):
            _version, *_replies = msgpack.unpackb(frames[0])
        if len(frames) != 1:
            return
        try:
            version, *replies = msgpack.unpackb(frames[0])
        except Exception:
            return
        if version != 3:
            return
        for reply in replies[:1] if has_fault("reads_one_reply") else replies:
            if isinstance(reply, list) and len(reply) >= 5 and isinstance(reply[4], list):
                if has_fault("rejects_unknown_fields") and len(reply) > 6:
                    raise SystemExit("unknown field in a reply")
                self._handle_reply(connection, *reply[:5])

    def _handle_reply(
        self,
        connection: Connection,
        message_id: int,
        first_index: int,
        errors: Any,
        _revision: int,
        results: list[Any],
    ) -> None:
        if not errors and not results:
            self._handle_notice(message_id)
            return
        reload_code_prefixes = (
            ("certificate_",)
            if has_fault("reloads_only_after_expiry")
            else ("certificate_", "denied")
        )
        for error in errors or ():
            if error["code"].startswith(reload_code_prefixes):
                self._reload()
                if message_id < self.reload_message_id:
                    error["retry"] = "same"
        message_errors = [error for error in errors or () if error.get("op_index") is None]
        if 0 < connection.authentication_id == message_id:
            self._handle_authentication(connection, errors, results)
            return
        if has_fault("ignores_reply_id") and message_id not in self.attempts:
            message_id = max(self.attempts, default=0)
        if message_id not in self.attempts:
            return
        message = self.attempts[message_id].message
        if message_errors:
            is_late = message_id != message.id or message.connection is None
            if not is_late and not (has_fault("ignores_batch_errors") and len(message.calls) > 1):
                self._handle_error(connection, message, message.pending_calls, message_errors[0])
            return
        errors_by_index = {error["op_index"]: error for error in errors or ()}
        for index, result in enumerate(
            results, 0 if has_fault("ignores_reply_index") else first_index
        ):
            call = message.calls[index]
            if errors_by_index and has_fault("fails_entire_batch"):
                self._handle_error(
                    connection, message, [call], next(iter(errors_by_index.values()))
                )
            elif call.is_done:
                continue
            elif index in errors_by_index:
                self._handle_error(connection, message, [call], errors_by_index[index])
            else:
                self._handle_result(connection, call, result)

    def _handle_notice(self, message_id: int) -> None:
        """Restart an attempt's timeout. Only that of a message's latest attempt has any effect."""
        if message_id not in self.attempts or has_fault("ignores_notices"):
            return
        message = self.attempts[message_id].message
        now = time.monotonic()
        if has_fault("accepts_notices_of_earlier_attempts"):
            message = message.calls[0].message or message
            message_id = message.id
        self.attempts[message_id] = Attempt(message, now + ATTEMPT_TIMEOUT_S)
        if has_fault("counts_notices_as_replies"):
            message.sent_at = now
        if has_fault("extends_deadline_after_notice"):
            for call in message.calls:
                call.deadline = max(call.deadline, now + ATTEMPT_TIMEOUT_S)

    def _handle_result(self, connection: Connection, call: Call, result: Any) -> None:
        name, *arguments = call.op
        fields: Any = {}
        if name == "members":
            connection.node = result["node"]
            self._learn_leader(connection, result["leader"], result["term"])
            known = {connection.address for connection in self.connections}
            for member in result["members"] if not has_fault("ignores_discovered_members") else ():
                if member["client_address"] not in known:
                    self.connections.append(
                        Connection(self.context, member["client_address"], connection.credentials)
                    )
        elif name == "open_session":
            self.session, ttl_ms, *_ = result
            self.next_sequence = 1
            self.session_used_at = time.monotonic()
            self.session_ttl_s = ttl_ms / 1_000
        elif not call.call_id:
            fields = result
        elif name == "put":
            fields = {"mod_revision": result}
        elif name == "delete":
            fields = {"deleted": int(result > 0), "mod_revision": result}
        elif name == "get":
            names = ("value", "mod_revision", "create_revision", "version", "author")
            fields = {"found": bool(result), **dict(zip(names, result or (), strict=False))}
        elif name == "status":
            fields = {"node": result["node"]["name"]}
        elif name == "list":
            items, _count, token, *_ = result
            call.items += items
            fields = {"items": call.items}
            if token and not has_fault("reads_only_first_page"):
                call.op = (name, *arguments[:3], token)
                call.message = None
                return
        if has_fault("rounds_ints_to_doubles") and call.call_id:
            fields = {k: int(float(v)) if type(v) is int else v for k, v in fields.items()}
        self._finish(call, {"ok": fields})

    # -- errors and retries ------------------------------------------------------------------------
    def _handle_certificate_error(self, error: Error) -> None:
        if has_fault("retries_rejected_certificate"):
            return
        if has_fault("ignores_revocation") and error["code"] == "denied":
            return
        for call in list(self.calls):
            if call.message is None or call.message.connection is None:
                is_unknown = call.message and call.message.is_write and call.message.outcome_unknown
                self._fail(call, error, "unknown" if is_unknown else "no")

    def _handle_error(
        self, connection: Connection, message: Message, calls: list[Call], error: Error
    ) -> None:
        code = error["code"]
        applied = error["applied"]
        retry = error["retry"]
        self.leader = error.get("leader") or self.leader
        if has_fault("ignores_unknown"):
            applied = "no"
        # The kit makes up error codes that begin with "novel", which no client can know.
        if has_fault("never_retries_unknown_codes") and code.startswith("novel"):
            retry = "never"
        if code == "certificate_required" and not has_fault("never_reauthenticates"):
            self._authenticate(connection)
        if code == "denied" and has_fault("treats_denied_as_revoked"):
            self.is_locked_out = True
        if code == "session_lost" and not has_fault("keeps_lost_session"):
            self.session = 0
            if has_fault("retries_in_new_session"):
                for call in calls:
                    call.message = None
                return
        message.outcome_unknown |= applied == "unknown"
        # A session caches each operation's error, so that error holds for all earlier attempts too.
        is_definite = bool(message.session) and error.get("op_index") is not None
        may_be_applied = (
            message.outcome_unknown
            and message.is_write
            and not has_fault("considers_only_last_attempt")
        )
        may_retry = retry != "never" and (message.may_retry or not may_be_applied)
        if has_fault("never_retries_sessionless") and not message.may_retry:
            may_retry = False
        if has_fault("retries_permanent_errors") and retry == "never":
            is_definite = False
            may_retry = True
        if (may_retry and not is_definite) or code == "certificate_required":
            for call in calls:
                call.last_error = error
            avoid = connection if retry == "other" and not has_fault("retries_same_node") else None
            self._schedule_retry(message, calls, self._backoff_s(message, retry), avoid)
            return
        if (
            may_be_applied
            and applied == "no"
            and (not is_definite or has_fault("reports_definite_error_as_unknown"))
        ):
            applied = "unknown"
        for call in calls:
            self._fail(call, error, applied)

    def _backoff_s(self, message: Message, retry: str) -> float:
        if has_fault("no_backoff"):
            return 0.0
        if has_fault("retries_rejected_certificate"):
            return 0.4
        if has_fault("excessive_backoff") and retry == "same":
            return 0.6
        if retry in ("same", "other") and message.tries < 3:
            return 0.0
        max_delay_s = min(0.02 * 2 ** max(message.tries - 1, 0), 0.5)
        if has_fault("constant_backoff"):
            max_delay_s = 0.05
        if has_fault("no_jitter"):
            # The delay is doubled so that scheduling noise does not look like jitter.
            return min(2 * max_delay_s, 0.5)
        return random.uniform(max_delay_s / 2, max_delay_s)

    def _schedule_retry(
        self, message: Message, calls: list[Call], pause_s: float, avoid: Connection | None
    ) -> None:
        """Schedule another attempt. Replies to earlier attempts are still accepted.

        Without a session only `calls` are resent, and otherwise the entire message.
        """
        if not message.session and calls:
            outcome_unknown = message.outcome_unknown
            message = Message(calls, tries=message.tries)
            message.outcome_unknown = outcome_unknown
            self.messages.append(message)
        message.connection = None
        message.avoid = avoid
        message.retry_at = time.monotonic() + pause_s

    def _handle_lost_attempt(self, message: Message, code: str) -> None:
        """Handle an attempt that timed out or lost its connection."""
        message.outcome_unknown = True
        if message.session and has_fault("retries_with_new_sequence"):
            for call in message.pending_calls:
                call.message = None
        elif message.may_retry and not has_fault("retries_nothing"):
            self._schedule_retry(message, message.pending_calls, 0.0, message.connection)
        elif code == "connection_lost":
            for call in message.pending_calls:
                self._fail(call, {"code": code, "message": "connection lost"}, "unknown")

    def _fail(self, call: Call, error: Error, applied: str) -> None:
        kind = "rejected" if applied == "no" else "uncertain"
        self._finish(call, {"error": {**error, "class": kind, "applied": applied}})

    def _finish(self, call: Call, outcome: dict[str, Any]) -> None:
        if not call.is_done:
            call.is_done = True
            call.outcome = outcome
            self.calls.remove(call)
            if call.call_id:
                write_outcome(call.call_id, outcome)

    # -- time --------------------------------------------------------------------------------------
    def check_timers(self) -> None:
        now = time.monotonic()
        self._maintain_credentials(now)
        for connection in self.connections:
            if connection.reconnect_at and connection.reconnect_at <= now:
                connection.reconnect()
        for message_id, (message, due) in list(self.attempts.items()):
            if all(call.is_done for call in message.calls):
                del self.attempts[message_id]
            elif due <= now and message.id == message_id and message.connection is not None:
                self.attempts[message_id] = Attempt(message, now + 60)
                self._handle_lost_attempt(message, "timeout")
        for call in list(self.calls):
            is_sent = call.message is not None and call.message.connection is not None
            grace_s = REPLY_GRACE_S if is_sent else 0.0
            if has_fault("forgets_the_deadline"):
                grace_s = 5.0
            if now >= call.deadline + grace_s:
                self._time_out(call, is_sent)

    def _time_out(self, call: Call, is_sent: bool) -> None:
        outcome_unknown = is_sent or (call.message is not None and call.message.outcome_unknown)
        if (
            call.op[0] in WRITES
            and outcome_unknown
            and not has_fault("considers_only_last_attempt")
        ):
            self._fail(call, {"code": "timeout", "message": "timed out"}, "unknown")
            return
        reason = "; ".join(sorted({connection.down_reason for connection in self.connections}))
        reason = "request failed" if has_fault("generic_error_message") else reason
        applied = "unknown" if has_fault("reports_rejection_as_unknown") else "no"
        self._fail(call, call.last_error or {"code": "connection_lost", "message": reason}, applied)

    def poll_once(self, poller: zmq.Poller) -> dict[Any, int]:
        self.flush()
        for connection in self.connections:
            for socket in (connection.socket, connection.monitor):
                poller.register(socket, zmq.POLLIN)
        soonest = min(
            (other.retry_at for other in self.messages if other.connection is None), default=0.0
        )
        remaining_ms = int((soonest - time.monotonic()) * 1_000) + 1
        ready = dict(poller.poll(remaining_ms if 0 < remaining_ms < 10 else 10))
        for connection in list(self.connections):
            socket = connection.socket
            monitor = connection.monitor
            if monitor in ready:
                self.handle_socket_event(connection)
            if socket in ready and connection.socket is socket:
                self.read(connection)
        self.check_timers()
        for socket in [s for s, _f in poller.sockets if not isinstance(s, int)]:
            poller.unregister(socket)
        return ready


def split_batches(calls: list[Call]) -> Iterator[list[Call]]:
    """Split calls into batches that each fit into one message."""
    batch: list[Call] = []
    size = 0
    for call in calls:
        call_bytes = sum(len(part) for part in call.op if isinstance(part, bytes))
        is_full = len(batch) == MAX_BATCH_CALLS or size + call_bytes > MAX_BATCH_BYTES
        if batch and is_full and not has_fault("ignores_batch_limits"):
            yield batch
            batch = []
            size = 0
        batch.append(call)
        size += call_bytes
    if batch:
        yield batch


def _to_json(value: Any) -> Any:
    if isinstance(value, bytes):
        return value.hex()
    if isinstance(value, dict):
        return {k: _to_json(v) for k, v in value.items()}
    return [_to_json(v) for v in value] if isinstance(value, list | tuple) else value


# -- the driver ------------------------------------------------------------------------------------
def parse_call(command: dict[str, Any], timeout_ms: int) -> Call:
    def read_bytes(name: str) -> bytes:
        return bytes.fromhex(command.get(name) or "")

    name = command["op"]
    arguments: dict[str, tuple[Any, ...]] = {
        "put": (read_bytes("key"), read_bytes("value"), command.get("expected")),
        "delete": (read_bytes("key"), command.get("expected")),
        "get": (read_bytes("key"),),
        "list": (read_bytes("start"), read_bytes("end"), command.get("limit")),
        "status": (),
    }
    if command.get("prefix") is not None:
        prefix = read_bytes("prefix")
        arguments["list"] = (prefix, prefix_end(prefix), *arguments["list"][2:])
    timeout_s = (command.get("timeout_ms") or timeout_ms) / 1_000
    # "n" is the command's id, which its outcome must repeat.
    call = Call((name, *arguments[name]), timeout_s, command["n"])
    call.sequenced = name in WRITES and command.get("session") is not False
    return call


def write_outcome(call_id: int, outcome: dict[str, Any]) -> None:
    print(json.dumps({"n": call_id, **_to_json(outcome)}), flush=True)


class Task:
    """Runs a recipe, and reports its outcome under `call_id` unless that is 0."""

    def __init__(self, recipe: Recipe[Any], call_id: int = 0) -> None:
        self.recipe = recipe
        self.call_id = call_id
        self.call: Call | None = None

    def advance(self, client: Client, timeout_ms: int) -> bool:
        """Resume the recipe unless its call is in flight. Returns False once it has finished."""
        if self.call is not None and not self.call.is_done:
            return True
        outcome = self.call.outcome if self.call else {}
        self.call = None
        try:
            if "error" in outcome:
                op = self.recipe.throw(OperationError(outcome["error"]))
            else:
                op = self.recipe.send(outcome.get("ok"))
        except StopIteration as stop:
            outcome = {"ok": stop.value}
        except OperationError as failure:
            outcome = {"error": failure.error}
        else:
            if op is not None:
                self.call = client.submit(Call(op, timeout_ms / 1_000))
                self.call.sequenced = op[0] in WRITES
            return True
        if self.call_id:
            write_outcome(self.call_id, outcome)
        return False


def reject_all_commands(reason: str) -> None:
    for text in sys.stdin:
        error = {"class": "rejected", "code": "unusable", "applied": "no", "message": reason}
        print(json.dumps({"n": json.loads(text)["n"], "error": error}), flush=True)


def serve(client: Client, timeout_ms: int) -> None:
    poller = zmq.Poller()
    poller.register(0, zmq.POLLIN)
    buffer = b""
    is_open = True
    close_session_call = None
    recipes = Recipes()
    release_task = None
    tasks: list[Task] = []
    while True:
        ready = client.poll_once(poller)
        while recipes.background:
            tasks.append(Task(recipes.background.pop()))
        tasks = [task for task in tasks if task.advance(client, timeout_ms)]
        is_busy = any(task.call_id or task is release_task for task in tasks)
        is_busy |= any(call.call_id or call is close_session_call for call in client.calls)
        if not is_open and not is_busy:
            if (
                close_session_call is not None
                or not client.session
                or has_fault("never_closes_session")
            ):
                break
            close_session_call = client.submit(Call(("close_session", client.session), 0.5))
        if 0 in ready:
            data = os.read(0, 1 << 20)
            *command_lines, buffer = (buffer + data).split(b"\n")
            for text in command_lines:
                command = json.loads(text)
                if command["op"] in COMMANDS:
                    tasks.append(Task(recipes.execute(command), command["n"]))
                else:
                    client.submit(parse_call(command, timeout_ms))
            if not data:
                is_open = False
                release_task = Task(recipes.execute({"op": "release"}))
                tasks.append(release_task)
                poller.unregister(0)
    if has_fault("lingers") and not any(connection.is_up for connection in client.connections):
        # By default, ZeroMQ waits forever to deliver a message.
        with client.context.socket(zmq.DEALER) as socket:
            socket.connect(f"tcp://{client.connections[0].address}")
            socket.send(b"goodbye")
    for connection in client.connections:
        connection.close()
    client.context.term()


def is_insecure() -> bool:
    names = "DKV_BUNDLE", "DKV_TRUST", "DKV_CERTIFICATE", "DKV_KEY"
    has_credentials = any(map(os.environ.get, names))
    if os.environ.get("DKV_INSECURE") != "1":
        return os.environ.get("DKV_BUNDLE") == "" and has_fault("takes_empty_bundle_for_insecure")
    if has_credentials and not has_fault("prefers_insecure_to_credentials"):
        raise ConfigError("an insecure client takes no credentials")
    return True


def main() -> None:
    # Tell the kit this client's name, how many calls it can have in flight ("outstanding"), that it
    # reads bundles, and which optional features it supports ("offers").
    ready = {"ready": "reference 1", "outstanding": 2_000, "bundle": True, "offers": OFFERS}
    print(json.dumps(ready), flush=True)
    timeout_ms = int(os.environ["DKV_TIMEOUT_MS"])
    try:
        credentials = None
        endpoints = os.environ.get("DKV_ENDPOINTS", "")
        if not re.fullmatch(r"([\w.-]+:\d+,?)*", endpoints):
            raise ConfigError("an endpoint must be host:port")
        if not is_insecure():
            credentials, bundled = read_credentials()
            endpoints = bundled if has_fault("prefers_bundle_endpoints") else endpoints or bundled
    except ConfigError as error:
        reject_all_commands(str(error))
        return
    serve(Client(endpoints.split(","), credentials), timeout_ms)


if __name__ == "__main__":
    main()

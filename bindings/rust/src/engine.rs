//! The client's background I/O thread: sends requests, retries them and delivers their results.
//!
//! The engine owns the sockets (through [`Nodes`]), the session and all pending messages. Each loop
//! iteration polls the sockets, reads replies, accepts new calls, checks timeouts and sends
//! requests.

mod receive;
mod reload;

use std::collections::{BTreeMap, HashMap};
use std::sync::mpsc::{Receiver, TryRecvError};
use std::time::{Duration, Instant};

use rmpv::Value;
use zmq::Socket;

use crate::error::{Applied, Failure, Retry};
use crate::leader_probe::LeaderProbe;
use crate::message::{Attempt, Message, Repeat};
use crate::nodes::Nodes;
use crate::pending::{self, Pending, Response};
use crate::session::Session;
use crate::wire;

const POLL_INTERVAL: Duration = Duration::from_millis(20);
const IDLE_WAIT: Duration = Duration::from_secs(1);
/// An attempt without a response for this long is retried on another node.
const ATTEMPT_TIMEOUT: Duration = Duration::from_millis(1500);
/// A node cannot send progress notices before a request has arrived. This assumes 10 Mbit/s.
const LINK_BYTES_PER_SECOND: f64 = 1024.0 * 1024.0;
/// A node reports a timeout at the deadline, so wait a little longer for that response.
const DEADLINE_GRACE: Duration = Duration::from_millis(250);
/// How long a closing client waits for pending lease revocations.
const CLEAN_UP_TIMEOUT: Duration = Duration::from_millis(750);
/// How long a closing client then waits for `close_session`.
const CLOSING_TIMEOUT: Duration = Duration::from_millis(500);
/// The limit on operations in flight. Long polls do not count, or they would starve other calls.
const IN_FLIGHT_MAX: usize = 4096;
const TTL_MS_MAX: u128 = 600_000;
/// Every node accepts requests of this size, however it is configured.
const REQUEST_BYTES_GUARANTEED: usize = (4 << 20) - (64 << 10);

pub(crate) struct Engine {
    calls: Receiver<Message>,
    wake_receiver: Socket,
    nodes: Nodes,
    probe: LeaderProbe,
    messages: BTreeMap<u64, Message>,
    /// Maps the request ID of each attempt to its key in `messages`.
    attempts: HashMap<u64, u64>,
    last_id: u64,
    /// Attempts up to this id were sent with earlier credentials.
    reloaded_after: u64,
    /// The client's public key before a reload, until the connections have switched.
    key_before_reload: Option<[u8; 32]>,
    reload_at: Instant,
    session: Option<Session>,
    session_request: Option<(u64, Pending<Response>)>,
    bytes_max: Option<usize>,
    /// How many more operations may be sent in this loop iteration.
    send_budget: usize,
    /// Counted anew in each loop iteration.
    bytes_in_flight: usize,
    now: Instant,
    refresh_members_at: Instant,
    is_closing: bool,
}

impl Engine {
    /// `wake_receiver` becomes readable when a call is submitted or cancelled.
    pub fn new(calls: Receiver<Message>, wake_receiver: Socket, nodes: Nodes) -> Self {
        let now = Instant::now();
        Engine {
            calls,
            wake_receiver,
            nodes,
            probe: LeaderProbe::new(now),
            messages: BTreeMap::new(),
            attempts: HashMap::new(),
            last_id: 0,
            reloaded_after: 0,
            key_before_reload: None,
            reload_at: now,
            session: None,
            session_request: None,
            bytes_max: None,
            send_budget: 0,
            bytes_in_flight: 0,
            now,
            refresh_members_at: now,
            is_closing: false,
        }
    }

    /// Runs the event loop until the client is closed.
    pub fn run(mut self) {
        while !self.has_closed() {
            self.wait();
            self.now = Instant::now();
            self.receive();
            self.accept_submitted();
            // A call may have begun meanwhile: `ttl_ms` must not exceed its timeout.
            self.now = Instant::now();
            self.finish_opening_session();
            self.maintain_credentials();
            if self.probe.is_due(self.now) {
                self.probe_leader();
            }
            let in_flight = self.messages.values().filter(|it| it.in_flight.is_some());
            self.bytes_in_flight = in_flight.clone().map(|it| it.operations.len()).sum();
            let count = in_flight.filter(|it| !it.is_poll()).map(Message::count).sum();
            self.send_budget = IN_FLIGHT_MAX.saturating_sub(count);
            for message_id in self.message_ids() {
                self.advance(message_id);
            }
            self.refresh_members();
        }
    }

    fn wait(&self) {
        let is_long_polling = |it: &Message| {
            it.in_flight.is_some_and(|attempt| self.now + IDLE_WAIT < attempt.sent + it.wait)
        };
        let is_idle = self.messages.values().all(is_long_polling)
            && !self.nodes.ready().any(|it| it.liveness.is_deposed);
        let wait = if is_idle { IDLE_WAIT } else { POLL_INTERVAL };
        let mut items = vec![self.wake_receiver.as_poll_item(zmq::POLLIN)];
        items.extend(self.nodes.poll_items());
        // An interruption by a signal only shortens the wait, so errors are ignored.
        let _ = zmq::poll(&mut items, wait.as_millis() as i64);
        while self.wake_receiver.recv_bytes(zmq::DONTWAIT).is_ok() {}
    }

    /// Accepts newly submitted calls, and batches those with the same operation name.
    fn accept_submitted(&mut self) {
        let mut new = Vec::new();
        let client_dropped = loop {
            match self.calls.try_recv() {
                Ok(message) => new.push(message),
                Err(reason) => break reason == TryRecvError::Disconnected,
            }
        };
        new.sort_by(|one, other| (&one.name, one.deadline).cmp(&(&other.name, other.deadline)));
        let mut messages: Vec<Message> = Vec::new();
        for message in new {
            let unmerged = match messages.last_mut() {
                Some(last) => last.try_merge(message),
                None => Some(message),
            };
            messages.extend(unmerged);
        }
        for message in messages {
            self.add(message);
        }
        if client_dropped && !self.is_closing {
            self.close();
        }
    }

    /// Fails all pending calls, except cleanup calls and the `open_session` request that they need.
    fn close(&mut self) {
        self.is_closing = true;
        let has_cleanup = self.messages.values().any(|it| it.is_cleanup);
        let session_request = self
            .session_request
            .as_ref()
            .filter(|_| has_cleanup)
            .map(|(message_id, _)| *message_id);
        for message_id in self.message_ids() {
            let message =
                self.messages.get_mut(&message_id).expect("message should still be pending");
            if message.is_cleanup || Some(message_id) == session_request {
                message.deadline = message.deadline.min(self.now + CLEAN_UP_TIMEOUT);
            } else {
                let reason = "the client was closed before the response arrived";
                self.fail(message_id, Some(Failure::new("connection_lost", Retry::Never, reason)));
            }
        }
    }

    /// Returns whether shutdown is complete. Closes the session once no messages are left.
    fn has_closed(&mut self) -> bool {
        if !(self.is_closing && self.messages.is_empty()) {
            return false;
        }
        let Some(session) = self.session.take() else {
            return true;
        };
        let close = vec!["close_session".into(), session.id.into()];
        let (message_id, _) = self.submit_internal(close, self.now + CLOSING_TIMEOUT);
        self.send(message_id);
        false
    }

    /// Queues a request that the engine itself needs. Returns its message ID and pending response.
    fn submit_internal(
        &mut self,
        operation: Vec<Value>,
        deadline: Instant,
    ) -> (u64, Pending<Response>) {
        let (promise, pending) = pending::pair(Box::new(Some));
        let message_id = self.add(Message::new(operation, Repeat::Freely, deadline, promise));
        (message_id, pending)
    }

    fn add(&mut self, message: Message) -> u64 {
        let message_id = self.new_id();
        self.messages.insert(message_id, message);
        message_id
    }

    fn new_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn message_ids(&self) -> Vec<u64> {
        self.messages.keys().copied().collect()
    }

    /// Asks who leads if the leader is silent, and moves its requests once it is replaced.
    fn probe_leader(&mut self) {
        // A healthy node does not respond to a long poll either, until it has an event.
        let prompt = self.messages.values().filter(|it| !it.is_poll());
        let awaited: Vec<_> = prompt.filter_map(|it| it.in_flight).collect();
        let actions = self.probe.check(&self.nodes, &awaited, self.now);
        for node in actions.ask {
            self.request_members(node);
        }
        for node in actions.abandon {
            self.nodes.abandon(node, self.now);
            // A write that cannot be repeated keeps waiting, because the node may yet respond.
            let movable = self.messages.values_mut().filter(|it| it.repeat != Repeat::AfterRefusal);
            for message in movable {
                if let Some(attempt) = message.in_flight.filter(|it| it.node == node) {
                    let failure = Failure::new("timeout", Retry::Same, "no response from the node");
                    let failure = Failure { applied: Applied::Unknown, ..failure };
                    message.record_failure(attempt.id, failure, self.now);
                }
            }
        }
    }

    /// Handles a message's cancellation and timeouts, and sends it if an attempt is due.
    fn advance(&mut self, message_id: u64) {
        let Some(message) = self.messages.get_mut(&message_id) else {
            return;
        };
        if message.is_cancelled() {
            return self.cancel(message_id);
        }
        let Some(in_flight) = message.in_flight else {
            return match self.now {
                now if now >= message.deadline => self.expire(message_id),
                now if now >= message.retry_at && self.send_budget > 0 => self.send(message_id),
                _ => {}
            };
        };
        let failure = if self.now >= message.deadline + DEADLINE_GRACE {
            return self.expire(message_id);
        } else if !self.nodes.is_up_since(in_flight.node, in_flight.sent) {
            Failure::new(
                "connection_lost",
                Retry::Same,
                "connection closed before the response arrived",
            )
        } else if message.repeat != Repeat::AfterRefusal && self.now >= in_flight.timeout_at {
            self.nodes.avoid(in_flight.node, self.now);
            self.refresh_members_at = self.now;
            Failure::new("timeout", Retry::Same, "no response from the node")
        } else {
            return;
        };
        // Even without a response, the attempt may have been applied.
        if message.record_failure(
            in_flight.id,
            Failure { applied: Applied::Unknown, ..failure },
            self.now,
        ) {
            self.fail(message_id, None);
        }
    }

    /// Drops a message. For a long poll, also frees its slot on the node.
    fn cancel(&mut self, message_id: u64) {
        if let Some(poll) =
            self.remove_message(message_id).filter(Message::is_poll).and_then(|it| it.in_flight)
        {
            self.send_untracked(poll.node, vec!["watch_cancel".into(), poll.id.into()]);
        }
    }

    fn expire(&mut self, message_id: u64) {
        let message = &self.messages[&message_id];
        let needs_session = message.repeat == Repeat::InSession && message.sequence.is_none();
        let session_request = self.session_request.as_ref().filter(|_| needs_session);
        let reason =
            session_request.and_then(|(it, _)| self.messages.get(it)?.last_failure.clone());
        let known_cause = message
            .last_failure
            .clone()
            .filter(|it| message.in_flight.is_none() && it.code != "connection_lost");
        let timeout = || Failure::new("timeout", Retry::Same, self.nodes.describe_failure());
        let mut failure = reason.or(known_cause).unwrap_or_else(timeout);
        failure.message = format!("{}: {}", message.describe_timeout(), failure.message);
        self.fail(message_id, Some(failure));
    }

    fn fail(&mut self, message_id: u64, reason: Option<Failure>) {
        if let Some(message) = self.remove_message(message_id) {
            message.fail(reason);
        }
    }

    fn remove_message(&mut self, message_id: u64) -> Option<Message> {
        let message = self.messages.remove(&message_id)?;
        for id in &message.attempts {
            self.attempts.remove(id);
        }
        Some(message)
    }

    fn send(&mut self, message_id: u64) {
        let message = &self.messages[&message_id];
        let bytes = message.operations.len();
        match self.bytes_max {
            // An oversized frame makes the node close the connection, which would fail other
            // requests too.
            Some(limit) if bytes > limit => {
                let reason = format!(
                    "request is too large ({bytes} bytes, limit {limit}); \
                     split it into smaller requests"
                );
                return self
                    .fail(message_id, Some(Failure::new("too_large", Retry::Never, reason)));
            }
            // Wait until a node has reported its size limit.
            None if bytes > REQUEST_BYTES_GUARANTEED => return,
            _ => {}
        }
        let is_write = message.repeat != Repeat::Freely;
        let Some(node) = self.nodes.choose(is_write, message.node, self.now) else {
            if let Some(error) = self.nodes.authentication_error().cloned() {
                self.fail(message_id, Some(error));
            }
            return;
        };
        let Some(session) = self.session_header(message_id) else {
            return;
        };
        let id = self.new_id();
        let message = self.messages.get_mut(&message_id).expect("message should still be pending");
        let remaining_ms = message.deadline.saturating_duration_since(self.now).as_millis();
        let ttl_ms = remaining_ms.clamp(1, TTL_MS_MAX) as u64;
        let frame = wire::frame(id, session, ttl_ms, message.count(), &message.operations);
        if self.nodes.get(node).is_some_and(|it| it.send(&frame)) {
            self.send_budget = self.send_budget.saturating_sub(message.count());
            self.bytes_in_flight += bytes;
            let transfer_time =
                Duration::from_secs_f64(self.bytes_in_flight as f64 / LINK_BYTES_PER_SECOND);
            // If the node is frozen, the call must still have time for another.
            let halfway = self.now + message.deadline.saturating_duration_since(self.now) / 2;
            let earliest = self.now + message.wait + ATTEMPT_TIMEOUT;
            let timeout_at = halfway.clamp(earliest, earliest + transfer_time);
            message.record_attempt(Attempt { id, node, sent: self.now, timeout_at });
            self.attempts.insert(id, message_id);
        } else {
            // A failed send does not count as an attempt.
            message.retry_at = self.now + POLL_INTERVAL;
        }
    }

    /// Returns the session ID, first sequence number and lowest unacknowledged sequence number for
    /// a message, or zeros if it needs no session. Returns `None` if the message has to wait.
    fn session_header(&mut self, message_id: u64) -> Option<[u64; 3]> {
        let message = &self.messages[&message_id];
        if message.repeat != Repeat::InSession {
            return Some([0; 3]);
        }
        let (id, first) = match message.sequence {
            Some(sequence) => sequence,
            None => self.assign_sequence(message_id)?,
        };
        let lowest = self.lowest_unacked(id).unwrap_or(first);
        if lowest < first && self.messages[&message_id].after_earlier_writes {
            return None;
        }
        if let Some(session) = self.session.as_mut().filter(|it| it.id == id) {
            session.last_used = self.now;
        }
        Some([id, first, lowest])
    }

    /// Assigns sequence numbers to a write, opening a session if needed. Retries keep the same
    /// numbers, because the write could be applied twice under different ones.
    fn assign_sequence(&mut self, message_id: u64) -> Option<(u64, u64)> {
        let Some(id) =
            self.session.as_ref().filter(|it| !it.is_near_expiry(self.now)).map(|it| it.id)
        else {
            if self.session_request.is_none() {
                let deadline = self.messages[&message_id].deadline;
                self.session_request =
                    Some(self.submit_internal(vec!["open_session".into()], deadline));
            }
            return None;
        };
        let lowest_unacked = self.lowest_unacked(id);
        let message = self.messages.get_mut(&message_id)?;
        let first = self.session.as_mut()?.allocate(message.count() as u64, lowest_unacked)?;
        message.sequence = Some((id, first));
        message.sequence
    }

    /// Returns the session's lowest unacknowledged sequence number.
    fn lowest_unacked(&self, session: u64) -> Option<u64> {
        let sequences = self.messages.values().filter_map(|it| it.sequence);
        sequences.filter(|(id, _)| *id == session).map(|(_, first)| first).min()
    }

    /// Handles the result of `open_session`. After a transient error, the next waiting write
    /// repeats the request.
    fn finish_opening_session(&mut self) {
        let Some(outcome) = self.session_request.as_ref().and_then(|(_, it)| it.take()) else {
            return;
        };
        self.session_request = None;
        match outcome {
            Ok(Response { result, .. }) => {
                let fields = result[0].as_u64().zip(result[1].as_u64());
                self.session = fields.map(|(id, ttl_ms)| Session::new(id, ttl_ms, self.now));
            }
            Err(error) if error.failure().retry == Retry::Never => {
                let needs_session =
                    |it: &Message| it.repeat == Repeat::InSession && it.sequence.is_none();
                for message_id in self.message_ids() {
                    if needs_session(&self.messages[&message_id]) {
                        self.fail(message_id, Some(error.failure().clone()));
                    }
                }
            }
            Err(_) => {}
        }
    }
}

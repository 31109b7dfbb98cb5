//! The client's thread: takes calls, sends them, hears replies, and ends every call.
//!
//! Owns the sockets (through [`Nodes`]), the session, and every message from its making to its
//! outcome. One turn: wait, read replies, take what is new, look at the clock, send what is due. It
//! knows nothing of what an operation means.

mod hear;
mod reload;

use std::collections::{BTreeMap, HashMap};
use std::sync::mpsc::{Receiver, TryRecvError};
use std::time::{Duration, Instant};

use rmpv::Value;
use zmq::Socket;

use crate::error::{Applied, Failure, Retry};
use crate::message::{Attempt, Message, Repeat};
use crate::nodes::Nodes;
use crate::pending::{self, Answer, Pending};
use crate::session::Session;
use crate::wire;

const TICK: Duration = Duration::from_millis(20);
const IDLE_WAIT: Duration = Duration::from_secs(1);
/// After it, another node is asked.
const SILENCE: Duration = Duration::from_millis(1500);
/// A node answers at the deadline: wait for that.
const GRACE: Duration = Duration::from_millis(250);
/// A client that closes waits so long for revokes, and then so long for the end of its session.
const CLEAN_UP_TIMEOUT: Duration = Duration::from_millis(750);
const CLOSING_TIMEOUT: Duration = Duration::from_millis(500);
/// Operations that nodes are asked for at a time. Polls do not count: they would starve the rest.
const IN_FLIGHT_MAX: usize = 4096;
const TTL_MS_MAX: u128 = 600_000;
/// Every node takes an operation as long as this.
const BYTES_SAFE: usize = (4 << 20) - (64 << 10);

pub(crate) struct Engine {
    calls: Receiver<Message>,
    woken: Socket,
    nodes: Nodes,
    messages: BTreeMap<u64, Message>,
    /// The message of each attempt, by the id that was sent.
    attempts: HashMap<u64, u64>,
    last_id: u64,
    /// Attempts up to this id were sent with earlier credentials.
    reloaded_after: u64,
    /// The client's public key before a reload, until the connections have switched.
    key_before_reload: Option<[u8; 32]>,
    session: Option<Session>,
    opening: Option<(u64, Pending<Answer>)>,
    bytes_max: Option<usize>,
    /// How many operations may be sent in this turn.
    room: usize,
    now: Instant,
    next_members: Instant,
    is_closing: bool,
}

impl Engine {
    /// `woken` becomes readable when something has come.
    pub fn new(calls: Receiver<Message>, woken: Socket, nodes: Nodes) -> Self {
        let now = Instant::now();
        Engine {
            calls,
            woken,
            nodes,
            messages: BTreeMap::new(),
            attempts: HashMap::new(),
            last_id: 0,
            reloaded_after: 0,
            key_before_reload: None,
            session: None,
            opening: None,
            bytes_max: None,
            room: 0,
            now,
            next_members: now,
            is_closing: false,
        }
    }

    /// Works until the client is closed.
    pub fn run(mut self) {
        while !self.has_closed() {
            self.wait();
            self.now = Instant::now();
            self.hear();
            self.take();
            // A call may have begun meanwhile: `ttl_ms` must not exceed its timeout.
            self.now = Instant::now();
            self.open();
            self.switch_credentials();
            let live = self.messages.values().filter(|it| it.live.is_some() && !it.is_poll());
            self.room = IN_FLIGHT_MAX.saturating_sub(live.map(Message::count).sum());
            for number in self.numbers() {
                self.look_after(number);
            }
            self.follow_members();
        }
    }

    fn wait(&self) {
        let rests =
            |it: &Message| it.live.is_some_and(|at| self.now + IDLE_WAIT < at.sent + it.wait);
        let wait = if self.messages.values().all(rests) { IDLE_WAIT } else { TICK };
        let mut items = vec![self.woken.as_poll_item(zmq::POLLIN)];
        items.extend(self.nodes.poll_items());
        // An interrupted wait is a short one.
        let _ = zmq::poll(&mut items, wait.as_millis() as i64);
        while self.woken.recv_bytes(zmq::DONTWAIT).is_ok() {}
    }

    /// What has come at the same time shares messages, by the name of the operation.
    fn take(&mut self) {
        let mut new = Vec::new();
        let ended = loop {
            match self.calls.try_recv() {
                Ok(message) => new.push(message),
                Err(why) => break why == TryRecvError::Disconnected,
            }
        };
        new.sort_by(|one, other| (&one.name, one.deadline).cmp(&(&other.name, other.deadline)));
        let mut messages: Vec<Message> = Vec::new();
        for message in new {
            let left = match messages.last_mut() {
                Some(last) => last.join(message),
                None => Some(message),
            };
            messages.extend(left);
        }
        for message in messages {
            self.add(message);
        }
        if ended && !self.is_closing {
            self.close();
        }
    }

    /// Ends every call but those that clean up, and the opening of a session for them.
    fn close(&mut self) {
        self.is_closing = true;
        let cleans_up = self.messages.values().any(|it| it.is_clean_up);
        let opening = self.opening.as_ref().filter(|_| cleans_up).map(|(number, _)| *number);
        for number in self.numbers() {
            let message = self.messages.get_mut(&number).expect("it has a number");
            if message.is_clean_up || Some(number) == opening {
                message.deadline = message.deadline.min(self.now + CLEAN_UP_TIMEOUT);
            } else {
                let words = "The client was closed before the answer came.";
                self.end(number, Some(Failure::new("lost", Retry::Never, words)));
            }
        }
    }

    /// Whether all is done. The session is closed last.
    fn has_closed(&mut self) -> bool {
        if !(self.is_closing && self.messages.is_empty()) {
            return false;
        }
        let Some(session) = self.session.take() else {
            return true;
        };
        let close = vec!["close_session".into(), session.id.into()];
        let (number, _) = self.ask(close, self.now + CLOSING_TIMEOUT);
        self.send(number);
        false
    }

    /// A call of the client's own: its message, and what comes of it.
    fn ask(&mut self, operation: Vec<Value>, deadline: Instant) -> (u64, Pending<Answer>) {
        let (promise, pending) = pending::pair(Box::new(Some));
        let number = self.add(Message::new(operation, Repeat::Freely, deadline, promise));
        (number, pending)
    }

    fn add(&mut self, message: Message) -> u64 {
        let number = self.new_id();
        self.messages.insert(number, message);
        number
    }

    fn new_id(&mut self) -> u64 {
        self.last_id += 1;
        self.last_id
    }

    fn numbers(&self) -> Vec<u64> {
        self.messages.keys().copied().collect()
    }

    fn look_after(&mut self, number: u64) {
        let Some(message) = self.messages.get_mut(&number) else {
            return;
        };
        if message.is_cancelled() {
            return self.withdraw(number);
        }
        let Some(live) = message.live else {
            return match self.now {
                now if now >= message.deadline => self.expire(number),
                now if now >= message.next && self.room > 0 => self.send(number),
                _ => {}
            };
        };
        let failure = if self.now >= message.deadline + GRACE {
            return self.expire(number);
        } else if !self.nodes.is_up_since(live.node, live.sent) {
            Failure::new("lost", Retry::Same, "The connection ended before the answer came.")
        } else if message.repeat != Repeat::AfterRefusal
            && self.now >= live.sent + message.wait + SILENCE
        {
            self.nodes.avoid(live.node, self.now);
            self.next_members = self.now;
            Failure::new("timeout", Retry::Same, "The node did not answer in time.")
        } else {
            return;
        };
        // It may have happened all the same.
        if message.refuse(live.id, Failure { applied: Applied::Unknown, ..failure }, self.now) {
            self.end(number, None);
        }
    }

    /// Forgets a message, and frees its place at the node if it is a poll.
    fn withdraw(&mut self, number: u64) {
        if let Some(poll) = self.forget(number).filter(Message::is_poll).and_then(|it| it.live) {
            self.tell(poll.node, vec!["withdraw".into(), poll.id.into()]);
        }
    }

    fn expire(&mut self, number: u64) {
        let message = &self.messages[&number];
        let waits = message.repeat == Repeat::InSession && message.place.is_none();
        let opening = self.opening.as_ref().filter(|_| waits);
        let why = opening.and_then(|(it, _)| self.messages.get(it)?.last.clone());
        let is_told =
            message.live.is_none() && message.last.as_ref().is_some_and(|it| it.code != "lost");
        let timeout = || Failure::new("timeout", Retry::Same, self.nodes.trouble());
        let why = why.or_else(|| (!is_told).then(timeout));
        self.end(number, why);
    }

    fn end(&mut self, number: u64, why: Option<Failure>) {
        if let Some(message) = self.forget(number) {
            message.end(why);
        }
    }

    fn forget(&mut self, number: u64) -> Option<Message> {
        let message = self.messages.remove(&number)?;
        for id in &message.attempts {
            self.attempts.remove(id);
        }
        Some(message)
    }

    fn send(&mut self, number: u64) {
        let message = &self.messages[&number];
        let bytes = message.operations.len();
        match self.bytes_max {
            // A node ends the connection on which too large a frame comes, and with it what others
            // wait for.
            Some(most) if bytes > most => {
                let words = "Too large to be sent. Store it in parts.";
                return self.end(number, Some(Failure::new("too_large", Retry::Never, words)));
            }
            None if bytes > BYTES_SAFE => return, // until a node has told its limit
            _ => {}
        }
        let is_write = message.repeat != Repeat::Freely;
        let Some(node) = self.nodes.choose(is_write, message.node, self.now) else {
            return;
        };
        let Some(session) = self.place(number) else {
            return;
        };
        let id = self.new_id();
        let message = self.messages.get_mut(&number).expect("it is looked after");
        let left = message.deadline.saturating_duration_since(self.now).as_millis();
        let ttl_ms = left.clamp(1, TTL_MS_MAX) as u64;
        let frame = wire::frame(id, session, ttl_ms, message.count(), &message.operations);
        if self.nodes.get(node).is_some_and(|it| it.send(&frame)) {
            self.room = self.room.saturating_sub(message.count());
            message.sent(Attempt { id, node, sent: self.now });
            self.attempts.insert(id, number);
        } else {
            message.next = self.now + TICK; // nothing has left: this was no attempt
        }
    }

    /// A message's session, first sequence, and the lowest without an answer; zeros without a
    /// session. None: it has to wait.
    fn place(&mut self, number: u64) -> Option<[u64; 3]> {
        let message = &self.messages[&number];
        if message.repeat != Repeat::InSession {
            return Some([0; 3]);
        }
        let (id, first) = match message.place {
            Some(place) => place,
            None => self.new_place(number)?,
        };
        if let Some(session) = self.session.as_mut().filter(|it| it.id == id) {
            session.used = self.now;
        }
        Some([id, first, self.lowest(id).unwrap_or(first)])
    }

    /// A write that may have happened keeps its place: under a second session it could happen twice.
    fn new_place(&mut self, number: u64) -> Option<(u64, u64)> {
        let Some(id) = self.session.as_ref().filter(|it| !it.is_old(self.now)).map(|it| it.id)
        else {
            if self.opening.is_none() {
                let deadline = self.messages[&number].deadline;
                self.opening = Some(self.ask(vec!["open_session".into()], deadline));
            }
            return None;
        };
        let lowest = self.lowest(id);
        let message = self.messages.get_mut(&number)?;
        let first = self.session.as_mut()?.number(message.count() as u64, lowest)?;
        message.place = Some((id, first));
        message.place
    }

    /// The lowest sequence of a session without an answer.
    fn lowest(&self, session: u64) -> Option<u64> {
        let places = self.messages.values().filter_map(|it| it.place);
        places.filter(|(id, _)| *id == session).map(|(_, first)| first).min()
    }

    /// Takes the session that was asked for. Who waits for it may wait longer than who asked: then
    /// it is asked for again.
    fn open(&mut self) {
        let Some(outcome) = self.opening.as_ref().and_then(|(_, it)| it.take()) else {
            return;
        };
        self.opening = None;
        match outcome {
            Ok(Answer { result, .. }) => {
                let said = result[0].as_u64().zip(result[1].as_u64());
                self.session = said.map(|(id, ttl_ms)| Session::new(id, ttl_ms, self.now));
            }
            Err(error) if error.failure().retry == Retry::Never => {
                let waits = |it: &Message| it.repeat == Repeat::InSession && it.place.is_none();
                for number in self.numbers() {
                    if waits(&self.messages[&number]) {
                        self.end(number, Some(error.failure().clone()));
                    }
                }
            }
            Err(_) => {}
        }
    }
}

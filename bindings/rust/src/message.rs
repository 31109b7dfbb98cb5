//! One message over all its attempts: operations that are sent, repeated and answered together.
//!
//! Owns the arithmetic of outcomes: what a refusal of one attempt says of the whole. An attempt that
//! was sent and not answered `applied: no` may have happened, whatever later ones say. It knows
//! nothing of sockets and nodes.

use std::time::{Duration, Instant};

use rmpv::Value;

use crate::error::{Applied, Error, Failure, Result, Retry};
use crate::pending::{Answer, Promise};
use crate::wire::{pack, text, Reply};

const OPERATIONS_MAX: usize = 256;
/// A node refuses or shortens bulk deletes after 32,768 keys in one message; a lease has 4,096.
const BULK_DELETES_MAX: usize = 8;
const BYTES_MAX: usize = 64 * 1024;
/// So far apart may the deadlines of a message's calls be. They all end with the first.
const DEADLINES_APART: Duration = Duration::from_millis(20);
/// So many attempts may follow another at once, if the node does not ask for a pause.
const AT_ONCE: u32 = 3;
const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_millis(500);
const WAIT_MS_MAX: u64 = 60_000;
/// The places of these arguments in a watch and in a put.
const WAIT_MS: usize = 5;
const KEEP_VALUE: usize = 6;

/// When a call may be sent again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Repeat {
    /// At will: it changes nothing, or nothing more the second time.
    Freely,
    /// At will, and it is executed once: it is a write with a number in the client's session.
    InSession,
    /// Only after a node has said that it did nothing. After silence its outcome is `Unknown`.
    AfterRefusal,
}

impl Repeat {
    /// How the operations that are known today are best repeated.
    pub(crate) fn of(name: &str) -> Self {
        match name {
            "put" | "delete" | "delete_range" | "compact" => Repeat::InSession,
            "txn" | "add" | "copy" | "grant" | "revoke" => Repeat::InSession,
            "access_grant" | "access_remove" | "access_forget" => Repeat::InSession,
            "access_require" | "access_revoke" => Repeat::InSession,
            "read" | "watch" | "history" | "leases" | "renew" | "access" => Repeat::Freely,
            "get" | "list" | "hash" | "snapshot" | "space" | "members" | "status"
            | "member_list" | "open_session" | "keep_alive" | "close_session" => Repeat::Freely,
            _ => Repeat::AfterRefusal,
        }
    }
}

/// An attempt that is waited for.
#[derive(Clone, Copy)]
pub(crate) struct Attempt {
    pub id: u64,
    pub node: u64,
    pub sent: Instant,
}

pub(crate) struct Message {
    pub name: String,
    pub repeat: Repeat,
    pub deadline: Instant,
    /// For so long a node may hold it. The deadline includes that.
    pub wait: Duration,
    /// It shares no message: it waits, or a node may refuse it among other writes.
    is_alone: bool,
    /// It revokes a lease, so a client that closes still sends it.
    pub is_clean_up: bool,
    /// The connection to prefer.
    pub node: Option<u64>,
    /// The packed operations, one after the other.
    pub operations: Vec<u8>,
    /// Who waits for each of them, until it is settled.
    calls: Vec<Option<Promise>>,
    /// Its session, and the sequence of its first operation.
    pub place: Option<(u64, u64)>,
    /// The ids of all attempts.
    pub attempts: Vec<u64>,
    pub live: Option<Attempt>,
    /// Not to be sent before.
    pub next: Instant,
    /// Why the last attempt was none.
    pub last: Option<Failure>,
    in_doubt: u32,
    refusals: u32,
}

impl Message {
    /// A message of one operation.
    pub fn new(operation: Vec<Value>, repeat: Repeat, deadline: Instant, call: Promise) -> Self {
        let name = text(&operation[0]);
        let wait_ms = operation.get(WAIT_MS).filter(|_| name == "watch").and_then(Value::as_u64);
        let wait = Duration::from_millis(wait_ms.unwrap_or(0).min(WAIT_MS_MAX));
        let is_alone = matches!(name.as_str(), "txn" | "read" | "copy" | "watch")
            || (name == "put" && operation.len() > KEEP_VALUE);
        Message {
            name,
            repeat,
            deadline: deadline + wait,
            wait,
            is_alone,
            is_clean_up: false,
            node: None,
            operations: pack(operation),
            calls: vec![Some(call)],
            place: None,
            attempts: Vec::new(),
            live: None,
            next: Instant::now(),
            last: None,
            in_doubt: 0,
            refusals: 0,
        }
    }

    pub fn count(&self) -> usize {
        self.calls.len()
    }

    /// Takes in another one that was not sent either, or returns it. Operations of one name need
    /// the same rights: a node refuses a message as a whole.
    pub fn join(&mut self, other: Message) -> Option<Message> {
        let count_max = match self.name.as_str() {
            "revoke" | "delete_range" => BULK_DELETES_MAX,
            _ => OPERATIONS_MAX,
        };
        let joins = self.repeat != Repeat::AfterRefusal
            && !(self.is_alone || other.is_alone)
            && (&self.name, self.repeat, self.node) == (&other.name, other.repeat, other.node)
            && (self.deadline..=self.deadline + DEADLINES_APART).contains(&other.deadline)
            && self.operations.len() + other.operations.len() <= BYTES_MAX
            && self.count() < count_max;
        if !joins {
            return Some(other);
        }
        self.operations.extend(other.operations);
        self.calls.extend(other.calls);
        self.is_clean_up |= other.is_clean_up;
        None
    }

    pub fn sent(&mut self, attempt: Attempt) {
        self.live = Some(attempt);
        self.attempts.push(attempt.id);
        self.in_doubt += 1;
    }

    /// Settles the calls that a reply is of. Returns why the others have no result yet, if it says.
    pub fn hear(&mut self, reply: Reply, node: u64) -> Option<Failure> {
        let mut refusal = reply.refusal;
        for (place, outcome) in reply.outcomes {
            let outcome = match outcome {
                Ok(result) => Ok(Answer { result, revision: reply.revision, node }),
                // Of a numbered write it is the result, which settles all attempts.
                Err(failure)
                    if self.repeat == Repeat::InSession || failure.retry == Retry::Never =>
                {
                    Err(self.told(failure))
                }
                Err(failure) => {
                    refusal = Some(failure);
                    continue;
                }
            };
            if let Some(call) = self.calls.get_mut(place).and_then(Option::take) {
                call.settle(outcome);
            }
        }
        refusal
    }

    /// Gives up its sequence numbers, unless an attempt may have been executed with them.
    pub fn leave_session(&mut self) {
        if self.in_doubt == 0 {
            self.place = None;
        }
    }

    pub fn is_cancelled(&self) -> bool {
        self.calls.iter().flatten().all(Promise::is_cancelled)
    }

    /// Whether a node may hold it back until something changes.
    pub fn is_poll(&self) -> bool {
        !self.wait.is_zero()
    }

    pub fn is_settled(&self) -> bool {
        self.calls.iter().all(Option::is_none)
    }

    /// Takes a refusal of one attempt. Returns whether that is the end; otherwise it is sent again
    /// after a pause, or a later attempt is under way, whose answer decides.
    pub fn refuse(&mut self, id: u64, failure: Failure, now: Instant) -> bool {
        if failure.applied == Applied::No {
            self.in_doubt -= 1;
        }
        // Where nothing can have happened in a session that is lost, the next one may have it.
        let may_move = failure.code == "session_lost" && self.in_doubt == 0;
        let is_moved = may_move && self.place.take().is_some();
        let is_over = (failure.retry == Retry::Never && !is_moved)
            || (failure.applied != Applied::No && self.repeat == Repeat::AfterRefusal);
        let is_done = failure.applied == Applied::Yes;
        if self.live.is_some_and(|it| it.id == id) {
            self.live = None;
            self.next = now + self.pause(failure.retry);
        }
        self.last = Some(failure);
        is_done || (is_over && self.live.is_none())
    }

    /// How long to wait before the next attempt.
    fn pause(&mut self, retry: Retry) -> Duration {
        let at_once = if retry == Retry::Later { 0 } else { AT_ONCE };
        self.refusals += 1;
        let Some(doubled) = self.refusals.checked_sub(at_once + 1) else {
            return Duration::ZERO;
        };
        let whole = PAUSE_MAX.min(PAUSE_MIN * (1 << doubled.min(5)));
        whole.mul_f64(0.5 + fastrand::f64() / 2.0)
    }

    /// Ends every call that is not settled: for this reason, or for the last one that was given.
    pub fn end(self, why: Option<Failure>) {
        let nothing = || Failure::new("timeout", Retry::Same, "There was no time for an attempt.");
        let mut failure = why.or_else(|| self.last.clone()).unwrap_or_else(nothing);
        if self.in_doubt > 0 && failure.applied == Applied::No {
            failure.applied = Applied::Unknown;
            failure.words +=
                " An earlier attempt may have been carried out: read before you repeat it.";
        }
        let outcome: Result<Answer> = Err(self.told(failure));
        for call in self.calls.into_iter().flatten() {
            call.settle(outcome.clone());
        }
    }

    /// What a failure is to the application: what may be done twice is as good as not done.
    fn told(&self, failure: Failure) -> Error {
        match self.repeat {
            Repeat::Freely => Error::Rejected(Failure { applied: Applied::No, ..failure }),
            _ => failure.into(),
        }
    }
}

#[cfg(test)]
#[path = "message_test.rs"]
mod tests;

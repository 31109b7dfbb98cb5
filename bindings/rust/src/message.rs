//! A request message and its retry state. A message is a batch of operations that are sent and
//! retried together.
//!
//! The outcome depends on all attempts: unless a node replied `applied: no` to an attempt, that
//! attempt may have been applied, whatever happens to later ones.

use std::time::{Duration, Instant};

use rmpv::Value;

use crate::error::{Applied, Error, Failure, Result, Retry};
use crate::pending::{Promise, Response};
use crate::wire::{Reply, pack, text};

const OPERATIONS_MAX: usize = 256;
const BYTES_MAX: usize = 64 * 1024;
/// Batched calls share the earliest deadline, so a call may time out this much early.
const BATCH_DEADLINE_SPREAD: Duration = Duration::from_millis(20);
/// The number of retries without backoff, unless the node requests a delay.
const IMMEDIATE_RETRIES: u32 = 3;
const BACKOFF_MIN: Duration = Duration::from_millis(20);
const BACKOFF_MAX: Duration = Duration::from_millis(500);
const WAIT_MS_MAX: u64 = 60_000;
/// The positions of `wait_ms` in a `watch` operation and of `ignore_value` in a `put`.
const WAIT_MS_INDEX: usize = 5;
const IGNORE_VALUE_INDEX: usize = 6;

/// The retry policy of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Repeat {
    /// Always retry, because the operation is read-only or idempotent.
    Freely,
    /// Always retry, and let the client's session deduplicate the write.
    InSession,
    /// Retry only if a node reports that the request was not applied. Without a response, the
    /// outcome is `Unknown`.
    AfterRefusal,
}

impl Repeat {
    /// Returns the default policy for an operation.
    pub(crate) fn for_operation(name: &str) -> Self {
        match name {
            "put" | "delete" | "delete_range" | "compact" => Repeat::InSession,
            "txn" | "add" | "copy" | "lease_grant" | "lease_revoke" => Repeat::InSession,
            _ if name.starts_with("access_") => Repeat::InSession,
            "read_txn" | "watch" | "history" | "leases" | "lease_renew" | "access" => {
                Repeat::Freely
            }
            "get" | "list" | "hash" | "snapshot" | "space" | "members" | "status"
            | "member_list" | "open_session" | "keep_alive" | "close_session" => Repeat::Freely,
            _ => Repeat::AfterRefusal,
        }
    }
}

/// One transmission of a message.
#[derive(Clone, Copy)]
pub(crate) struct Attempt {
    pub id: u64,
    pub node: u64,
    pub sent: Instant,
    pub timeout_at: Instant,
}

pub(crate) struct Message {
    pub name: String,
    pub repeat: Repeat,
    pub deadline: Instant,
    /// The application's timeout, for error messages.
    pub timeout: Option<Duration>,
    /// How long a node may hold a long poll. Included in `deadline`.
    pub wait: Duration,
    /// Set for long polls and for operations that a node may reject in a batch.
    must_send_alone: bool,
    /// Set for lease revocations, which are sent even while the client closes.
    pub is_cleanup: bool,
    /// Holds a session write back until the session's earlier writes have ended.
    pub after_earlier_writes: bool,
    /// The connection to prefer.
    pub node: Option<u64>,
    /// The packed operations, one after the other.
    pub operations: Vec<u8>,
    /// One promise per operation; `None` once it is settled.
    calls: Vec<Option<Promise>>,
    /// The session ID, and the sequence number of the first operation.
    pub sequence: Option<(u64, u64)>,
    /// The ids of all attempts.
    pub attempts: Vec<u64>,
    pub in_flight: Option<Attempt>,
    /// The earliest time for the next attempt.
    pub retry_at: Instant,
    /// Why the latest attempt failed.
    pub last_failure: Option<Failure>,
    /// The number of attempts that may have been applied.
    uncertain_attempts: u32,
    retries: u32,
}

impl Message {
    /// A message of one operation.
    pub fn new(operation: Vec<Value>, repeat: Repeat, deadline: Instant, call: Promise) -> Self {
        let name = text(&operation[0]);
        let wait_ms =
            operation.get(WAIT_MS_INDEX).filter(|_| name == "watch").and_then(Value::as_u64);
        let wait = Duration::from_millis(wait_ms.unwrap_or(0).min(WAIT_MS_MAX));
        let must_send_alone = matches!(name.as_str(), "txn" | "read_txn" | "copy" | "watch")
            || (name == "put" && operation.len() > IGNORE_VALUE_INDEX);
        Message {
            name,
            repeat,
            deadline: deadline + wait,
            timeout: None,
            wait,
            must_send_alone,
            is_cleanup: false,
            after_earlier_writes: false,
            node: None,
            operations: pack(operation),
            calls: vec![Some(call)],
            sequence: None,
            attempts: Vec::new(),
            in_flight: None,
            retry_at: Instant::now(),
            last_failure: None,
            uncertain_attempts: 0,
            retries: 0,
        }
    }

    pub fn count(&self) -> usize {
        self.calls.len()
    }

    /// Adds another unsent message to this batch, or returns it if it is incompatible. The names
    /// must match, because a node rejects a whole message if one operation is not permitted.
    pub fn try_merge(&mut self, other: Message) -> Option<Message> {
        let is_compatible = self.repeat != Repeat::AfterRefusal
            && !(self.must_send_alone || other.must_send_alone)
            && (&self.name, self.repeat, self.node) == (&other.name, other.repeat, other.node)
            && self.after_earlier_writes == other.after_earlier_writes
            && (self.deadline..=self.deadline + BATCH_DEADLINE_SPREAD).contains(&other.deadline)
            && self.operations.len() + other.operations.len() <= BYTES_MAX
            && self.count() < OPERATIONS_MAX;
        if !is_compatible {
            return Some(other);
        }
        self.operations.extend(other.operations);
        self.calls.extend(other.calls);
        self.is_cleanup |= other.is_cleanup;
        None
    }

    pub fn record_attempt(&mut self, attempt: Attempt) {
        self.in_flight = Some(attempt);
        self.attempts.push(attempt.id);
        self.uncertain_attempts += 1;
    }

    /// Settles the calls that a reply covers. Returns the failure of the remaining calls, if any.
    pub fn apply_reply(&mut self, reply: Reply, node: u64) -> Option<Failure> {
        let mut refusal = reply.refusal;
        for (index, outcome) in reply.outcomes {
            let outcome = match outcome {
                Ok(result) => Ok(Response { result, store_revision: reply.revision, node }),
                // A per-operation error is final for a session write, across all attempts.
                Err(failure)
                    if self.repeat == Repeat::InSession || failure.retry == Retry::Never =>
                {
                    Err(self.to_error(failure))
                }
                Err(failure) => {
                    refusal = Some(failure);
                    continue;
                }
            };
            if let Some(call) = self.calls.get_mut(index).and_then(Option::take) {
                call.settle(outcome);
            }
        }
        refusal
    }

    /// Gives up its sequence numbers, unless an attempt may have been executed with them.
    pub fn leave_session(&mut self) {
        if self.uncertain_attempts == 0 {
            self.sequence = None;
        }
    }

    pub fn is_cancelled(&self) -> bool {
        self.calls.iter().flatten().all(Promise::is_cancelled)
    }

    /// Returns whether this is a long poll.
    pub fn is_poll(&self) -> bool {
        !self.wait.is_zero()
    }

    pub fn is_settled(&self) -> bool {
        self.calls.iter().all(Option::is_none)
    }

    /// Records a failed attempt, and returns whether the failure is final. If not, the message is
    /// retried after a backoff, or a newer attempt is already in flight.
    pub fn record_failure(&mut self, id: u64, failure: Failure, now: Instant) -> bool {
        if failure.applied == Applied::No {
            self.uncertain_attempts -= 1;
        }
        // If no attempt was applied in the lost session, it is safe to retry in a new one.
        let may_change_session = failure.code == "session_lost" && self.uncertain_attempts == 0;
        let left_session = may_change_session && self.sequence.take().is_some();
        let is_final = (failure.retry == Retry::Never && !left_session)
            || (failure.applied != Applied::No && self.repeat == Repeat::AfterRefusal);
        let was_applied = failure.applied == Applied::Yes;
        if self.in_flight.is_some_and(|it| it.id == id) {
            self.in_flight = None;
            self.retry_at = now + self.next_backoff(failure.retry);
        }
        self.last_failure = Some(failure);
        was_applied || (is_final && self.in_flight.is_none())
    }

    /// Returns the delay before the next attempt: exponential backoff with jitter.
    fn next_backoff(&mut self, retry: Retry) -> Duration {
        let immediate_retries = if retry == Retry::Later { 0 } else { IMMEDIATE_RETRIES };
        self.retries += 1;
        let Some(exponent) = self.retries.checked_sub(immediate_retries + 1) else {
            return Duration::ZERO;
        };
        let backoff = BACKOFF_MAX.min(BACKOFF_MIN * (1 << exponent.min(5)));
        backoff.mul_f64(0.5 + fastrand::f64() / 2.0)
    }

    /// Returns the start of the error message for a missed deadline.
    pub fn describe_timeout(&self) -> String {
        match self.timeout {
            Some(timeout) => {
                // A list passes on its remaining time, which is rarely a round number.
                let milliseconds = ((timeout + self.wait).as_secs_f64() * 1e3).round();
                format!("request timed out after {}s", milliseconds / 1e3)
            }
            None => "request timed out".into(),
        }
    }

    /// Fails all remaining calls with `reason`, or with the last failure if none is given.
    pub fn fail(self, reason: Option<Failure>) {
        let never_sent =
            || Failure::new("timeout", Retry::Same, "request timed out before it could be sent");
        let mut failure = reason.or_else(|| self.last_failure.clone()).unwrap_or_else(never_sent);
        let is_write = self.repeat != Repeat::Freely;
        if is_write && self.uncertain_attempts > 0 && failure.applied == Applied::No {
            failure.applied = Applied::Unknown;
            failure.message += "; the write may or may not have been applied";
        }
        let outcome: Result<Response> = Err(self.to_error(failure));
        for call in self.calls.into_iter().flatten() {
            call.settle(outcome.clone());
        }
    }

    /// Converts a failure to an error. Idempotent operations are always `Rejected`, because
    /// retrying them is safe.
    fn to_error(&self, failure: Failure) -> Error {
        match self.repeat {
            Repeat::Freely => Error::Rejected(Failure { applied: Applied::No, ..failure }),
            _ => failure.into(),
        }
    }
}

#[cfg(test)]
#[path = "message_test.rs"]
mod tests;

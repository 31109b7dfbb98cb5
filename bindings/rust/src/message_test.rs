use std::assert_matches;

use super::*;
use crate::pending::{Pending, pair};

fn message(name: &str, repeat: Repeat, deadline: Instant) -> (Message, Pending<Response>) {
    let (promise, pending) = pair(Box::new(Some));
    (Message::new(vec![name.into()], repeat, deadline, promise), pending)
}

fn write() -> (Message, Pending<Response>) {
    message("put", Repeat::InSession, Instant::now())
}

fn attempt(message: &mut Message, id: u64) {
    let now = Instant::now();
    message.record_attempt(Attempt { id, node: 1, sent: now, timeout_at: now });
}

/// Fails an attempt, and returns whether the failure is final.
fn record_failure(message: &mut Message, id: u64, applied: Applied, retry: Retry) -> bool {
    message.record_failure(
        id,
        Failure { applied, ..Failure::new("code", retry, "") },
        Instant::now(),
    )
}

fn reply_at(index: usize, outcome: std::result::Result<Value, Failure>) -> Reply {
    Reply { id: 1, revision: 9, refusal: None, outcomes: [(index, outcome)].into() }
}

#[test]
fn a_write_is_rejected_if_no_attempt_was_applied() {
    let (mut message, pending) = write();
    for id in 1..3 {
        attempt(&mut message, id);
        assert!(!record_failure(&mut message, id, Applied::No, Retry::Later));
    }
    message.fail(None);
    assert_matches!(pending.wait(), Err(Error::Rejected(_)));
}

#[test]
fn a_failed_read_is_not_described_as_possibly_applied() {
    let (mut message, pending) = message("get", Repeat::Freely, Instant::now());
    attempt(&mut message, 1);
    message.fail(Some(Failure::new("connection_lost", Retry::Same, "closed")));
    assert_matches!(pending.wait(), Err(Error::Rejected(it)) if it.message == "closed");
}

#[test]
fn one_lost_response_makes_the_outcome_unknown() {
    let (mut message, pending) = write();
    attempt(&mut message, 1);
    assert!(!record_failure(&mut message, 1, Applied::Unknown, Retry::Same));
    attempt(&mut message, 2);
    assert!(record_failure(&mut message, 2, Applied::No, Retry::Never));
    message.fail(None);
    assert_matches!(pending.wait(), Err(Error::Unknown(_)));
}

#[test]
fn an_operation_error_is_final_for_that_write_only() {
    let (mut message, first) = write();
    let (other, second) = message_like(&message);
    assert!(message.try_merge(other).is_none());
    attempt(&mut message, 1);
    attempt(&mut message, 2);
    let failed = Failure::new("condition_failed", Retry::Never, "");
    assert!(message.apply_reply(reply_at(1, Err(failed)), 1).is_none());
    assert_matches!(second.wait(), Err(Error::Rejected(_)));
    assert!(!message.is_settled());
    message.apply_reply(reply_at(0, Ok(7.into())), 1);
    assert!(message.is_settled());
    assert_eq!(first.wait().unwrap().result, 7.into());
}

fn message_like(other: &Message) -> (Message, Pending<Response>) {
    message(&other.name, other.repeat, other.deadline)
}

#[test]
fn a_retryable_read_stays_pending() {
    let (mut message, _pending) = message("get", Repeat::Freely, Instant::now());
    attempt(&mut message, 1);
    let busy = Failure::new("busy", Retry::Later, "");
    assert_eq!(message.apply_reply(reply_at(0, Err(busy.clone())), 1), Some(busy));
    assert!(!message.is_settled());
}

#[test]
fn only_unapplied_writes_move_to_a_new_session() {
    let lost = || Failure::new("session_lost", Retry::Never, "");
    let (mut message, _pending) = write();
    message.sequence = Some((7, 1));
    attempt(&mut message, 1);
    assert!(!message.record_failure(1, lost(), Instant::now()));
    assert_eq!(message.sequence, None);
    message.sequence = Some((8, 1));
    attempt(&mut message, 2);
    attempt(&mut message, 3);
    assert!(message.record_failure(3, lost(), Instant::now()));
    assert_eq!(message.sequence, Some((8, 1)));
}

#[test]
fn a_late_refusal_waits_for_the_newer_attempt() {
    let (mut message, _pending) = write();
    attempt(&mut message, 1);
    attempt(&mut message, 2);
    assert!(!record_failure(&mut message, 1, Applied::No, Retry::Never));
    assert!(message.in_flight.is_some());
}

#[test]
fn an_uncertain_sessionless_write_is_not_retried() {
    let (mut message, pending) = message("put", Repeat::AfterRefusal, Instant::now());
    attempt(&mut message, 1);
    assert!(!record_failure(&mut message, 1, Applied::No, Retry::Later));
    attempt(&mut message, 2);
    assert!(record_failure(&mut message, 2, Applied::Unknown, Retry::Same));
    message.fail(None);
    assert_matches!(pending.wait(), Err(Error::Unknown(_)));
}

#[test]
fn only_compatible_calls_are_batched() {
    let now = Instant::now();
    let (mut first, _pending) = message("put", Repeat::InSession, now);
    let later = now + BATCH_DEADLINE_SPREAD * 2;
    for (name, repeat, deadline) in [
        ("delete", Repeat::InSession, now),
        ("put", Repeat::AfterRefusal, now),
        ("put", Repeat::InSession, later),
    ] {
        assert!(first.try_merge(message(name, repeat, deadline).0).is_some(), "{name}");
    }
    let mut joined = 1;
    while first.try_merge(message("put", Repeat::InSession, now).0).is_none() {
        joined += 1;
    }
    assert_eq!((joined, first.count()), (OPERATIONS_MAX, OPERATIONS_MAX));
}

#[test]
fn backoff_is_exponential_and_capped() {
    let (mut message, _pending) = write();
    for exponent in 0..10 {
        let backoff = BACKOFF_MAX.min(BACKOFF_MIN * (1 << exponent));
        let delay = message.next_backoff(Retry::Later);
        assert!(backoff / 2 <= delay && delay <= backoff, "{delay:?} of {backoff:?}");
    }
}

fn with_last_argument(name: &str, index: usize, last: Value, deadline: Instant) -> Message {
    let operation = [vec![name.into()], vec![Value::Nil; index - 1], vec![last]].concat();
    Message::new(operation, Repeat::for_operation(name), deadline, pair(Box::new(Some)).0)
}

#[test]
fn unbatchable_writes_are_sent_separately() {
    let now = Instant::now();
    for (name, index) in [("txn", 1), ("copy", 3), ("put", 6)] {
        let mut first = message(name, Repeat::InSession, now).0;
        let other = first.try_merge(with_last_argument(name, index, true.into(), now));
        assert_eq!(other.unwrap().repeat, Repeat::InSession);
    }
}

#[test]
fn the_wait_of_a_watch_is_added_to_its_deadline() {
    let now = Instant::now();
    let wait = Duration::from_secs(20);
    let watch = with_last_argument("watch", 5, 20_000.into(), now);
    assert_eq!((watch.repeat, watch.wait, watch.deadline), (Repeat::Freely, wait, now + wait));
}

#[test]
fn add_encodes_a_negative_amount() {
    assert_eq!(
        with_last_argument("add", 2, (-1).into(), Instant::now()).operations.last(),
        Some(&0xff)
    );
}

use super::*;
use crate::pending::{pair, Pending};

fn message(name: &str, repeat: Repeat, deadline: Instant) -> (Message, Pending<Answer>) {
    let (promise, pending) = pair(Box::new(Some));
    (Message::new(vec![name.into()], repeat, deadline, promise), pending)
}

fn write() -> (Message, Pending<Answer>) {
    message("put", Repeat::InSession, Instant::now())
}

fn attempt(message: &mut Message, id: u64) {
    message.sent(Attempt { id, node: 1, sent: Instant::now() });
}

/// Whether that is the end.
fn refuse(message: &mut Message, id: u64, applied: Applied, retry: Retry) -> bool {
    message.refuse(id, Failure { applied, ..Failure::new("code", retry, "") }, Instant::now())
}

fn at_place(place: usize, outcome: std::result::Result<Value, Failure>) -> Reply {
    Reply { id: 1, revision: 9, refusal: None, outcomes: [(place, outcome)].into() }
}

#[test]
fn refused_in_every_attempt_is_rejected() {
    let (mut message, pending) = write();
    for id in 1..3 {
        attempt(&mut message, id);
        assert!(!refuse(&mut message, id, Applied::No, Retry::Later));
    }
    message.end(None);
    assert!(matches!(pending.wait(), Err(Error::Rejected(_))));
}

#[test]
fn one_attempt_without_an_answer_makes_it_unknown() {
    let (mut message, pending) = write();
    attempt(&mut message, 1);
    assert!(!refuse(&mut message, 1, Applied::Unknown, Retry::Same));
    attempt(&mut message, 2);
    assert!(refuse(&mut message, 2, Applied::No, Retry::Never));
    message.end(None);
    assert!(matches!(pending.wait(), Err(Error::Unknown(_))));
}

#[test]
fn an_error_at_a_place_settles_all_attempts_of_that_write_only() {
    let (mut message, first) = write();
    let (other, second) = message_like(&message);
    assert!(message.join(other).is_none());
    attempt(&mut message, 1);
    attempt(&mut message, 2);
    let failed = Failure::new("condition_failed", Retry::Never, "");
    assert!(message.hear(at_place(1, Err(failed)), 1).is_none());
    assert!(matches!(second.wait(), Err(Error::Rejected(_))));
    assert!(!message.is_settled());
    message.hear(at_place(0, Ok(7.into())), 1);
    assert!(message.is_settled());
    assert_eq!(first.wait().unwrap().result, 7.into());
}

fn message_like(other: &Message) -> (Message, Pending<Answer>) {
    message(&other.name, other.repeat, other.deadline)
}

#[test]
fn a_read_that_may_be_asked_again_waits() {
    let (mut message, _pending) = message("get", Repeat::Freely, Instant::now());
    attempt(&mut message, 1);
    let busy = Failure::new("busy", Retry::Later, "");
    assert_eq!(message.hear(at_place(0, Err(busy.clone())), 1), Some(busy));
    assert!(!message.is_settled());
}

#[test]
fn only_what_never_happened_moves_to_another_session() {
    let lost = || Failure::new("session_lost", Retry::Never, "");
    let (mut message, _pending) = write();
    message.place = Some((7, 1));
    attempt(&mut message, 1);
    assert!(!message.refuse(1, lost(), Instant::now()));
    assert_eq!(message.place, None);
    message.place = Some((8, 1));
    attempt(&mut message, 2);
    attempt(&mut message, 3);
    assert!(message.refuse(3, lost(), Instant::now()));
    assert_eq!(message.place, Some((8, 1)));
}

#[test]
fn a_late_refusal_waits_for_the_newer_attempt() {
    let (mut message, _pending) = write();
    attempt(&mut message, 1);
    attempt(&mut message, 2);
    assert!(!refuse(&mut message, 1, Applied::No, Retry::Never));
    assert!(message.live.is_some());
}

#[test]
fn without_a_session_nothing_is_sent_again_in_doubt() {
    let (mut message, pending) = message("put", Repeat::AfterRefusal, Instant::now());
    attempt(&mut message, 1);
    assert!(!refuse(&mut message, 1, Applied::No, Retry::Later));
    attempt(&mut message, 2);
    assert!(refuse(&mut message, 2, Applied::Unknown, Retry::Same));
    message.end(None);
    assert!(matches!(pending.wait(), Err(Error::Unknown(_))));
}

#[test]
fn only_what_is_alike_shares_a_message() {
    let now = Instant::now();
    let (mut first, _pending) = message("put", Repeat::InSession, now);
    let later = now + DEADLINES_APART * 2;
    for (name, repeat, deadline) in [
        ("delete", Repeat::InSession, now),
        ("put", Repeat::AfterRefusal, now),
        ("put", Repeat::InSession, later),
    ] {
        assert!(first.join(message(name, repeat, deadline).0).is_some(), "{name}");
    }
    let mut joined = 1;
    while first.join(message("put", Repeat::InSession, now).0).is_none() {
        joined += 1;
    }
    assert_eq!((joined, first.count()), (OPERATIONS_MAX, OPERATIONS_MAX));
}

#[test]
fn at_most_eight_bulk_deletes_share_a_message() {
    let now = Instant::now();
    let (mut first, _pending) = message("revoke", Repeat::InSession, now);
    while first.join(message("revoke", Repeat::InSession, now).0).is_none() {}
    assert_eq!(first.count(), 8);
}

#[test]
fn pauses_grow_to_half_a_second_and_are_drawn() {
    let (mut message, _pending) = write();
    for doubled in 0..10 {
        let whole = PAUSE_MAX.min(PAUSE_MIN * (1 << doubled));
        let pause = message.pause(Retry::Later);
        assert!(whole / 2 <= pause && pause <= whole, "{pause:?} of {whole:?}");
    }
}

fn with_last(name: &str, place: usize, last: Value, deadline: Instant) -> Message {
    let operation = [vec![name.into()], vec![Value::Nil; place - 1], vec![last]].concat();
    Message::new(operation, Repeat::of(name), deadline, pair(Box::new(Some)).0)
}

#[test]
fn writes_that_must_be_alone_share_no_message() {
    let now = Instant::now();
    for (name, place) in [("txn", 1), ("copy", 3), ("put", 6)] {
        let mut first = message(name, Repeat::InSession, now).0;
        let other = first.join(with_last(name, place, true.into(), now));
        assert_eq!(other.unwrap().repeat, Repeat::InSession);
    }
}

#[test]
fn the_wait_of_a_watch_is_added_to_its_deadline() {
    let (now, wait) = (Instant::now(), Duration::from_secs(20));
    let watch = with_last("watch", 5, 20_000.into(), now);
    assert_eq!((watch.repeat, watch.wait, watch.deadline), (Repeat::Freely, wait, now + wait));
}

#[test]
fn an_amount_may_be_negative() {
    assert_eq!(with_last("add", 2, (-1).into(), Instant::now()).operations.last(), Some(&0xff));
}

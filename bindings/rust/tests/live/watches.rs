//! Tests watch start positions, event delivery and termination.

use std::thread;
use std::time::Duration;

use dkv::{Op, Txn, Value};

use crate::{exclusive_cluster, next};

#[test]
fn a_watch_honours_each_start_position() {
    let (_guard, kv) = exclusive_cluster();
    let b = kv.put("w/b", "1").wait().unwrap().mod_revision;
    let a = kv.put("w/a", "2").wait().unwrap().mod_revision;
    let mut now = kv.watch("w/b").prev_kv().start().unwrap();
    let mut after = kv.watch_prefix("w/").after(b).start().unwrap();
    let mut initial = kv.watch_prefix("w/").initial().start().unwrap();
    let mut one = kv.watch("w/b").initial().start().unwrap();
    assert_eq!(now.next_timeout(Duration::ZERO), Ok(None));
    kv.put("w/bb", "3").wait().unwrap();
    let deleted = kv.delete("w/b").wait().unwrap().store_revision;

    let event = next(&mut now);
    assert_eq!(
        (event.mod_revision, event.item, event.prev_kv.unwrap().value),
        (deleted, None, b"1".into())
    );
    assert_eq!([(); 3].map(|()| next(&mut after).mod_revision), [a, a + 1, deleted]);
    assert_eq!([(); 2].map(|()| next(&mut one).mod_revision), [b, deleted]);
    let seen = [(); 3].map(|()| {
        let event = next(&mut initial);
        (event.mod_revision, event.is_last, initial.store_revision().is_some())
    });
    assert_eq!(seen, [(a, false, false), (b, true, true), (a + 1, true, true)]);
}

#[test]
fn a_revision_split_across_responses_is_delivered_completely() {
    let (_guard, kv) = exclusive_cluster();
    let puts: Vec<_> = (0..1500).map(|it| kv.put(format!("many/{it:04}"), "").send()).collect();
    let last = puts.into_iter().map(|it| it.wait().unwrap().mod_revision).max().unwrap();
    let mut watch = kv.watch_prefix("many/").start().unwrap();
    assert!(kv.txn(Txn::new().then(Op::delete_prefix("many/"))).wait().unwrap().succeeded);
    for index in 0..1500 {
        let event = next(&mut watch);
        assert_eq!((event.key, event.is_last), (format!("many/{index:04}").into(), index == 1499));
        assert_eq!(watch.store_revision(), Some(last + u64::from(event.is_last)));
    }
}

#[test]
fn a_compacted_watch_yields_an_error_and_finishes() {
    let (_guard, kv) = exclusive_cluster();
    // Retry if the serving node has not applied the compaction yet.
    let (error, mut watch) = loop {
        let mut watch = kv.watch("gone").start().unwrap();
        let revisions = [(); 4].map(|()| kv.put("gone", "v").wait().unwrap().mod_revision);
        kv.call("compact").with(revisions[3]).wait().unwrap();
        for _node in 0..3 {
            kv.get("gone").wait().unwrap(); // Round-robin reads make every node catch up.
        }
        match watch.next().unwrap() {
            Ok(event) => assert_eq!(event.mod_revision, revisions[0]),
            Err(error) => break (error, watch),
        }
    };
    assert!(error.is_compacted() && watch.next().is_none(), "{error}");
}

#[test]
fn another_thread_stops_a_watch() {
    let (_guard, kv) = exclusive_cluster();
    let mut watch = kv.watch("quiet").start().unwrap();
    let stopper = watch.stopper();
    let waiter = thread::spawn(move || watch.next());
    kv.get("quiet").wait().unwrap();
    stopper.stop();
    assert_eq!(waiter.join().unwrap(), None);
}

#[test]
fn long_polls_do_not_count_against_the_in_flight_limit() {
    let (_guard, kv) = exclusive_cluster();
    let before = kv.put("crowd", "1").wait().unwrap().mod_revision;
    let poll = || {
        let range = kv.call("watch").with(&b"crowd"[..]).with(&b"crowd\0"[..]);
        range.with(before + 1).with(Value::Nil).with(60_000).send()
    };
    let polls = [(); 4200].map(|()| poll());
    kv.get("crowd").wait().unwrap();
    kv.put("crowd", "2").wait().unwrap();
    assert!(polls.into_iter().all(|it| it.wait().unwrap().result[0][0].is_array()));
}

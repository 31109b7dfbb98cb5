//! Locks exclude, hand over, tell their holder, and are lost.

use std::thread;
use std::time::Duration;

use dkv::{Client, Compare, Lock, LockGuard, Txn};

use crate::{cluster, count, next, PATIENCE};

fn lock(kv: &Client, name: &str) -> Lock {
    kv.lock(name).ttl(PATIENCE)
}

fn key(name: &str, guard: &LockGuard) -> String {
    format!("{name}/{:x}", guard.lease().id())
}

fn holds(kv: &Client, fence: Compare) -> bool {
    kv.txn(Txn::new().when(fence)).wait().unwrap().succeeded
}

#[test]
fn those_who_give_up_leave_no_key() {
    let (_turn, kv) = cluster();
    let _inner = lock(&kv, "one/inner").acquire().unwrap(); // no contender for `one`
    let lock = lock(&kv, "one");
    let guard = lock.try_acquire().unwrap().expect("it is free");
    assert!(lock.try_acquire().unwrap().is_none());
    assert!(lock.acquire_timeout(Duration::from_millis(50)).unwrap().is_none());
    let mut keys = kv.watch_prefix("one/").after(guard.token()).start().unwrap();
    let (queued, gone) = (next(&mut keys), next(&mut keys));
    assert_eq!((queued.key, gone.item), (gone.key, None));
    guard.release().unwrap();
    assert_eq!(count(&kv, "one/"), 1);
    assert_eq!(kv.lock("").acquire().unwrap_err().code(), "bad_request");
}

#[test]
fn the_next_candidate_leads_and_observers_see_it() {
    let (_turn, kv) = cluster();
    let election = lock(&kv, "web").value("a");
    let mut leaders = election.observe().map(|it| it.unwrap().map(|it| it.text().into_owned()));
    assert_eq!(leaders.next(), Some(None));
    let first = election.acquire().unwrap();
    let (mut queue, second) = (kv.watch_prefix("web/").start().unwrap(), lock(&kv, "web"));
    let second = thread::spawn(move || second.value("b").acquire().unwrap());
    next(&mut queue);
    for value in ["a2", "a3", "a4"] {
        first.proclaim(value).unwrap();
    }
    let (fence, token) = (first.fence(), first.token());
    assert!(holds(&kv, fence.clone()) && !second.is_finished());
    drop(first);
    let second = second.join().unwrap();
    assert!(second.token() > token && !holds(&kv, fence));
    assert_eq!(election.holder().unwrap().unwrap().token, second.token());
    drop(second);
    let seen: Vec<_> = leaders.map_while(|it| it).collect();
    assert_eq!(seen, ["a", "a2", "a3", "a4", "b"]);
}

/// Otherwise the next holder could find the keys of the last one.
#[test]
fn the_keys_of_its_lease_go_in_the_revision_that_frees_a_lock() {
    let (_turn, kv) = cluster();
    for _ in 0..10 {
        let guard = lock(&kv, "both/lock").acquire().unwrap();
        let put = kv.put_with_lease("both/address", "", guard.lease().id()).wait().unwrap();
        guard.release().unwrap();
        let mut gone = kv.watch_prefix("both/").after(put).start().unwrap();
        assert_eq!(next(&mut gone).revision, next(&mut gone).revision);
    }
}

#[test]
fn a_key_that_has_left_its_lease_has_lost_the_lock() {
    let (_turn, kv) = cluster();
    let guard = lock(&kv, "taken").acquire().unwrap();
    let mut changes = kv.watch(key("taken", &guard)).start().unwrap();
    kv.put(key("taken", &guard), "without the lease").wait().unwrap();
    assert!(guard.wait_lost(PATIENCE) && !holds(&kv, guard.fence()));
    assert!(guard.check().unwrap_err().to_string().contains("taken from its lease"));
    assert_eq!(guard.proclaim("v").unwrap_err().code(), "lease_lost");
    assert_eq!([(); 2].map(|()| next(&mut changes).item.is_some()), [true, false]);
}

#[test]
fn a_waiter_whose_key_had_a_break_queues_again() {
    let (_turn, kv) = cluster();
    let first = lock(&kv, "break").acquire().unwrap();
    let (mut queue, second) = (kv.watch_prefix("break/").start().unwrap(), lock(&kv, "break"));
    let second = thread::spawn(move || second.acquire().unwrap());
    let queued = next(&mut queue);
    kv.put(&queued.key, "").wait().unwrap();
    let _back = kv.put_with_lease(&queued.key, "", queued.item.unwrap().lease).wait();
    drop(first);
    assert!(second.join().unwrap().token() > queued.revision);
}

#[test]
fn a_cluster_that_was_never_reached_is_an_error() {
    let nobody = Client::connect_insecure(["127.0.0.1:1"]).unwrap().with_timeout(Duration::ZERO);
    assert_eq!(nobody.lock("l").acquire().unwrap_err().code(), "timeout");
}

//! Tests mutual exclusion, handover, observers and lock loss.

use std::thread;
use std::time::Duration;

use dkv::{Client, Compare, Lock, LockGuard, Txn};

use crate::{TIMEOUT, count, exclusive_cluster, next};

fn lock(kv: &Client, name: &str) -> Lock {
    kv.lock(name).ttl(TIMEOUT)
}

fn key(name: &str, guard: &LockGuard) -> String {
    format!("{name}/{:x}", guard.lease().id())
}

fn holds(kv: &Client, fence: Compare) -> bool {
    kv.txn(Txn::new().when(fence)).wait().unwrap().succeeded
}

#[test]
fn failed_acquisitions_leave_no_key() {
    let (_guard, kv) = exclusive_cluster();
    let _inner = lock(&kv, "one/inner").acquire().unwrap(); // A nested name is a separate lock.
    let lock = lock(&kv, "one");
    let guard = lock.try_acquire().unwrap().expect("it is free");
    assert!(lock.try_acquire().unwrap().is_none());
    assert!(lock.acquire_timeout(Duration::from_millis(50)).unwrap().is_none());
    let mut keys = kv.watch_prefix("one/").after(guard.token()).start().unwrap();
    let queued = next(&mut keys);
    let deleted = next(&mut keys);
    assert_eq!((queued.key, deleted.item), (deleted.key, None));
    guard.release().unwrap();
    assert_eq!(count(&kv, "one/"), 1);
    assert_eq!(kv.lock("").acquire().unwrap_err().code(), "bad_request");
}

#[test]
fn the_next_candidate_leads_and_observers_see_it() {
    let (_guard, kv) = exclusive_cluster();
    let election = lock(&kv, "web").value("a");
    let mut leaders =
        election.observe().map(|it| it.unwrap().map(|it| it.text().unwrap().to_owned()));
    assert_eq!(leaders.next(), Some(None));
    let first = election.acquire().unwrap();
    let mut queue = kv.watch_prefix("web/").start().unwrap();
    let second = lock(&kv, "web");
    let second = thread::spawn(move || second.value("b").acquire().unwrap());
    next(&mut queue);
    for value in ["a2", "a3", "a4"] {
        first.proclaim(value).unwrap();
    }
    let fence = first.fence();
    let token = first.token();
    assert!(holds(&kv, fence.clone()) && !second.is_finished());
    drop(first);
    let second = second.join().unwrap();
    assert!(second.token() > token && !holds(&kv, fence));
    assert_eq!(election.holder().unwrap().unwrap().token, second.token());
    drop(second);
    let seen: Vec<_> = leaders.map_while(|it| it).collect();
    assert_eq!(seen, ["a", "a2", "a3", "a4", "b"]);
}

/// Otherwise the next holder could still see the previous holder's keys.
#[test]
fn release_deletes_the_lock_and_its_leased_keys_atomically() {
    let (_guard, kv) = exclusive_cluster();
    for _ in 0..10 {
        let guard = lock(&kv, "both/lock").acquire().unwrap();
        let put =
            kv.put_with_lease("both/address", "", guard.lease().id()).wait().unwrap().mod_revision;
        guard.release().unwrap();
        let mut deleted = kv.watch_prefix("both/").after(put).start().unwrap();
        assert_eq!(next(&mut deleted).mod_revision, next(&mut deleted).mod_revision);
    }
}

#[test]
fn detaching_the_key_from_its_lease_loses_the_lock() {
    let (_guard, kv) = exclusive_cluster();
    let guard = lock(&kv, "taken").acquire().unwrap();
    let mut changes = kv.watch(key("taken", &guard)).start().unwrap();
    kv.put(key("taken", &guard), "without the lease").wait().unwrap();
    assert!(guard.wait_lost(TIMEOUT) && !holds(&kv, guard.fence()));
    assert!(guard.check().unwrap_err().to_string().contains("detached from the lease"));
    assert_eq!(guard.proclaim("v").unwrap_err().code(), "lease_lost");
    assert_eq!([(); 2].map(|()| next(&mut changes).item.is_some()), [true, false]);
}

#[test]
fn a_waiter_requeues_after_its_key_is_detached_and_reattached() {
    let (_guard, kv) = exclusive_cluster();
    let first = lock(&kv, "break").acquire().unwrap();
    let mut queue = kv.watch_prefix("break/").start().unwrap();
    let second = lock(&kv, "break");
    let second = thread::spawn(move || second.acquire().unwrap());
    let queued = next(&mut queue);
    kv.put(&queued.key, "").wait().unwrap();
    let _reattached = kv.put_with_lease(&queued.key, "", queued.item.unwrap().lease).wait();
    drop(first);
    assert!(second.join().unwrap().token() > queued.mod_revision);
}

#[test]
fn a_cluster_that_was_never_reached_is_an_error() {
    let unreachable =
        Client::connect_insecure(["127.0.0.1:1"]).unwrap().with_timeout(Duration::ZERO);
    assert_eq!(unreachable.lock("l").acquire().unwrap_err().code(), "timeout");
}

//! A lock, a lease and a watch keep working while leaders are killed.

use std::sync::atomic::{AtomicBool, Ordering::SeqCst};
use std::thread;

use dkv::{Client, Op, Txn};

use crate::{TIMEOUT, admin, count, exclusive_cluster, next};

/// Kills the leader's process, which its supervisor then restarts.
fn kill_the_leader(kv: &Client) {
    loop {
        let leader = kv.call("members").wait().unwrap().result;
        for _ in 0..3 {
            let status = kv.status().wait().unwrap().result;
            if status["node"]["name"] == leader["leader"] {
                let pid = status["node"]["pid"].as_i64().unwrap() as libc::pid_t;
                // SAFETY: the call touches no memory.
                return assert_eq!(unsafe { libc::kill(pid, libc::SIGKILL) }, 0);
            }
        }
    }
}

/// Increments without compare-and-swap, so two concurrent holders would write a number twice.
fn count_under_the_lock(should_stop: &AtomicBool) {
    let kv = admin();
    let lock = kv.lock("counting").ttl(TIMEOUT);
    while !should_stop.load(SeqCst) {
        let guard = lock.acquire().unwrap();
        let read = kv.get("counter").wait().unwrap();
        let number = read.map_or(0, |it| it.text().unwrap().parse::<u64>().unwrap()) + 1;
        let write = Txn::new().when(guard.fence()).then(Op::put("counter", number.to_string()));
        assert!(kv.txn(write).wait().unwrap().succeeded);
    }
}

#[test]
fn no_increment_is_lost_or_duplicated_during_failover() {
    let (_guard, kv) = exclusive_cluster();
    static SHOULD_STOP: AtomicBool = AtomicBool::new(false);
    let lease = kv.lease(TIMEOUT).unwrap();
    kv.put_with_lease("alive/k", "", lease.id()).wait().unwrap();
    let mut watch = kv.watch("counter").start().unwrap();
    let counters = [(); 3].map(|()| thread::spawn(|| count_under_the_lock(&SHOULD_STOP)));
    let mut number = 0;
    for kills in (0..3).rev() {
        let now = kv.get("counter").wait().unwrap().map_or(0, |it| it.version);
        while number < now + 10 {
            number += 1;
            assert_eq!(next(&mut watch).item.unwrap().text().unwrap(), number.to_string());
        }
        if kills > 0 {
            kill_the_leader(&kv);
        }
    }
    SHOULD_STOP.store(true, SeqCst);
    counters.into_iter().for_each(|it| it.join().unwrap());
    assert_eq!((count(&kv, "counting/"), count(&kv, "alive/"), lease.is_held()), (0, 1, true));
}

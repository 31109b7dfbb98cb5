//! Locks, leases and watches log why they make no progress.

use std::collections::HashSet;
use std::sync::Mutex;
use std::thread;
use std::time::{Duration, Instant};

use crate::{exclusive_cluster, next};

static LOG: CapturedLog = CapturedLog(Mutex::new(String::new()));

struct CapturedLog(Mutex<String>);

impl log::Log for CapturedLog {
    fn enabled(&self, _: &log::Metadata) -> bool {
        true
    }

    fn log(&self, record: &log::Record) {
        self.0.lock().unwrap().push_str(&format!("{}\n", record.args()));
    }

    fn flush(&self) {}
}

fn is_logged(part: &str) -> bool {
    LOG.0.lock().unwrap().contains(part)
}

fn signal(nodes: &HashSet<i64>, signal: libc::c_int) {
    // SAFETY: the call touches no memory.
    nodes.iter().for_each(|&pid| assert_eq!(unsafe { libc::kill(pid as libc::pid_t, signal) }, 0));
}

#[test]
fn a_lock_a_lease_and_a_watch_log_an_outage_and_its_end() {
    let (_guard, kv) = exclusive_cluster();
    log::set_logger(&LOG).unwrap();
    log::set_max_level(log::LevelFilter::Warn);
    let mut nodes = HashSet::new();
    while nodes.len() < 3 {
        nodes.insert(kv.status().wait().unwrap().result["node"]["pid"].as_i64().unwrap());
    }
    let kv = kv.with_timeout(Duration::from_secs(5));
    let lock = kv.lock("outage").value("secret");
    drop(lock.acquire().unwrap()); // Only a lock that has reached a node waits through an outage.
    let mut watch = kv.watch_prefix("outage/").start().unwrap();
    let actions = ["acquire lock 'outage'", "continue a watch"];
    let lease = kv.lease(Duration::from_secs(21)).unwrap();
    let renewal = format!("renew lease {:x}", lease.id());
    let is_cause_logged = |it: &str| is_logged(&format!("cannot {it}, retrying: timeout: "));
    let are_causes_logged =
        || actions.into_iter().all(is_cause_logged) && is_cause_logged(&renewal);
    signal(&nodes, libc::SIGSTOP);
    thread::scope(|scope| {
        scope.spawn(|| drop(lock.acquire().unwrap()));
        scope.spawn(|| next(&mut watch));
        let started_at = Instant::now();
        while !are_causes_logged() && started_at.elapsed() < Duration::from_secs(60) {
            thread::sleep(Duration::from_millis(100));
        }
        signal(&nodes, libc::SIGCONT);
    });
    assert!(are_causes_logged());
    assert!(actions.iter().all(|it| is_logged(&format!("able to {it} again"))));
    assert!(!is_logged("secret"));
}

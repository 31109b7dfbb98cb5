//! Integration tests that need a running cluster: `../with_cluster.sh cargo test --test live`.

mod access;
mod failover;
mod leases;
mod locks;
mod outages;
#[cfg(target_os = "linux")]
mod signals;
mod transactions;
mod watches;

use std::env;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dkv::{Client, Event, Keys, Watch};

/// Used for timeouts and TTLs that must not expire during a test.
const TIMEOUT: Duration = Duration::from_secs(120);

fn env_var(name: &str) -> String {
    env::var(name).expect("with_cluster.sh sets it")
}

fn admin() -> Client {
    Client::from_bundle(env_var("DKV_BUNDLE")).unwrap().with_timeout(TIMEOUT)
}

/// Serializes the tests, because some compact the history or kill nodes.
fn exclusive_cluster() -> (MutexGuard<'static, ()>, Client) {
    static CLUSTER_MUTEX: Mutex<()> = Mutex::new(());
    (CLUSTER_MUTEX.lock().unwrap_or_else(PoisonError::into_inner), admin())
}

#[track_caller]
fn next(watch: &mut Watch) -> Event {
    watch.next_timeout(TIMEOUT).unwrap().expect("an event comes")
}

fn count(kv: &Client, prefix: &str) -> usize {
    kv.list(&Keys::prefix(prefix)).unwrap().items.len()
}

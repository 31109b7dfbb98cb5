//! Against a living cluster: `../with_cluster.sh cargo test --test live`.

mod access;
mod kills;
mod leases;
mod locks;
mod transactions;
mod watches;

use std::env;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use dkv::{Client, Event, Keys, Watch};

/// As a timeout or a TTL it is longer than any test takes.
const PATIENCE: Duration = Duration::from_secs(120);

fn given(name: &str) -> String {
    env::var(name).expect("with_cluster.sh sets it")
}

fn admin() -> Client {
    Client::from_bundle(given("DKV_BUNDLE")).unwrap().with_timeout(PATIENCE)
}

/// Tests take turns, because some compact the history or kill nodes.
fn cluster() -> (MutexGuard<'static, ()>, Client) {
    static TURN: Mutex<()> = Mutex::new(());
    (TURN.lock().unwrap_or_else(PoisonError::into_inner), admin())
}

#[track_caller]
fn next(watch: &mut Watch) -> Event {
    watch.next_timeout(PATIENCE).unwrap().expect("an event comes")
}

fn count(kv: &Client, prefix: &str) -> usize {
    kv.list(&Keys::prefix(prefix)).unwrap().items.len()
}

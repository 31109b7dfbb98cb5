//! How a thread waits: for whatever can be polled, and for a latch that another thread sets.
//!
//! Calls, watches and leases are written once, against wakers. So a program can await them or
//! block on them, and one thread can wait for several things.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

/// Locks a mutex. No code of this crate leaves its data half changed, so a panic does no harm.
pub(crate) fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Parks this thread until `poll` is ready, or returns `None` after the timeout.
pub(crate) fn block_for<T>(
    timeout: Duration,
    mut poll: impl FnMut(&mut Context<'_>) -> Poll<T>,
) -> Option<T> {
    let began = Instant::now();
    let waker = Waker::from(Arc::new(Parked(thread::current())));
    loop {
        if let Poll::Ready(it) = poll(&mut Context::from_waker(&waker)) {
            return Some(it);
        }
        thread::park_timeout(timeout.checked_sub(began.elapsed())?);
    }
}

/// Parks this thread until `poll` is ready.
pub(crate) fn block<T>(poll: impl FnMut(&mut Context<'_>) -> Poll<T>) -> T {
    block_for(Duration::MAX, poll).expect("no program runs for so long")
}

struct Parked(Thread);

impl Wake for Parked {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// A flag that is set once, and then wakes all who wait for it. Its clones are the same flag.
#[derive(Clone, Debug, Default)]
pub(crate) struct Latch(Arc<Mutex<Flag>>);

#[derive(Debug, Default)]
struct Flag {
    is_set: bool,
    /// By the number of their listener.
    wakers: BTreeMap<u64, Waker>,
    listeners: u64,
}

impl Latch {
    pub fn set(&self) {
        let mut flag = lock(&self.0);
        flag.is_set = true;
        let wakers = std::mem::take(&mut flag.wakers);
        drop(flag);
        wakers.into_values().for_each(Waker::wake);
    }

    pub fn is_set(&self) -> bool {
        lock(&self.0).is_set
    }

    pub fn listen(&self) -> Listener {
        let mut flag = lock(&self.0);
        flag.listeners += 1;
        Listener { latch: self.clone(), number: flag.listeners }
    }

    /// Returns whether it was set in time.
    pub fn wait(&self, timeout: Duration) -> bool {
        let listener = self.listen();
        block_for(timeout, |context| listener.poll(context)).is_some()
    }
}

/// One who waits for a latch. The latch forgets it when it is dropped.
pub(crate) struct Listener {
    pub latch: Latch,
    number: u64,
}

impl Listener {
    pub fn poll(&self, context: &mut Context<'_>) -> Poll<()> {
        let mut flag = lock(&self.latch.0);
        if flag.is_set {
            return Poll::Ready(());
        }
        flag.wakers.insert(self.number, context.waker().clone());
        Poll::Pending
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        let _waker = lock(&self.latch.0).wakers.remove(&self.number);
    }
}

#[cfg(test)]
#[test]
fn a_latch_keeps_nothing_of_those_who_gave_up() {
    let latch = Latch::default();
    assert!(!latch.wait(Duration::ZERO));
    assert!(lock(&latch.0).wakers.is_empty());
}

//! Locks and elections: one holder at a time, with a fencing token.
//!
//! Each contender puts a key with a lease of its own. The oldest one holds the lock, and its
//! creation revision is the token. Every other contender watches only the key before its own, so a
//! release wakes one client.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant};

use crate::client::Client;
use crate::error::{Error, Result};
use crate::holders::{Holder, Holders};
use crate::lease::{Lease, LeaseState, RETRY_DELAY};
use crate::queue::{OUT_OF_QUEUE, Queue, QueueEntry};
use crate::retry_log::RetryLog;
use crate::txn::{Compare, Op, Outcome, Txn};
use crate::waiting::lock;

const TTL: Duration = Duration::from_secs(10);
/// How long a failed attempt waits for its lease to be revoked.
const REVOKE_TIMEOUT: Duration = Duration::from_millis(500);
/// A waiter rereads the queue at least this often, in case its own key was deleted.
const QUEUE_REFRESH_INTERVAL: Duration = Duration::from_secs(600);
const NOT_FIRST: &str = "an earlier holder or waiter has regained the lock, probably because \
    the cluster was restored from a backup or rolled back";

/// A named distributed lock, compatible with dkv's other clients and `dkvctl lock`. Set a
/// [`value`](Self::value) to use it for leader election.
///
/// ```no_run
/// # use dkv::{Op, Txn};
/// # fn main() -> dkv::Result<()> {
/// # let kv = dkv::Client::from_bundle("app.dkvkey")?;
/// let guard = kv.lock("report").acquire()?;
/// let write = Txn::new().when(guard.fence()).then(Op::put("reports/last", "done"));
/// println!("written: {}", kv.txn(write).wait()?.succeeded);
/// drop(guard); // releases it
/// # Ok(())
/// # }
/// ```
///
/// Waiters are served in FIFO order. Each `acquire` queues separately, so threads can share one
/// `Lock`. It is not reentrant: acquiring it again while holding it deadlocks.
#[derive(Debug)]
#[must_use = "the lock is not held until you call `acquire`"]
pub struct Lock {
    queue: Queue,
    ttl: Duration,
    value: Vec<u8>,
    /// Whether any attempt has reached the cluster. Until then, timeouts are not retried.
    has_reached_cluster: AtomicBool,
}

impl Lock {
    pub(crate) fn new(client: &Client, name: &[u8]) -> Self {
        let queue = Queue::new(client, name);
        Lock { queue, ttl: TTL, value: Vec::new(), has_reached_cluster: AtomicBool::new(false) }
    }

    /// How long the lock outlives a holder that has died: 10 s by default, 2 s at least. With less
    /// than the default, a holder may lose it while dkv replaces its own leader.
    pub fn ttl(self, ttl: Duration) -> Self {
        Lock { ttl, ..self }
    }

    /// Sets the value that [`holder`](Self::holder) reports, such as an address. Empty by default.
    pub fn value(self, value: impl Into<Vec<u8>>) -> Self {
        Lock { value: value.into(), ..self }
    }

    /// Blocks until the lock is acquired, retrying during outages.
    ///
    /// # Errors
    ///
    /// `timeout` if this `Lock` has never reached a node, which suggests a wrong address. `denied`
    /// without write permission on `NAME/`, and `bad_request` if the name is empty.
    pub fn acquire(&self) -> Result<LockGuard> {
        Ok(self.acquire_timeout(Duration::MAX)?.expect("an infinite timeout should never expire"))
    }

    /// Acquires the lock if it is free, and returns `None` otherwise.
    ///
    /// # Errors
    ///
    /// As for [`acquire`](Self::acquire), and `timeout` if no node responds.
    pub fn try_acquire(&self) -> Result<Option<LockGuard>> {
        if self.holder()?.is_some() {
            return Ok(None); // Checking first avoids a write when the lock is already held.
        }
        self.acquire_timeout(Duration::ZERO)
    }

    /// Like [`acquire`](Self::acquire), but leaves the queue and returns `None` after `timeout`.
    /// During an outage it can return late, by up to the client's timeout.
    pub fn acquire_timeout(&self, timeout: Duration) -> Result<Option<LockGuard>> {
        if self.queue.name.is_empty() {
            return Err(Error::rejected("bad_request", "lock name must not be empty"));
        }
        let started_at = Instant::now();
        let time_left = || timeout.saturating_sub(started_at.elapsed());
        let mut retry_log = self.queue.retry_log("acquire");
        loop {
            match self.attempt(&time_left, &mut retry_log) {
                Err(error) if self.should_retry(&error) => retry_log.record_failure(&error),
                done => return done,
            }
            if time_left().is_zero() {
                return Ok(None);
            }
            thread::sleep(RETRY_DELAY);
        }
    }

    /// Returns the current holder, or `None` if the lock is free.
    ///
    /// # Errors
    ///
    /// `denied` without read permission, and `timeout` if no node responds.
    pub fn holder(&self) -> Result<Option<Holder>> {
        loop {
            match self.queue.first() {
                // The revision was compacted between two reads, so start over.
                Err(error) if error.is_compacted() => {}
                read => return Ok(read?.as_ref().map(Holder::from_item)),
            }
        }
    }

    /// Returns an iterator over the current holder and all later changes.
    pub fn observe(&self) -> Holders {
        Holders::new(self.queue.clone())
    }

    /// Returns whether to make another attempt after this error.
    fn should_retry(&self, error: &Error) -> bool {
        if error.code() == "bad_reply" {
            return false; // Another attempt would get the same reply.
        }
        if error.code() == "lease_lost" || matches!(error, Error::Unknown(_)) {
            self.has_reached_cluster.store(true, Relaxed);
            return true;
        }
        error.is_transient() && self.has_reached_cluster.load(Relaxed)
    }

    /// Queues with a new lease. If that fails in any way, the lease is revoked, so no key stays.
    fn attempt(
        &self,
        time_left: &dyn Fn() -> Duration,
        retry_log: &mut RetryLog,
    ) -> Result<Option<LockGuard>> {
        let queue = &self.queue;
        let enqueue = |grant: Txn, id| {
            let put = Op::put_with_lease(queue.key_of(id), &self.value, id);
            grant.then(put).then(Op::lock_predecessor(&queue.name, 0))
        };
        let (mut lease, enqueued) =
            Lease::grant(&queue.client, self.ttl, |id| Some(queue.key_of(id)), enqueue)?;
        self.has_reached_cluster.store(true, Relaxed);
        let entry = QueueEntry::new(queue.key_of(lease.id()), lease.id(), enqueued.store_revision);
        match self.wait_until_first(&lease, &entry, enqueued, time_left, retry_log) {
            Ok(Some(revision)) => LockGuard::new(lease, queue.clone(), entry, revision).map(Some),
            failed => {
                // If this fails, the lease expires on its own.
                let _ = lease.revoke_within(REVOKE_TIMEOUT);
                failed.map(|_| None)
            }
        }
    }

    /// Returns the revision at which `entry` was first in the queue, or `None` on timeout.
    fn wait_until_first(
        &self,
        lease: &Lease,
        entry: &QueueEntry,
        enqueued: Outcome,
        time_left: &dyn Fn() -> Duration,
        retry_log: &mut RetryLog,
    ) -> Result<Option<u64>> {
        let lost_latch = &lease.state.lost_latch;
        let mut read = Queue::position(enqueued);
        loop {
            lease.check()?;
            let waited = match read.inspect(|_| retry_log.record_success()) {
                Ok(position) => match position.predecessor {
                    None => return Ok(Some(position.revision)),
                    Some(_) if time_left().is_zero() => return Ok(None),
                    // Reread the queue afterwards: the predecessor may be a waiter that gave up,
                    // not the holder.
                    Some(id) => {
                        let predecessor = QueueEntry::new(self.queue.key_of(id), id, 0);
                        self.queue.wait_until_removed(
                            &predecessor,
                            position.revision,
                            lost_latch,
                            time_left().min(QUEUE_REFRESH_INTERVAL),
                        )
                    }
                },
                Err(error) => Err(error),
            };
            match waited {
                Err(error) if error.is_transient() || error.is_compacted() => {
                    retry_log.record_failure(&error);
                    lost_latch.wait(RETRY_DELAY)
                }
                other => other?,
            };
            if time_left().is_zero() {
                return Ok(None);
            }
            lease.check()?;
            read = self.queue.read_position(entry);
        }
    }
}

/// A lock that was acquired. Dropping it releases the lock, and blocks like
/// [`release`](Self::release).
///
/// The lock is lost if its lease is lost, or if its key is deleted or detached from the lease. The
/// holder is not interrupted, and **a paused holder may act before noticing the loss**. Guard
/// writes to dkv with [`fence`](Self::fence), and writes to other systems with
/// [`token`](Self::token).
#[derive(Debug)]
#[must_use = "dropping the guard releases the lock"]
pub struct LockGuard {
    lease: Lease,
    held: Arc<HeldLock>,
}

impl LockGuard {
    fn new(mut lease: Lease, queue: Queue, entry: QueueEntry, revision: u64) -> Result<Self> {
        let held = Arc::new(HeldLock { queue, entry, key_mutex: Mutex::new(()) });
        let shared = held.clone();
        lease.spawn("dkv-lock", move |state| shared.monitor(state, revision))?;
        Ok(LockGuard { lease, held })
    }

    /// The fencing token, which is higher than that of every earlier holder. Send it with each
    /// write to the protected resource, which must refuse a token below the highest it has seen.
    pub fn token(&self) -> u64 {
        self.held.entry.token
    }

    /// Returns a comparison that succeeds only while this guard holds the lock. Call it for each
    /// transaction, because an old fence fails once the lock key has been written twice.
    pub fn fence(&self) -> Compare {
        self.held.entry.fence()
    }

    /// The lock's lease. Keys that are put with it are deleted when the lock is released.
    pub fn lease(&self) -> &Lease {
        &self.lease
    }

    /// Returns whether the lock is still held, without contacting the cluster.
    pub fn is_held(&self) -> bool {
        self.lease.is_held()
    }

    /// Checks that the lock is still held, without contacting the cluster.
    ///
    /// # Errors
    ///
    /// `lease_lost`, with the reason in the message.
    pub fn check(&self) -> Result<()> {
        self.lease.check()
    }

    /// Waits until the lock is lost, but no longer than `timeout`. Returns whether it is lost.
    pub fn wait_lost(&self, timeout: Duration) -> bool {
        self.lease.wait_lost(timeout)
    }

    /// Publishes a new [value](Lock::value).
    ///
    /// # Errors
    ///
    /// `lease_lost` if the lock is no longer held.
    pub fn proclaim(&self, value: impl AsRef<[u8]>) -> Result<()> {
        let HeldLock { queue, entry, key_mutex } = &*self.held;
        loop {
            self.check()?;
            let guard = lock(key_mutex);
            let version = entry.version();
            let put = Op::put_with_lease(&entry.key, &value, entry.lease);
            if queue.client.txn(Txn::new().when(entry.fence()).then(put)).wait()?.succeeded {
                entry.confirm(version + 1);
                return Ok(());
            }
            drop(guard);
            // Wait until the monitor thread sees a newer key version or reports the lock as lost.
            while entry.version() == version && !self.wait_lost(RETRY_DELAY) {}
        }
    }

    /// Releases the lock. Blocks for up to the client's timeout, or half a second if it is already
    /// lost.
    ///
    /// # Errors
    ///
    /// Fails if the cluster does not confirm the release. The lock is then freed when its lease
    /// expires.
    pub fn release(self) -> Result<()> {
        self.lease.revoke()
    }
}

/// The state that a guard shares with the thread that monitors its key.
#[derive(Debug)]
struct HeldLock {
    queue: Queue,
    entry: QueueEntry,
    /// Serializes `proclaim` and reads of the key, because the fence tolerates only one unobserved
    /// put.
    key_mutex: Mutex<()>,
}

impl HeldLock {
    /// Marks the lock as lost when its key leaves the queue, or can no longer be watched.
    fn monitor(&self, state: &LeaseState, revision: u64) {
        let mut retry_log = self.queue.retry_log("watch the key of");
        // A later attempt can succeed, perhaps with a renewed certificate.
        let is_curable = |it: &Error| {
            it.is_transient() || it.is_compacted() || it.code().starts_with("certificate_")
        };
        let mut start = Ok(Some(revision));
        let reason = loop {
            let watched = match start {
                Ok(None) => break NOT_FIRST.into(),
                Ok(Some(after)) => {
                    retry_log.record_success();
                    let stop = &state.lost_latch;
                    self.queue.wait_until_removed(&self.entry, after, stop, Duration::MAX)
                }
                Err(error) => Err(error),
            };
            let error = match watched {
                Ok(true) => break OUT_OF_QUEUE.into(),
                Ok(false) => return,
                Err(error) => error,
            };
            match error.code() {
                "lease_lost" => break OUT_OF_QUEUE.into(),
                _ if is_curable(&error) => retry_log.record_failure(&error),
                _ => break format!("cannot watch the lock's key ({error})"),
            }
            if state.lost_latch.wait(RETRY_DELAY) {
                return;
            }
            // Changes may have been compacted or rolled back. Only a read can tell.
            start = self.read();
        };
        if state.check().is_ok() {
            state.mark_lost(&reason);
            // Revoke the lease, so that a later put cannot return the key to the queue.
            drop(state.revoke());
        }
    }

    /// Rereads the queue. Returns the read revision, or `None` if this entry is no longer first.
    fn read(&self) -> Result<Option<u64>> {
        let _guard = lock(&self.key_mutex);
        let position = self.queue.read_position(&self.entry)?;
        Ok(position.predecessor.is_none().then_some(position.revision))
    }
}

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
use crate::lease::{Lease, Tenure, PAUSE};
use crate::queue::{Place, Queue, OUT_OF_QUEUE};
use crate::txn::{Compare, Op, Outcome, Txn};
use crate::waiting::lock;

const TTL: Duration = Duration::from_secs(10);
/// An attempt that has failed waits so long for its revoke.
const GIVING_UP: Duration = Duration::from_millis(500);
/// A waiter reads the queue again after this time at the latest.
const READ_AGAIN: Duration = Duration::from_secs(600);
const NOT_FIRST: &str = "an older contender is back in the queue, as after a restore";

/// A lock with a name, which programs in all languages and `dkvctl lock` share. With a
/// [`value`](Self::value) it is an election.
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
/// Waiters get it in the order in which they came. Each `acquire` is a contender of its own, so
/// threads can share one `Lock`, and a holder that acquires again waits for itself.
#[derive(Debug)]
#[must_use = "nothing is locked before `acquire`"]
pub struct Lock {
    queue: Queue,
    ttl: Duration,
    value: Vec<u8>,
    /// Whether the cluster has ever answered an attempt.
    was_reached: AtomicBool,
}

impl Lock {
    pub(crate) fn new(client: &Client, name: &[u8]) -> Self {
        let queue = Queue::new(client, name);
        Lock { queue, ttl: TTL, value: Vec::new(), was_reached: AtomicBool::new(false) }
    }

    /// How long the lock outlives a holder that has died: 10 s by default, 2 s at least. With less
    /// than the default, a holder may lose it while dkv replaces its own leader.
    pub fn ttl(self, ttl: Duration) -> Self {
        Lock { ttl, ..self }
    }

    /// What others see of this [holder](Self::holder), such as its address. Empty by default.
    pub fn value(self, value: impl Into<Vec<u8>>) -> Self {
        Lock { value: value.into(), ..self }
    }

    /// Waits for the lock, also through outages of the cluster.
    ///
    /// # Errors
    ///
    /// `timeout` if no node answers and this `Lock` has never reached one, so that a wrong address
    /// is noticed. `denied` without the right to write `NAME/`; `bad_request` if the name is empty.
    pub fn acquire(&self) -> Result<LockGuard> {
        Ok(self.acquire_timeout(Duration::MAX)?.expect("no program runs for so long"))
    }

    /// Takes the lock if it is free, and else returns `None`. It fails like
    /// [`acquire`](Self::acquire), and always if no node answers.
    pub fn try_acquire(&self) -> Result<Option<LockGuard>> {
        if self.holder()?.is_some() {
            return Ok(None); // without a write
        }
        self.acquire_timeout(Duration::ZERO)
    }

    /// Like [`acquire`](Self::acquire), but leaves the queue and returns `None` after the timeout.
    /// If no node answers, the call that is under way then can take the client's timeout longer.
    pub fn acquire_timeout(&self, timeout: Duration) -> Result<Option<LockGuard>> {
        if self.queue.keys.start == b"/" {
            return Err(Error::rejected("bad_request", "The lock's name is empty. Give it one."));
        }
        let began = Instant::now();
        let left = || timeout.saturating_sub(began.elapsed());
        loop {
            match self.attempt(&left) {
                Err(error) if self.outlasts(&error) => {}
                done => return done,
            }
            if left().is_zero() {
                return Ok(None);
            }
            thread::sleep(PAUSE);
        }
    }

    /// Asks who holds the lock; `None` if nobody does.
    pub fn holder(&self) -> Result<Option<Holder>> {
        loop {
            match self.queue.read(None) {
                Err(error) if error.is_compacted() => {} // between two pages
                read => return Ok(read?.items.first().map(|(_, item)| Holder::of(item))),
            }
        }
    }

    /// Follows who holds the lock: an iterator that tells it at once, and after each change.
    pub fn observe(&self) -> Holders {
        Holders::new(self.queue.clone())
    }

    /// Whether a new attempt follows this error.
    fn outlasts(&self, error: &Error) -> bool {
        if error.code() == "lease_lost" || matches!(error, Error::Unknown(_)) {
            self.was_reached.store(true, Relaxed);
            return true;
        }
        error.is_transient() && self.was_reached.load(Relaxed)
    }

    /// Queues with a new lease. If that fails in any way, the lease is revoked, so no key stays.
    fn attempt(&self, left: &dyn Fn() -> Duration) -> Result<Option<LockGuard>> {
        let queue = &self.queue;
        let enter = |grant: Txn, id| {
            let put = Op::put_with_lease(queue.key_of(id), &self.value, id);
            grant.then(put).then(Op::list(&queue.keys))
        };
        let (mut lease, entered) =
            Lease::grant(&queue.client, self.ttl, |id| Some(queue.key_of(id)), enter)?;
        self.was_reached.store(true, Relaxed);
        let place = Place::new(queue.key_of(lease.id()), lease.id(), entered.revision);
        match self.wait_for_turn(&lease, &place, entered, left) {
            Ok(Some(revision)) => LockGuard::new(lease, queue.clone(), place, revision).map(Some),
            failed => {
                let _ = lease.end(GIVING_UP); // else it expires
                failed.map(|_| None)
            }
        }
    }

    /// Returns the revision at which this place was seen to be the first; `None` after the timeout.
    fn wait_for_turn(
        &self,
        lease: &Lease,
        place: &Place,
        entered: Outcome,
        left: &dyn Fn() -> Duration,
    ) -> Result<Option<u64>> {
        let ended = &lease.tenure.ended;
        let mut read = self.queue.contenders(entered, Some(place));
        loop {
            lease.check()?;
            let waited = match read {
                Ok(queue) => match queue.items.iter().rfind(|(_, it)| it.created < place.token) {
                    None => return Ok(Some(queue.revision)),
                    Some(_) if left().is_zero() => return Ok(None),
                    // That it leaves proves nothing: it may have been a waiter that gave up.
                    Some((key, item)) => {
                        let before = Place::new(key.clone(), item.lease, item.created);
                        self.queue.leaves(&before, queue.revision, ended, left().min(READ_AGAIN))
                    }
                },
                Err(error) => Err(error),
            };
            match waited {
                Err(error) if error.is_transient() || error.is_compacted() => ended.wait(PAUSE),
                other => other?,
            };
            if left().is_zero() {
                return Ok(None);
            }
            lease.check()?;
            read = self.queue.read(Some(place));
        }
    }
}

/// A lock that was acquired. Dropping it releases the lock, and blocks like
/// [`release`](Self::release).
///
/// The lock is lost if its lease is, or if somebody deletes its key or puts it without the lease.
/// Nothing interrupts the program then: it must look. **A holder that was paused may act before it
/// has looked.** So guard writes to dkv with [`fence`](Self::fence), and others with
/// [`token`](Self::token).
#[derive(Debug)]
#[must_use = "dropping the guard releases the lock"]
pub struct LockGuard {
    lease: Lease,
    holding: Arc<Holding>,
}

impl LockGuard {
    fn new(mut lease: Lease, queue: Queue, place: Place, revision: u64) -> Result<Self> {
        let holding = Arc::new(Holding { queue, place, turn: Mutex::new(()) });
        let shared = holding.clone();
        lease.spawn("dkv-lock", move |tenure| shared.follow(tenure, revision))?;
        Ok(LockGuard { lease, holding })
    }

    /// The fencing token, which is higher than that of every earlier holder. Send it with each
    /// write to the protected resource, which must refuse a token below the highest it has seen.
    pub fn token(&self) -> u64 {
        self.holding.place.token
    }

    /// The compare that holds only while this guard has the lock. Take a new one for each
    /// transaction: it also fails if the key was written twice since it was taken.
    pub fn fence(&self) -> Compare {
        self.holding.place.fence()
    }

    /// The lock's lease. Keys that are put with it are deleted when the lock is released.
    pub fn lease(&self) -> &Lease {
        &self.lease
    }

    /// Whether the lock is still held. This asks no node.
    pub fn is_held(&self) -> bool {
        self.lease.is_held()
    }

    /// Fails with `lease_lost`, and says why, unless the lock is still held. This asks no node.
    pub fn check(&self) -> Result<()> {
        self.lease.check()
    }

    /// Waits until the lock is lost, but no longer than `timeout`. Returns whether it is lost.
    pub fn wait_lost(&self, timeout: Duration) -> bool {
        self.lease.wait_lost(timeout)
    }

    /// Publishes another [value](Lock::value). Fails with `lease_lost` unless the lock is held.
    pub fn proclaim(&self, value: impl AsRef<[u8]>) -> Result<()> {
        let Holding { queue, place, turn } = &*self.holding;
        loop {
            self.check()?;
            let turn = lock(turn);
            let version = place.version();
            let put = Op::put_with_lease(&place.key, &value, place.lease);
            if queue.client.txn(Txn::new().when(place.fence()).then(put)).wait()?.succeeded {
                place.confirm(version + 1);
                return Ok(());
            }
            drop(turn);
            // The thread that follows the key finds out what has happened.
            while place.version() == version && !self.wait_lost(PAUSE) {}
        }
    }

    /// Releases the lock. Waits for the cluster's answer: up to the client's timeout, or half a
    /// second if the lock is lost. After an error it becomes free when its TTL is over.
    pub fn release(self) -> Result<()> {
        self.lease.revoke()
    }
}

/// What a guard shares with the thread that follows its key.
#[derive(Debug)]
struct Holding {
    queue: Queue,
    place: Place,
    /// One `proclaim` or read of the key at a time: the fence allows only one unknown put.
    turn: Mutex<()>,
}

impl Holding {
    /// Gives the lock up when its key leaves the queue; or when this client may no longer read the
    /// key, because it would not notice that.
    fn follow(&self, tenure: &Tenure, mut revision: u64) {
        let why = loop {
            let error = match self.queue.leaves(&self.place, revision, &tenure.ended, Duration::MAX)
            {
                Ok(true) => break OUT_OF_QUEUE.into(),
                Ok(false) => return,
                Err(error) if error.is_compacted() => match self.read() {
                    Ok(None) => break NOT_FIRST.into(),
                    Ok(Some(read)) => {
                        revision = read;
                        continue;
                    }
                    Err(error) => error,
                },
                Err(error) => error,
            };
            match error.code() {
                "lease_lost" => break OUT_OF_QUEUE.into(),
                "denied" => break format!("the lock's key cannot be watched ({error})"),
                _ => drop(tenure.ended.wait(PAUSE)),
            }
        };
        if tenure.check().is_ok() {
            tenure.lose(&why);
            drop(tenure.revoke()); // so that no put brings the key back into the queue
        }
    }

    /// Confirms the place, and returns the revision of that; `None` if it is no longer the first.
    fn read(&self) -> Result<Option<u64>> {
        let _turn = lock(&self.turn);
        let queue = self.queue.read(Some(&self.place))?;
        let is_first = queue.items.iter().all(|(_, item)| item.created >= self.place.token);
        Ok(is_first.then_some(queue.revision))
    }
}

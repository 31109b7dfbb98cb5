//! The queue of contenders for a lock.
//!
//! A contender is a key NAME/LEASE_ID (in hex) that is attached to that lease. The oldest contender
//! holds the lock. Deleting the key or detaching it from the lease removes it from the queue.
//! Reattaching it would restore its old position, although another client may hold the lock by
//! then. An entry is therefore valid only if its key has **never left the queue**.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant};

use crate::call::Item;
use crate::client::Client;
use crate::error::{Error, Result};
use crate::list::{Keys, Listing};
use crate::retry_log::RetryLog;
use crate::txn::{Compare, Op, OpResult, Outcome, Txn};
use crate::waiting::Latch;

pub(crate) const OUT_OF_QUEUE: &str = "the lock's key was deleted or detached from the lease";

/// The keys of one lock.
#[derive(Clone, Debug)]
pub(crate) struct Queue {
    pub client: Client,
    pub name: Vec<u8>,
    pub keys: Keys,
}

/// Where a contender stands in the queue at a revision.
pub(crate) struct Position {
    /// The lease of the contender just ahead, or `None` for the holder.
    pub predecessor: Option<u64>,
    pub revision: u64,
}

impl Queue {
    pub fn new(client: &Client, name: &[u8]) -> Self {
        let keys = Keys::prefix([name, b"/"].concat()).full();
        Queue { client: client.clone(), name: name.into(), keys }
    }

    /// Returns the log of a loop that tries to `verb` this lock.
    pub fn retry_log(&self, verb: &str) -> RetryLog {
        RetryLog::new(format!("{verb} lock '{}'", self.name.escape_ascii()))
    }

    pub fn key_of(&self, lease: u64) -> Vec<u8> {
        [&self.keys.start, format!("{lease:x}").as_bytes()].concat()
    }

    /// Distinguishes contenders from other keys under the prefix, such as those of a nested lock
    /// name.
    pub fn is_contender(&self, key: &[u8], item: &Item) -> bool {
        item.lease != 0 && key == self.key_of(item.lease)
    }

    /// Reads all contenders, oldest first.
    pub fn list(&self) -> Result<Listing> {
        let mut listing = self.client.list(&self.keys)?;
        listing.items.retain(|(key, item)| self.is_contender(key, item));
        listing.items.sort_by_key(|(_, item)| item.create_revision);
        Ok(listing)
    }

    /// Reads the oldest contender.
    pub fn first(&self) -> Result<Option<Item>> {
        let mut outcome = self.client.txn(Txn::new().then(Op::lock_holder(&self.name))).wait()?;
        match outcome.results.pop() {
            Some(OpResult::Add(lease @ 1..)) => {
                let serializable = false;
                let get = self.client.get(self.key_of(lease.unsigned_abs()));
                get.with(serializable).with(outcome.store_revision).wait()
            }
            _ => Ok(None),
        }
    }

    /// Reads the position of `entry`. Fails with `lease_lost` if the entry is no longer valid.
    pub fn read_position(&self, entry: &QueueEntry) -> Result<Position> {
        let confirm = Txn::new().when(entry.fence()).then(Op::get(&entry.key));
        let read = Op::lock_predecessor(&self.name, entry.token);
        let outcome = self.client.txn(confirm.then(read)).wait()?;
        if let Some(OpResult::Get(Some(item))) = outcome.results.first() {
            // After a restore, the version can go down.
            entry.version.store(item.version, SeqCst);
        }
        Self::position(outcome)
    }

    /// Like `read_position`, but uses a transaction whose last operation has read the queue.
    pub fn position(mut outcome: Outcome) -> Result<Position> {
        let predecessor = match outcome.results.pop() {
            Some(OpResult::Add(0)) => None,
            Some(OpResult::Add(lease)) => Some(lease.unsigned_abs()),
            _ => return Err(Error::lease_lost(format!("lock lost: {OUT_OF_QUEUE}"))),
        };
        Ok(Position { predecessor, revision: outcome.store_revision })
    }

    /// Watches `entry` after revision `after`. Returns true when it leaves the queue, and false on
    /// timeout or when `stop` is set.
    pub fn wait_until_removed(
        &self,
        entry: &QueueEntry,
        after: u64,
        stop: &Latch,
        timeout: Duration,
    ) -> Result<bool> {
        let started_at = Instant::now();
        let mut changes = self.client.watch(&entry.key).start_lazily(Some(after), stop.clone());
        while let Some(event) =
            changes.next_timeout(timeout.saturating_sub(started_at.elapsed()))?
        {
            match event.item {
                Some(item) if self.is_contender(&event.key, &item) => entry.confirm(item.version),
                _ => return Ok(true),
            }
        }
        Ok(false)
    }
}

/// A contender's entry in the queue.
#[derive(Debug)]
pub(crate) struct QueueEntry {
    pub key: Vec<u8>,
    pub lease: u64,
    /// The revision at which the key was created. It is 0 for a predecessor, which is only watched.
    pub token: u64,
    /// The latest key version at which the entry is known to be valid.
    version: AtomicU64,
}

impl QueueEntry {
    pub fn new(key: Vec<u8>, lease: u64, token: u64) -> Self {
        QueueEntry { key, lease, token, version: AtomicU64::new(1) }
    }

    pub fn version(&self) -> u64 {
        self.version.load(SeqCst)
    }

    pub fn confirm(&self, version: u64) {
        self.version.fetch_max(version, SeqCst);
    }

    /// Returns a comparison that succeeds only if the key has never left the queue. It tolerates
    /// one unobserved put, because detaching and reattaching the key takes two.
    pub fn fence(&self) -> Compare {
        (Compare::create_revision(&self.key).equals(self.token))
            .and(Compare::lease(&self.key).equals(self.lease))
            .and(Compare::version(&self.key).less_than(self.version() + 2))
    }
}

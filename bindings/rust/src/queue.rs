//! Who contends for a lock. Its queue, its fence and its watches all take that from here.
//!
//! A contender is a key NAME/LEASE that has the lease after which it is named, in hex. The oldest
//! one holds the lock. Whoever may write the key can take it out of the queue, by a delete or by a
//! put without that lease. A put with the lease brings it back with its old age, although another
//! client may hold the lock by then. So a client has its place only while its key has been a
//! contender **without a break**.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant};

use crate::call::Item;
use crate::client::Client;
use crate::error::{Error, Result};
use crate::list::{Keys, Listing};
use crate::txn::{Compare, Op, OpResult, Outcome, Txn};
use crate::waiting::Latch;

pub(crate) const OUT_OF_QUEUE: &str = "the lock's key was deleted, or taken from its lease";

/// The keys of one lock.
#[derive(Clone, Debug)]
pub(crate) struct Queue {
    pub client: Client,
    pub keys: Keys,
}

impl Queue {
    pub fn new(client: &Client, name: &[u8]) -> Self {
        let keys = Keys { full: true, ..Keys::prefix([name, b"/"].concat()) };
        Queue { client: client.clone(), keys }
    }

    pub fn key_of(&self, lease: u64) -> Vec<u8> {
        [&self.keys.start, format!("{lease:x}").as_bytes()].concat()
    }

    /// Other keys with the prefix do not count, such as those of a lock with a longer name.
    pub fn contends(&self, key: &[u8], item: &Item) -> bool {
        item.lease != 0 && key == self.key_of(item.lease)
    }

    /// Reads the contenders, the oldest first. With `own`, confirms that place, or fails with
    /// `lease_lost`.
    pub fn read(&self, own: Option<&Place>) -> Result<Listing> {
        let mut read = Txn::new().then(Op::list(&self.keys));
        if let Some(own) = own {
            read = read.when(own.fence());
        }
        self.contenders(self.client.txn(read).wait()?, own)
    }

    /// The same of a transaction whose last operation has listed the keys.
    pub fn contenders(&self, mut outcome: Outcome, own: Option<&Place>) -> Result<Listing> {
        let Some(OpResult::List(page)) = outcome.results.pop() else {
            return Err(Error::lease_lost(format!("It is not held: {OUT_OF_QUEUE}.")));
        };
        let mut listing = self.client.list_rest(&self.keys, page)?;
        listing.items.retain(|(key, item)| self.contends(key, item));
        listing.items.sort_by_key(|(_, item)| item.created);
        for (key, item) in &listing.items {
            if let Some(own) = own.filter(|it| it.key == *key) {
                own.version.store(item.version, SeqCst); // after a restore it may be lower
            }
        }
        Ok(listing)
    }

    /// Follows a contender after a revision. Returns true when it leaves the queue, and false after
    /// the timeout or when `stop` is set.
    pub fn leaves(&self, who: &Place, after: u64, stop: &Latch, timeout: Duration) -> Result<bool> {
        let began = Instant::now();
        let mut changes = self.client.watch(&who.key).lazily(Some(after), stop.clone());
        while let Some(event) = changes.next_timeout(timeout.saturating_sub(began.elapsed()))? {
            match event.item {
                Some(item) if self.contends(&event.key, &item) => who.confirm(item.version),
                _ => return Ok(true),
            }
        }
        Ok(false)
    }
}

/// A contender's place in the queue.
#[derive(Debug)]
pub(crate) struct Place {
    pub key: Vec<u8>,
    pub lease: u64,
    /// The revision at which the key was created.
    pub token: u64,
    /// Up to this version the key is known to have had no break.
    version: AtomicU64,
}

impl Place {
    pub fn new(key: Vec<u8>, lease: u64, token: u64) -> Self {
        Place { key, lease, token, version: AtomicU64::new(1) }
    }

    pub fn version(&self) -> u64 {
        self.version.load(SeqCst)
    }

    pub fn confirm(&self, version: u64) {
        self.version.fetch_max(version, SeqCst);
    }

    /// Holds only while the key has had no break. One unknown put is harmless if the key still has
    /// its lease afterwards, because leaving and coming back takes two.
    pub fn fence(&self) -> Compare {
        (Compare::created(&self.key).equals(self.token))
            .and(Compare::lease(&self.key).equals(self.lease))
            .and(Compare::version(&self.key).less_than(self.version() + 2))
    }
}

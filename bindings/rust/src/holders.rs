//! Who holds a lock, as others see it.

use std::borrow::Cow;
use std::collections::BTreeMap;

use crate::call::Item;
use crate::error::Result;
use crate::lease::PAUSE;
use crate::queue::Queue;
use crate::waiting::Latch;
use crate::watch::{Stopper, Watch};

/// The holder of a lock, or the leader of an election.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Holder {
    /// What it has [published](crate::Lock::value).
    pub value: Vec<u8>,
    /// Its fencing token.
    pub token: u64,
}

impl Holder {
    pub(crate) fn of(item: &Item) -> Self {
        Holder { value: item.value.clone(), token: item.created }
    }

    /// The value as text. What is not UTF-8 becomes `�`.
    pub fn text(&self) -> Cow<'_, str> {
        String::from_utf8_lossy(&self.value)
    }
}

/// Tells who holds a lock (`None`: nobody), at once and after each change of holder or value.
///
/// It waits out outages, except before its first answer. After a compaction it goes on with the
/// present holder. It ends when it is [stopped](Self::stopper), or after one error.
#[derive(Debug)]
#[must_use = "nothing is asked before `next`"]
pub struct Holders {
    queue: Queue,
    contenders: BTreeMap<Vec<u8>, Item>,
    changes: Option<Watch>,
    told: Option<Option<Holder>>,
    stop: Latch,
}

impl Holders {
    pub(crate) fn new(queue: Queue) -> Self {
        let (contenders, stop) = (BTreeMap::new(), Latch::default());
        Holders { queue, contenders, changes: None, told: None, stop }
    }

    /// A handle by which another thread ends this iterator.
    pub fn stopper(&self) -> Stopper {
        Stopper(self.stop.clone())
    }

    /// Brings the contenders to the next revision that changes them; the first time, to the present.
    fn advance(&mut self) -> Result<()> {
        let Some(changes) = &mut self.changes else {
            let listing = self.queue.read(None)?;
            let watch = self.queue.client.watch_prefix(&self.queue.keys.start);
            let watch = watch.lazily(Some(listing.revision), self.stop.clone());
            self.changes = Some(watch.with_cursor()?);
            self.contenders = listing.items.into_iter().collect();
            return Ok(());
        };
        for event in changes {
            let event = event?;
            match event.item.filter(|it| self.queue.contends(&event.key, it)) {
                Some(item) => self.contenders.insert(event.key, item),
                None => self.contenders.remove(&event.key),
            };
            if event.is_last {
                break;
            }
        }
        Ok(())
    }
}

impl Iterator for Holders {
    type Item = Result<Option<Holder>>;

    fn next(&mut self) -> Option<Self::Item> {
        while !self.stop.is_set() {
            match self.advance() {
                Err(it) if it.is_compacted() || (it.is_transient() && self.told.is_some()) => {
                    self.changes = None;
                    self.stop.wait(PAUSE);
                }
                Err(error) => {
                    self.stop.set();
                    return Some(Err(error));
                }
                Ok(()) => {
                    let first = self.contenders.values().min_by_key(|it| it.created);
                    let holder = first.map(Holder::of);
                    if self.told.as_ref() != Some(&holder) && !self.stop.is_set() {
                        return Some(Ok(self.told.insert(holder).clone()));
                    }
                }
            }
        }
        None
    }
}

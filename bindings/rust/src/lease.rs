//! Leases that renew themselves until they are revoked or lost.
//!
//! The holder must consider the lease lost before the cluster expires it. The cluster counts the
//! TTL from when the leader receives a renewal, so the client counts from when it sent the last
//! acknowledged renewal. It relies on only 90% of the TTL, to allow for clock drift.

use std::future::{Future, poll_fn};
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use crate::call::Call;
use crate::client::Client;
use crate::error::{Error, Result};
use crate::pending::{Pending, Response};
use crate::retry_log::RetryLog;
use crate::txn::{Compare, Op, OpResult, Outcome, Txn};
use crate::waiting::{Latch, block_for, lock};

const SAFE_TTL_FRACTION: f64 = 0.9;
const RENEWALS_PER_TTL: u32 = 3;
/// The delay before retrying after a transient error.
pub(crate) const RETRY_DELAY: Duration = Duration::from_millis(100);
/// Timers stop during system suspend, so check the clock at least this often.
const SLEEP_MAX: Duration = Duration::from_secs(1);
/// Wait only briefly to revoke a lost lease: it expires soon, and the cluster is probably
/// unreachable.
const LOST_REVOKE_TIMEOUT: Duration = Duration::from_millis(500);

/// A lease that a background thread keeps alive. Its keys are deleted when it is dropped, or one
/// TTL after the process dies.
///
/// ```no_run
/// # use std::time::Duration;
/// # fn main() -> dkv::Result<()> {
/// # let kv = dkv::Client::from_bundle("app.dkvkey")?;
/// let lease = kv.lease(Duration::from_secs(10))?;
/// kv.put_with_lease("services/web/1", "10.0.0.7:80", lease.id()).wait()?;
/// while !lease.wait_lost(Duration::from_secs(1)) {
///     // serve
/// }
/// # Ok(())
/// # }
/// ```
///
/// The lease is lost once 90% of its TTL has passed since the last acknowledged renewal was sent,
/// or when a node reports it as expired or revoked. A lost lease never recovers.
///
/// Dropping it blocks like [`revoke`](Self::revoke).
#[derive(Debug)]
#[must_use = "dropping a lease revokes it"]
pub struct Lease {
    pub(crate) state: Arc<LeaseState>,
    ttl: Duration,
    threads: Vec<JoinHandle<()>>,
    /// Whether the lease was granted, and still needs revoking.
    needs_revoking: bool,
}

impl Lease {
    /// Returns the lease ID, for [`Client::put_with_lease`]. `dkvctl` shows it in hex.
    pub fn id(&self) -> u64 {
        self.state.id
    }

    /// The TTL that the cluster has granted: 2 s at least.
    pub fn ttl(&self) -> Duration {
        self.ttl
    }

    /// Returns the time for which the lease is guaranteed to stay valid, or zero if it is lost.
    pub fn left(&self) -> Duration {
        self.state.left()
    }

    /// Returns whether the lease is still held, without contacting the cluster.
    pub fn is_held(&self) -> bool {
        !self.left().is_zero()
    }

    /// Checks that the lease is still held, without contacting the cluster.
    ///
    /// # Errors
    ///
    /// `lease_lost`, with the reason in the message.
    pub fn check(&self) -> Result<()> {
        self.state.check()
    }

    /// Blocks until the lease is lost or `timeout` elapses. Returns whether it is lost.
    pub fn wait_lost(&self, timeout: Duration) -> bool {
        !self.is_held() || self.state.lost_latch.wait(timeout) || !self.is_held()
    }

    /// Completes when the lease is lost. Works with any async runtime.
    pub async fn lost(&self) {
        if self.is_held() {
            let lost_latch = self.state.lost_latch.listen();
            poll_fn(|context| lost_latch.poll(context)).await;
        }
    }

    /// Revokes the lease and deletes its keys. Blocks for up to the client's timeout, or half a
    /// second if the lease is already lost.
    ///
    /// # Errors
    ///
    /// Fails if the cluster does not confirm the revocation. The lease then expires on its own.
    pub fn revoke(mut self) -> Result<()> {
        self.revoke_within(Duration::MAX)
    }

    /// Grants a lease in a transaction to which `extend_txn` can add operations. `key_of` may name
    /// a key to delete on revocation, even if a put has detached it from the lease.
    pub(crate) fn grant(
        client: &Client,
        ttl: Duration,
        key_of: impl FnOnce(u64) -> Option<Vec<u8>>,
        extend_txn: impl FnOnce(Txn, u64) -> Txn,
    ) -> Result<(Self, Outcome)> {
        let id = random_id()?;
        let validity = Mutex::new(Validity { until: Duration::ZERO, reason: NOT_RENEWED.into() });
        let client = client.clone();
        let key = key_of(id);
        let lost_latch = Latch::default();
        let state = Arc::new(LeaseState { client, id, key, validity, lost_latch });
        let mut lease = Lease { state, ttl, threads: Vec::new(), needs_revoking: false };
        let outcome = lease.begin(extend_txn(Txn::new().then(Op::lease_grant(id, ttl)), id))?;
        Ok((lease, outcome))
    }

    fn begin(&mut self, grant: Txn) -> Result<Outcome> {
        let mut sent_at = now();
        let outcome = self.state.client.txn(grant).wait();
        if matches!(outcome, Err(Error::Unknown(_))) {
            self.revoke_uncertain_grant();
        }
        let outcome = outcome?;
        self.needs_revoking = true;
        if let Some(OpResult::Add(ttl_ms)) = outcome.results.first() {
            self.ttl = Duration::from_millis(ttl_ms.unsigned_abs());
        }
        // If the request used up over half the TTL, renew before handing out the lease.
        while now() - sent_at > self.ttl / 2 {
            sent_at = now();
            if self.state.renew(self.state.client.timeout()).wait()? == 0 {
                self.state.mark_lost(REVOKED_OR_EXPIRED);
                self.check()?;
            }
        }
        let ttl = self.ttl;
        lock(&self.state.validity).until = sent_at + ttl.mul_f64(SAFE_TTL_FRACTION);
        self.spawn("dkv-lease", move |state| state.keep_alive(ttl, sent_at))?;
        Ok(outcome)
    }

    /// Revokes a grant that may still be on its way. Once all earlier writes have ended, the
    /// revocation acknowledges the grant's sequence number, which makes the cluster reject a late
    /// grant. That can take long, so it continues in the background for up to the TTL.
    fn revoke_uncertain_grant(&self) {
        let timeout = self.state.client.timeout();
        let revoke = self.state.revocation().after_earlier_writes();
        let mut revoke = revoke.timeout(timeout.max(self.ttl)).send();
        drop(self.state.delete_detached_key());
        block_for(timeout.min(LOST_REVOKE_TIMEOUT), |context| Pin::new(&mut revoke).poll(context));
    }

    /// Starts a thread that must return once the lease is lost or revoked.
    pub(crate) fn spawn(
        &mut self,
        name: &str,
        work: impl FnOnce(&LeaseState) + Send + 'static,
    ) -> Result<()> {
        let state = self.state.clone();
        let thread = thread::Builder::new().name(name.into()).spawn(move || work(&state));
        self.threads.push(thread.map_err(Error::cannot_start)?);
        Ok(())
    }

    /// Revokes the lease and waits up to `timeout`. The request then continues in the background.
    pub(crate) fn revoke_within(&mut self, timeout: Duration) -> Result<()> {
        if self.state.client.is_forked() {
            // The threads exist only in the parent process.
            std::mem::forget(std::mem::take(&mut self.threads));
            return Ok(());
        }
        let timeout = if self.is_held() { timeout } else { timeout.min(LOST_REVOKE_TIMEOUT) };
        let started_at = Instant::now();
        self.state.mark_lost("it was revoked");
        let calls =
            if std::mem::take(&mut self.needs_revoking) { self.state.revoke() } else { vec![] };
        let mut result = Ok(());
        for mut call in calls {
            let left = timeout.saturating_sub(started_at.elapsed());
            match block_for(left, |context| Pin::new(&mut call).poll(context)) {
                Some(Err(error)) if error.code() != "lease_not_found" => result = Err(error),
                Some(_) => {}
                None => {
                    result = Err(Error::timed_out(timeout, "the lease will expire after its TTL"))
                }
            }
        }
        for thread in self.threads.drain(..) {
            let _ = thread.join(); // An error only means that the thread panicked.
        }
        result
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let _ = self.revoke_within(Duration::MAX); // If this fails, the lease expires on its own.
    }
}

const NOT_RENEWED: &str = "it was not renewed in time";
const REVOKED_OR_EXPIRED: &str = "it has expired or been revoked";

/// The state that a lease shares with its background threads.
#[derive(Debug)]
pub(crate) struct LeaseState {
    pub client: Client,
    id: u64,
    key: Option<Vec<u8>>,
    validity: Mutex<Validity>,
    /// Set when it is lost or revoked.
    pub lost_latch: Latch,
}

#[derive(Debug)]
struct Validity {
    /// When the lease counts as lost, on the clock of [`now`].
    until: Duration,
    /// The reason to report once `until` has passed.
    reason: String,
}

impl LeaseState {
    fn left(&self) -> Duration {
        if self.client.is_forked() {
            return Duration::ZERO;
        }
        lock(&self.validity).until.saturating_sub(now())
    }

    pub fn check(&self) -> Result<()> {
        if !self.left().is_zero() {
            return Ok(());
        }
        let reason = match self.client.is_forked() {
            true => "it belongs to the parent process".into(),
            false => lock(&self.validity).reason.clone(),
        };
        Err(Error::lease_lost(format!("lease {:x} is not held: {reason}", self.id)))
    }

    /// Marks the lease as lost. Only the first reason is kept.
    pub fn mark_lost(&self, reason: &str) {
        self.change(|validity| {
            *validity = Validity { until: Duration::ZERO, reason: reason.into() }
        });
        self.lost_latch.set();
    }

    /// Updates the validity unless it has run out, so that a lost lease is never revived.
    fn change(&self, change: impl FnOnce(&mut Validity)) {
        let mut validity = lock(&self.validity);
        if validity.until > now() {
            change(&mut validity);
        }
    }

    /// Sends the revocation, and deletes the lock key if it is detached from the lease. The
    /// requests may execute in any order, so an attached key is left to the revocation. Otherwise
    /// the lock could become free while the lease's other keys still exist.
    pub fn revoke(&self) -> Vec<Pending<Response>> {
        [Some(self.revocation().send()), self.delete_detached_key()].into_iter().flatten().collect()
    }

    fn revocation(&self) -> Call<'_, Response> {
        self.client.call("lease_revoke").with(self.id).mark_cleanup()
    }

    fn delete_detached_key(&self) -> Option<Pending<Response>> {
        let key = self.key.as_deref()?;
        let if_detached = Txn::new().when(Compare::lease(key).differs_from(self.id));
        let (body, _) = if_detached.then(Op::delete(key)).into_parts().expect("it is not nested");
        let delete = self.client.call("txn").with(body);
        Some(delete.mark_cleanup().send())
    }

    fn renew(&self, timeout: Duration) -> Pending<u64> {
        self.client
            .typed("lease_renew", |it| it.result.as_u64())
            .with(self.id)
            .timeout(timeout)
            .send()
    }

    /// Renews the lease until it is lost or revoked. `renewed_at` starts as the grant's send time.
    fn keep_alive(&self, ttl: Duration, mut renewed_at: Duration) {
        let mut retry_log = RetryLog::new(format!("renew lease {:x}", self.id));
        while self.sleep_until(next_renewal(renewed_at, ttl)) {
            let sent_at = now();
            let started_at = Instant::now();
            let mut renewal = self.renew(self.client.timeout().min(self.left()));
            match self.while_held(Duration::MAX, |it| Pin::new(&mut renewal).poll(it)) {
                None => self.client.cancel(renewal),
                Some(Ok(0)) => self.mark_lost(REVOKED_OR_EXPIRED),
                Some(Ok(_)) => {
                    retry_log.record_success();
                    renewed_at = sent_at;
                    let until = sent_at + ttl.mul_f64(SAFE_TTL_FRACTION);
                    self.change(|validity| {
                        *validity = Validity { until, reason: NOT_RENEWED.into() }
                    });
                }
                Some(Err(error)) if error.code() == "denied" => {
                    self.mark_lost(&format!("its renewal was rejected ({error})"));
                }
                Some(Err(error)) => {
                    // A lease may not outlast a second attempt, so the first one's time counts.
                    retry_log.record_failure_since(started_at, &error);
                    self.change(|validity| validity.reason = format!("{NOT_RENEWED} ({error})"));
                    self.sleep_until(now() + RETRY_DELAY);
                }
            }
        }
        self.lost_latch.set();
    }

    /// Sleeps until `deadline`, and returns whether the lease is still held.
    fn sleep_until(&self, deadline: Duration) -> bool {
        self.while_held(deadline, |_| Poll::<()>::Pending);
        !self.left().is_zero()
    }

    /// Waits for `poll`. Returns `None` if the lease is lost or `deadline` passes first.
    fn while_held<T>(
        &self,
        deadline: Duration,
        mut poll: impl FnMut(&mut Context<'_>) -> Poll<T>,
    ) -> Option<T> {
        let lost_latch = self.lost_latch.listen();
        loop {
            let sleep = self.left().min(deadline.saturating_sub(now())).min(SLEEP_MAX);
            if sleep.is_zero() {
                return None;
            }
            let woken = block_for(sleep, |context| match lost_latch.poll(context) {
                Poll::Ready(()) => Poll::Ready(None),
                Poll::Pending => poll(context).map(Some),
            });
            if let Some(result) = woken {
                return result;
            }
        }
    }
}

/// Returns the next multiple of TTL / 3. Aligning a client's renewals lets them be batched.
fn next_renewal(renewed_at: Duration, ttl: Duration) -> Duration {
    let period = (ttl / RENEWALS_PER_TTL).as_millis().max(1);
    Duration::from_millis(((renewed_at.as_millis() / period + 1) * period) as u64)
}

/// A monotonic clock that also runs while the machine sleeps, which `Instant` does not promise.
fn now() -> Duration {
    #[cfg(any(target_os = "linux", target_os = "android"))]
    const CLOCK: libc::clockid_t = libc::CLOCK_BOOTTIME;
    #[cfg(not(any(target_os = "linux", target_os = "android")))]
    const CLOCK: libc::clockid_t = libc::CLOCK_MONOTONIC;
    // SAFETY: zeros are a valid `timespec`, and the call writes to nothing else.
    let (failed, time) = unsafe {
        let mut time: libc::timespec = std::mem::zeroed();
        (libc::clock_gettime(CLOCK, &mut time), time)
    };
    assert_eq!(failed, 0, "cannot read the monotonic clock");
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// Returns an ID from 1 to 2^62-1. It uses OS randomness so that forked processes get different
/// IDs.
fn random_id() -> Result<u64> {
    let mut bytes = [0; 8];
    getrandom::fill(&mut bytes).map_err(Error::cannot_start)?;
    Ok((u64::from_ne_bytes(bytes) >> 2).max(1))
}

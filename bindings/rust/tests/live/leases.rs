//! Leases are renewed, revoked and lost.

use std::time::Duration;

use crate::{TIMEOUT, admin, count, exclusive_cluster};

#[test]
fn dropping_a_lease_deletes_its_keys_after_the_client_is_dropped() {
    let (_guard, kv) = exclusive_cluster();
    let lease = admin().lease(TIMEOUT).unwrap();
    kv.put_with_lease("leased/k", "1", lease.id()).expected(0).wait().unwrap();
    kv.put_keeping_lease("leased/k", "2").wait().unwrap();
    assert_eq!(kv.get("leased/k").wait().unwrap().unwrap().lease, lease.id());
    assert!(lease.left() <= TIMEOUT.mul_f64(0.9));
    drop(lease);
    assert_eq!(count(&kv, "leased/"), 0);
}

#[test]
fn a_lease_is_renewed_until_somebody_revokes_it() {
    let (_guard, kv) = exclusive_cluster();
    let lease = kv.lease(Duration::from_secs(15)).unwrap();
    let mut before = lease.left();
    while lease.left() <= before {
        before = lease.left();
        assert!(!lease.wait_lost(Duration::from_millis(50)), "it was never renewed");
    }
    kv.call("lease_revoke").with(lease.id()).wait().unwrap();
    assert!(lease.wait_lost(TIMEOUT));
    let error = lease.check().unwrap_err();
    assert!(error.code() == "lease_lost" && error.to_string().contains("revoked"), "{error}");
}

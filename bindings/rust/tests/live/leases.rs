//! Leases are renewed, revoked and lost.

use std::time::Duration;

use crate::{admin, cluster, count, PATIENCE};

#[test]
fn a_dropped_lease_takes_its_keys_even_after_its_client() {
    let (_turn, kv) = cluster();
    let lease = admin().lease(PATIENCE).unwrap();
    kv.put_with_lease("leased/k", "1", lease.id()).expected(0).wait().unwrap();
    kv.update("leased/k", "2").wait().unwrap();
    assert_eq!(kv.get("leased/k").wait().unwrap().unwrap().lease, lease.id());
    assert!(lease.left() <= PATIENCE.mul_f64(0.9));
    drop(lease);
    assert_eq!(count(&kv, "leased/"), 0);
}

#[test]
fn a_lease_is_renewed_until_somebody_revokes_it() {
    let (_turn, kv) = cluster();
    let lease = kv.lease(Duration::from_secs(15)).unwrap();
    let mut before = lease.left();
    while lease.left() <= before {
        before = lease.left();
        assert!(!lease.wait_lost(Duration::from_millis(50)), "it was never renewed");
    }
    kv.call("revoke").with(lease.id()).wait().unwrap();
    assert!(lease.wait_lost(PATIENCE));
    let error = lease.check().unwrap_err();
    assert!(error.code() == "lease_lost" && error.to_string().contains("revoked"), "{error}");
}

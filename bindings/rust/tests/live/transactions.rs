//! Tests comparisons, branches and their typed results.

use dkv::{Compare, Error, Keys, Op, OpResult, Txn};

use crate::{count, exclusive_cluster};

#[test]
fn a_conflict_names_the_key_and_both_revisions() {
    let (_guard, kv) = exclusive_cluster();
    let old = kv.put("conflict", "1").wait().unwrap().mod_revision;
    let new = kv.put("conflict", "2").wait().unwrap().mod_revision;
    let error = kv.put("conflict", "3").expected(old).wait().unwrap_err();
    let expected = format!("key \"conflict\" is at revision {new}, expected {old}");
    assert_eq!(error.failure().message, expected);
}

#[test]
fn writes_that_share_a_message_have_their_own_results() {
    let (_guard, kv) = exclusive_cluster();
    let puts: Vec<_> = (0..100).map(|it| kv.put(format!("own/{it}"), "").send()).collect();
    for (index, put) in puts.into_iter().enumerate() {
        let written = put.wait().unwrap();
        let deleted = kv.delete(format!("own/{index}")).expected(written.mod_revision).wait();
        assert_eq!(deleted.unwrap().count, 1);
    }
    let missing = kv.delete("own/0").wait().unwrap();
    assert!(missing.count == 0 && missing.store_revision > 0);
}

#[test]
fn a_value_that_is_not_utf8_has_no_text() {
    let (_guard, kv) = exclusive_cluster();
    kv.put("binary", b"\xff").wait().unwrap();
    assert!(kv.get("binary").wait().unwrap().unwrap().text().is_err());
    let lock = kv.lock("binary").value(b"\xff");
    let _held = lock.acquire().unwrap();
    assert!(lock.holder().unwrap().unwrap().text().is_err());
}

#[test]
fn each_operation_has_its_result() {
    let (_guard, kv) = exclusive_cluster();
    kv.put("t/old", "v").wait().unwrap();
    let nested = Txn::new().when(Compare::absent("t/old")).otherwise(Op::add("t/n", -2));
    let txn = Txn::new()
        .then(Op::put("t/a", "1"))
        .then(Op::delete("t/old"))
        .then(Op::txn(nested))
        .then(Op::get("t/a"))
        .then(Op::get("t/old"))
        .then(Op::list(&Keys::prefix("t/").page_size(1)));
    let outcome = kv.txn(txn).wait().unwrap();
    use OpResult as Is;
    let [Is::Put, Is::Delete(1), Is::Txn(nested), Is::Get(Some(a)), Is::Get(None), Is::List(page)] =
        &outcome.results[..]
    else {
        panic!("{outcome:?}");
    };
    assert_eq!((nested.succeeded, &nested.results[..]), (false, &[Is::Add(-2)][..]));
    assert_eq!((a.text(), a.mod_revision), (Ok("1"), outcome.store_revision));
    assert!(page.has_more());
    assert_eq!(kv.list_rest(&Keys::prefix("t/"), page.clone()).unwrap().items.len(), 2);
    let wipe = kv.txn(Txn::new().then(Op::delete_prefix("t/"))).wait().unwrap();
    assert_eq!(wipe.results, [Is::Delete(2)]);
}

#[test]
fn compares_choose_the_branch() {
    let (_guard, kv) = exclusive_cluster();
    let created = kv.put("c/k", "a").wait().unwrap().mod_revision;
    let revision = kv.put_keeping_lease("c/k", "b").expected(created).wait().unwrap().mod_revision;
    for (compare, holds) in [
        (Compare::value("c/k").equals("b"), true),
        (Compare::value("c/k").differs_from("b"), false),
        (Compare::value("c/k").less_than("c"), true),
        (Compare::value("c/k").greater_than("c"), false),
        (Compare::create_revision("c/k").equals(created), true),
        (Compare::mod_revision("c/k").differs_from(revision), false),
        (Compare::version("c/").with_prefix().greater_than(1), true),
        (Compare::lease("c/k").less_than(1), true),
        (Compare::count("c/").equals(1), true),
        (Compare::exists("c/k").and(Compare::exists("c/none")), false),
    ] {
        let outcome = kv.txn(Txn::new().when(compare.clone())).wait().unwrap();
        assert_eq!(outcome.succeeded, holds, "{compare:?}");
    }
}

#[test]
fn a_failed_operation_aborts_the_transaction() {
    let (_guard, kv) = exclusive_cluster();
    let txn = Txn::new().then(Op::put("r/a", "1")).then(Op::put_keeping_lease("r/absent", "1"));
    let refused = kv.txn(txn).wait();
    std::assert_matches!(refused, Err(Error::Rejected(it)) if it.txn_index == Some(1));
    assert_eq!(count(&kv, "r/"), 0);
}

use super::*;

fn unhex(hex: &str) -> Vec<u8> {
    let byte = |offset| u8::from_str_radix(&hex[offset..offset + 2], 16).unwrap();
    (0..hex.len()).step_by(2).map(byte).collect()
}

fn read(mut frame: &[u8]) -> Vec<Value> {
    elements(rmpv::decode::read_value(&mut frame).unwrap()).unwrap().collect()
}

/// Returns the golden vectors whose names start with `kind`.
fn golden(kind: &str) -> Vec<(String, Vec<u8>)> {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/vectors/v3.json");
    let vectors: Vec<serde_json::Value> =
        serde_json::from_str(&std::fs::read_to_string(path).unwrap()).unwrap();
    let get_string = |field: &str, it: &serde_json::Value| it[field].as_str().unwrap().to_string();
    let frames = vectors.iter().map(|it| (get_string("name", it), unhex(&get_string("frame", it))));
    frames.filter(|(name, _)| name.starts_with(kind)).collect()
}

#[test]
fn requests_match_the_golden_vectors() {
    let messages = golden("message: ");
    assert!(messages.len() > 20);
    for (name, golden) in messages {
        let [_, id, session, first, lowest_unacked, ttl_ms, operations] =
            read(&golden).try_into().expect("seven elements");
        let [id, session, first, lowest_unacked, ttl_ms] =
            [id, session, first, lowest_unacked, ttl_ms].map(|it| it.as_u64().unwrap());
        let operations: Vec<_> = elements(operations).unwrap().collect();
        let packed: Vec<_> =
            operations.iter().flat_map(|it| pack(it.as_array().unwrap().clone())).collect();
        let encoded =
            frame(id, [session, first, lowest_unacked], ttl_ms, operations.len(), &packed);
        assert_eq!(read(&encoded), read(&golden), "{name}");
    }
}

#[test]
fn golden_replies_are_decoded() {
    let all = golden("reply: ");
    assert!(all.len() > 20);
    for (name, golden) in &all {
        assert_eq!(replies(golden).len(), read(golden).len() - 1, "{name}");
    }
    let reply_named = |suffix: &str| {
        let (_, golden) = all.iter().find(|(name, _)| name.ends_with(suffix)).unwrap();
        replies(golden).remove(0)
    };
    let partial_failure = reply_named("one of three refused");
    let condition = partial_failure.outcomes[&1].as_ref().unwrap_err();
    assert_eq!((condition.code.as_str(), condition.mod_revision), ("condition_failed", Some(6)));
    assert_eq!(
        (&partial_failure.outcomes[&0], &partial_failure.outcomes[&2]),
        (&Ok(7.into()), &Ok(8.into()))
    );
    assert!(partial_failure.refusal.is_none());
    assert_eq!(reply_named("all refused: timeout").refusal.unwrap().applied, Applied::Unknown);
    assert_eq!(reply_named("to several messages").outcomes.into_keys().collect::<Vec<_>>(), [1]);
}

#[test]
fn malformed_frames_are_ignored() {
    for garbage in
        ["", "c1", "02", "9103", "9202950100c00090", "9203940100c000", "9203950100c000c0"]
    {
        assert!(replies(&unhex(garbage)).is_empty(), "{garbage}");
    }
}

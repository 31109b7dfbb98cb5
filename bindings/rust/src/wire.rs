//! Encodes request frames and decodes reply frames. Malformed replies are dropped.

use std::collections::BTreeMap;

use rmpv::Value;

use crate::error::{Applied, Failure, Retry};

pub const PROTOCOL: u64 = 3;
const DEPTH_MAX: usize = 64;

/// Encodes an operation: its name followed by its arguments, where nil selects the default.
pub(crate) fn pack(operation: Vec<Value>) -> Vec<u8> {
    let mut packed = Vec::new();
    write(&mut packed, Value::Array(operation));
    packed
}

fn write(packed: &mut Vec<u8>, value: impl Into<Value>) {
    rmpv::encode::write_value(packed, &value.into()).expect("writing to a Vec cannot fail");
}

/// Encodes a request frame. `session` holds the session ID, the first sequence number and the
/// lowest unacknowledged one. `operations` holds `count` already encoded operations.
pub(crate) fn frame(
    id: u64,
    session: [u64; 3],
    ttl_ms: u64,
    count: usize,
    operations: &[u8],
) -> Vec<u8> {
    let mut frame = Vec::with_capacity(operations.len() + 64);
    frame.push(0x97); // an array of 7
    let [session, first, lowest_unacked] = session;
    for number in [PROTOCOL, id, session, first, lowest_unacked, ttl_ms] {
        write(&mut frame, number);
    }
    frame.push(0xdc); // an array, whose length follows
    frame.extend((count as u16).to_be_bytes());
    frame.extend_from_slice(operations);
    frame
}

/// The results of some or all operations of one request.
#[derive(Debug)]
pub(crate) struct Reply {
    pub id: u64,
    pub revision: u64,
    /// Set if the request failed as a whole.
    pub refusal: Option<Failure>,
    /// The result of each operation, by its index in the request.
    pub outcomes: BTreeMap<usize, Result<Value, Failure>>,
}

impl Reply {
    /// Returns whether this is a progress notice, which only says that the request is pending.
    pub fn is_notice(&self) -> bool {
        self.refusal.is_none() && self.outcomes.is_empty()
    }

    /// Returns the result of a single-operation request.
    pub fn into_single_result(mut self) -> Option<Result<Value, Failure>> {
        self.refusal.map(Err).or_else(|| self.outcomes.remove(&0))
    }
}

/// Decodes all replies in a frame.
pub(crate) fn replies(mut frame: &[u8]) -> Vec<Reply> {
    match rmpv::decode::read_value_with_max_depth(&mut frame, DEPTH_MAX) {
        Ok(Value::Array(all)) if all.first().and_then(Value::as_u64) == Some(PROTOCOL) => {
            all.into_iter().skip(1).filter_map(reply).collect()
        }
        _ => Vec::new(), // Not a valid dkv frame.
    }
}

fn reply(value: Value) -> Option<Reply> {
    let mut fields = elements(value)?;
    let id = fields.next()?.as_u64()?;
    let index = usize::try_from(fields.next()?.as_u64()?).ok()?;
    let errors = fields.next()?;
    let revision = fields.next()?.as_u64()?;
    let results = elements(fields.next()?)?;
    let mut reply = Reply { id, revision, refusal: None, outcomes: BTreeMap::new() };
    reply.outcomes.extend((index..).zip(results.map(Ok)));
    for error in elements(errors).into_iter().flatten() {
        match error["op_index"].as_u64() {
            Some(index) => drop(reply.outcomes.insert(index as usize, Err(failure(&error)))),
            None => reply.refusal = Some(failure(&error)),
        }
    }
    Some(reply)
}

pub(crate) fn elements(value: Value) -> Option<impl Iterator<Item = Value>> {
    match value {
        Value::Array(elements) => Some(elements.into_iter()),
        _ => None,
    }
}

pub(crate) fn bytes(value: Value) -> Option<Vec<u8>> {
    match value {
        Value::Binary(bytes) => Some(bytes),
        _ => None,
    }
}

pub(crate) fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().into()
}

/// Decodes an error map. A missing or unrecognized `applied` value is treated as unknown.
fn failure(error: &Value) -> Failure {
    Failure {
        code: text(&error["code"]),
        applied: match error["applied"].as_str() {
            Some("no") => Applied::No,
            Some("yes") => Applied::Yes,
            _ => Applied::Unknown,
        },
        retry: match error["retry"].as_str() {
            Some("same") => Retry::Same,
            Some("later") => Retry::Later,
            Some("other") => Retry::Other,
            _ => Retry::Never,
        },
        leader: text(&error["leader"]),
        message: text(&error["message"]),
        mod_revision: error["mod_revision"].as_u64(),
        txn_index: error["txn_index"].as_u64().and_then(|it| it.try_into().ok()),
        oldest_revision: error["oldest_revision"].as_u64(),
    }
}

#[cfg(test)]
#[path = "wire_test.rs"]
mod tests;

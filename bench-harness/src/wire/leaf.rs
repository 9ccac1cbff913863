//! The protocol lines in which a fake leaf node (a generator connection that poses as one) differs
//! from a NATS client.
//!
//! The fake leaf node logs in as nats-server does, offers no compression, and announces no loop
//! detection subject. The hub's second `INFO` means that the hub has accepted the leaf node.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

/// The prefixes of the lines that only a leaf node receives.
const OPERATIONS: [&[u8]; 3] = [b"LMSG ", b"LS+ ", b"LS- "];

/// Returns the `CONNECT` that responds to the hub's first `INFO`. An isolated leaf node is not sent
/// the other leaf nodes' subscriptions.
pub(crate) fn connect(is_isolated: bool) -> String {
    // Each name must be unique, because a hub keeps only one leaf node per name.
    static COUNT: AtomicU64 = AtomicU64::new(0);
    let name = format!("fake-{}", COUNT.fetch_add(1, Relaxed));
    let connect = serde_json::json!({
        "name": name, "server_id": name, "cluster": name, "remote_account": "$G",
        "version": "2.12.0", "headers": true, "isolate": is_isolated,
    });
    format!("CONNECT {connect}\r\n")
}

/// Whether the line announces or removes a subscription on the hub's side.
pub(super) fn is_interest(line: &[u8]) -> bool {
    line.starts_with(b"LS+ ") || line.starts_with(b"LS- ")
}

/// Whether `received` could be the start of a line that only a leaf node receives.
pub(super) fn is_line_prefix(received: &[u8]) -> bool {
    let fits =
        |operation: &&[u8]| received.starts_with(operation) || operation.starts_with(received);
    OPERATIONS.iter().any(fits) && memchr::memchr(b'\n', received).is_none()
}

//! Snapshots of connections and subscriptions for monitoring, which can leave their shard. *Control
//! path.*
//!
//! Times are on the shards' clock, and accounts are IDs, which the monitor resolves to names.

use super::close::CloseReason;
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::{AccountId, ClientNumber, ConnectionId};
use trunkline_base::peer_address::PeerAddress;
use trunkline_protocols::wire::tls::TlsInfo;
use trunkline_routing::auth::TokenUser;
use trunkline_routing::router::Traffic;

/// A snapshot of one connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectionRecord {
    pub id: ConnectionId,
    pub number: ClientNumber,
    pub origin: PeerAddress,
    pub is_leaf: bool,
    /// `nats`, `websocket`, `http` or `mqtt`. An MQTT client's `name` is its client ID.
    pub protocol: &'static str,
    pub account: AccountId,
    /// The user as nats-server reports it, or empty.
    pub user: Box<str>,
    /// The user is identified by an nkey rather than a name.
    pub has_nkey: bool,
    /// Set in operator mode. The string is the JWT itself, or empty if that is a secret.
    pub token_user: Option<(Arc<TokenUser>, Box<str>)>,
    pub name: Box<str>,
    pub language: Box<str>,
    pub version: Box<str>,
    pub started_at: MonoTime,
    /// When the client last published, subscribed, sent `CONNECT` or received a message.
    pub active_at: MonoTime,
    /// Zero if unknown.
    pub rtt: Duration,
    pub pending_bytes: usize,
    /// The bytes that the kernel cannot send yet. The shard does no I/O, so the runtime sets this.
    pub send_queue_bytes: u32,
    pub unanswered_pings: u32,
    /// Messages that the client has published.
    pub received: Traffic,
    /// Messages delivered to the client.
    pub sent: Traffic,
    /// How often the client was paused.
    pub stalls: u64,
    /// Messages dropped by the client's slow consumer policy.
    pub dropped: u64,
    pub subscriptions: usize,
    /// The result of the TLS handshake, if there was one.
    pub tls: Option<Box<TlsInfo>>,
}

impl ConnectionRecord {
    /// The client ID of an MQTT client.
    pub fn mqtt_client(&self) -> Option<&str> {
        (self.protocol == "mqtt").then_some(&self.name)
    }

    /// Memory usage in bytes.
    pub fn memory_bytes(&self) -> usize {
        let texts = [&self.user, &self.name, &self.language, &self.version];
        let text_bytes: usize = texts.iter().map(|text| text.len()).sum();
        let tls_bytes = self.tls.as_ref().map_or(0, |tls| tls.memory_bytes());
        let token_bytes = self
            .token_user
            .as_ref()
            .map_or(0, |(user, text)| user.memory_bytes() + text.len());
        size_of::<ConnectionRecord>() + text_bytes + tls_bytes + token_bytes
    }

    /// Whether a search for `text` finds this connection.
    pub fn matches_search(&self, text: &str) -> bool {
        matches_search(text, self.number, &[&self.name, &self.user], &self.origin)
    }
}

/// Whether a search for `text` matches a connection: each word equals the connection's number, or
/// is a case-insensitive substring of one of its names or its address. `text` is in lower case.
pub fn matches_search(
    text: &str,
    number: ClientNumber,
    names: &[&str],
    origin: &PeerAddress,
) -> bool {
    text.split_whitespace().all(|word| {
        let contains_word = |name: &str| name.to_ascii_lowercase().contains(word);
        names.iter().any(|name| contains_word(name))
            || word.parse() == Ok(number.0)
            || contains_word(&origin.to_string())
    })
}

/// A closed connection.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClosedConnection {
    /// The connection's final state.
    pub record: ConnectionRecord,
    pub stopped_at: MonoTime,
    pub reason: CloseReason,
    /// The subscriptions, up to the limit per connection. Empty if the memory for closed
    /// connections was used up.
    pub subscriptions: Vec<SubscriptionRecord>,
}

/// A snapshot of one subscription.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubscriptionRecord {
    /// The client that owns the subscription.
    pub client: ClientNumber,
    pub account: AccountId,
    pub subject: Box<[u8]>,
    /// Empty for none.
    pub queue: Box<[u8]>,
    pub sid: Box<[u8]>,
    pub delivered: u64,
    /// Messages received through stream imports, which `delivered` does not count.
    pub imported: u64,
    /// The subscription ends after this many deliveries.
    pub limit: Option<u64>,
}

/// An upper bound on the JSON size of `texts`, where an escaped byte takes six bytes.
pub(super) fn json_bytes(texts: &[&[u8]]) -> usize {
    let mut total = 0;
    for byte in texts.iter().copied().flatten() {
        let is_plain = byte.is_ascii_graphic() && !b"\"\\<>&".contains(byte);
        total += if is_plain { 1 } else { 6 };
    }
    total
}

impl SubscriptionRecord {
    /// An upper bound on the JSON size of the record's strings.
    pub fn json_bytes(&self) -> usize {
        json_bytes(&[&self.subject, &self.queue, &self.sid])
    }

    /// The memory usage of a record whose strings have `text_bytes` bytes.
    pub fn size_with_text(text_bytes: usize) -> usize {
        size_of::<SubscriptionRecord>() + text_bytes
    }

    /// Memory usage in bytes.
    pub fn memory_bytes(&self) -> usize {
        SubscriptionRecord::size_with_text(self.subject.len() + self.queue.len() + self.sid.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_is_found_by_name_number_and_address() {
        let origin = PeerAddress::Network(([10, 0, 0, 7], 4321).into());
        let found = |text| matches_search(text, ClientNumber(12), &["Billing", "ann"], &origin);
        for text in ["", "bill", "ling", "ann", "12", "10.0.0.7:43", "12 bill"] {
            assert!(found(text), "{text}");
        }
        for text in ["billings", "13", "bob", "10.0.0.8", "12 bob"] {
            assert!(!found(text), "{text}");
        }
    }
}

//! Identifies the patterns of other servers that belong to streams. *Off the hot path:* the result
//! is stored in the cached lookup result. A *link* is a connection to another server.
//!
//! A stream's leader advertises the stream's subjects with special subscriptions, called leader
//! markers ([`leaders`]). Patterns for acks and direct gets are recognized by their shape.

use super::{Interest, Layer, SYSTEM_QUEUE};
use hashbrown::HashMap;
use trunkline_base::budget::cost;
use trunkline_base::ids::{AccountId, Slot};
use trunkline_base::key_map::KeyMap;
use trunkline_base::keyed::KeyedHasher;
use trunkline_base::subject::{Pattern, leaders};

/// The stream on another server that responds to requests on a subject.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RemoteStream {
    #[default]
    None,
    /// The stream stores the messages, and its leader is behind this link.
    Ingest(Slot),
    /// The messages are acks, and the stream's leader is behind this link.
    Acks(Slot),
    /// The messages are direct gets, and the stream's replicas are in [`SYSTEM_QUEUE`].
    DirectGet,
    /// Several servers claim to lead the stream, and any of them may respond.
    Disputed,
}

impl RemoteStream {
    /// Adds another claim to the stream.
    fn merge(&mut self, claim: RemoteStream) {
        if *self == RemoteStream::None {
            *self = claim;
        } else if *self != claim {
            *self = RemoteStream::Disputed;
        }
    }
}

/// The links with a leader marker for each pattern.
type LeaderMarkers = HashMap<Box<[u8]>, Vec<Slot>, KeyedHasher>;

/// The leader markers that the links of this shard have announced.
#[derive(Debug)]
pub(super) struct Leaders(KeyMap<AccountId, LeaderMarkers>);

impl Leaders {
    pub(super) fn new() -> Leaders {
        Leaders(KeyMap::new())
    }

    /// Finds a stream among the plain subscriptions that `links` have to `pattern`, and merges it
    /// into `found`.
    pub(super) fn merge_stream(
        &self,
        account: AccountId,
        pattern: &[u8],
        links: &[Slot],
        mut found: RemoteStream,
    ) -> RemoteStream {
        if is_ack_pattern(pattern) {
            for link in links {
                found.merge(RemoteStream::Acks(*link));
            }
        } else if let Some(markers) = self.0.get(account)
            && let Some(leader_links) = markers.get(pattern)
        {
            for link in leader_links.iter().filter(|link| links.contains(link)) {
                found.merge(RemoteStream::Ingest(*link));
            }
        }
        found
    }
}

impl Interest {
    /// Records whether the server behind `link` leads a stream with this subject.
    pub fn set_leader(&mut self, account: AccountId, pattern: &[u8], link: Slot, is_leader: bool) {
        self.budget.charge(cost::SUBSCRIPTION);
        let by_account = &mut self.remote.leaders.0;
        if !by_account.contains(account) {
            by_account.insert(account, LeaderMarkers::with_hasher(self.hasher.clone()));
        }

        let markers = by_account.get_or_default(account);
        let mut links = markers.remove(pattern).unwrap_or_default();
        links.retain(|other| *other != link);
        if is_leader {
            links.push(link);
        }
        if !links.is_empty() {
            markers.insert(pattern.into(), links);
        } else if markers.is_empty() {
            by_account.remove(account);
        }

        // Invalidate the cached lookup results that include this pattern.
        if let Some(pattern) = Pattern::new(pattern)
            && let Some(id) = self
                .patterns
                .find(self.patterns.key(Layer::links(account), pattern))
        {
            self.handle_pattern_change(id, b"", None, &mut |_| ());
        }
    }
}

/// The stream subject that a subscription advertises, if it is a leader marker.
pub fn marker_subject<'a>(pattern: &'a [u8], queue: &[u8]) -> Option<&'a [u8]> {
    if queue != SYSTEM_QUEUE {
        return None;
    }
    leaders::marked_subject(pattern)
}

/// Whether a message for a queue group is a direct get for the replicas of a stream.
pub(crate) fn is_direct_get(subject: &[u8], queue: &[u8]) -> bool {
    const DIRECT_GET: &[u8] = b".API.DIRECT.GET.";
    queue == SYSTEM_QUEUE
        && subject.starts_with(b"$JS.")
        && subject
            .windows(DIRECT_GET.len())
            .any(|part| part == DIRECT_GET)
}

/// Whether a pattern is for the acks of a single stream. A client that monitors acks subscribes to
/// those of all streams.
fn is_ack_pattern(pattern: &[u8]) -> bool {
    let rest = pattern.strip_prefix(b"$JS.ACK.");
    rest.is_some_and(|rest| !rest.starts_with(b"*") && rest.ends_with(b".>"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_link_with_a_badge_and_the_subscription_leads() {
        let account = AccountId::GLOBAL;
        let stream = Slot(1);
        let other = Slot(2);
        let mut by_account = Leaders::new();
        let markers = by_account.0.get_or_default(account);
        markers.insert(b"a.>"[..].into(), vec![stream]);
        markers.insert(b"b"[..].into(), vec![stream, other]);
        let find = |pattern: &str, links: &[Slot]| {
            by_account.merge_stream(account, pattern.as_bytes(), links, RemoteStream::None)
        };
        assert_eq!(find("a.>", &[stream, other]), RemoteStream::Ingest(stream));
        assert_eq!(find("a.>", &[other]), RemoteStream::None);
        assert_eq!(find("a.*", &[stream]), RemoteStream::None);
        assert_eq!(find("b", &[stream, other]), RemoteStream::Disputed);
        assert_eq!(find("$JS.ACK.S.>", &[stream]), RemoteStream::Acks(stream));
        assert_eq!(find("$JS.ACK.>", &[stream]), RemoteStream::None);
        assert_eq!(find("$JS.ACK.*.>", &[stream]), RemoteStream::None);
    }
}

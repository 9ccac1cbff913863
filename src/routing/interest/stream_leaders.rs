//! Identifies the patterns of other servers that belong to streams. *Off the hot path:* the result
//! is stored in the cached lookup result. A *link* is a connection to another server.
//!
//! A stream's leader advertises the stream's subjects with special subscriptions, called leader
//! markers ([`leaders`]). Patterns for acks and direct gets are recognized by their shape.

use super::{Interest, Layer, SYSTEM_QUEUE};
use hashbrown::HashMap;
use trunkline_base::budget::price;
use trunkline_base::ids::{AccountId, Slot};
use trunkline_base::key_map::KeyMap;
use trunkline_base::keyed::Keyed;
use trunkline_base::subject::{Pattern, leaders};

/// The stream on another server that responds to requests on a subject.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RemoteStream {
    #[default]
    None,
    /// The stream stores the messages, and its leader is behind this link.
    Stores(Slot),
    /// The messages are acks, and the stream's leader is behind this link.
    TakesAcks(Slot),
    /// The messages are direct gets, and the stream's replicas are in [`SYSTEM_QUEUE`].
    Reads,
    /// Several servers claim to lead the stream, and any of them may respond.
    Disputed,
}

/// The links with a leader marker for each pattern.
type Badges = HashMap<Box<[u8]>, Vec<Slot>, Keyed>;

/// The leader markers that the links of this shard have announced.
#[derive(Debug)]
pub(super) struct Leaders(KeyMap<AccountId, Badges>);

impl Leaders {
    pub(super) fn new() -> Leaders {
        Leaders(KeyMap::new())
    }

    /// Finds a stream among the plain subscriptions that `links` have to `pattern`, and merges it
    /// into `found`.
    pub(super) fn find(
        &self,
        account: AccountId,
        pattern: &[u8],
        links: &[Slot],
        mut found: RemoteStream,
    ) -> RemoteStream {
        let mut add = |one: RemoteStream| {
            let is_alone = found == RemoteStream::None || found == one;
            found = if is_alone {
                one
            } else {
                RemoteStream::Disputed
            };
        };
        if is_for_acks(pattern) {
            for link in links {
                add(RemoteStream::TakesAcks(*link));
            }
        } else if let Some(leading) = self.0.get(account).and_then(|all| all.get(pattern)) {
            for link in leading.iter().filter(|link| links.contains(link)) {
                add(RemoteStream::Stores(*link));
            }
        }
        found
    }
}

impl Interest {
    /// Records whether the server behind `link` leads a stream with this subject.
    pub fn set_leader(&mut self, account: AccountId, pattern: &[u8], link: Slot, leads: bool) {
        self.budget.charge(price::SUBSCRIPTION);
        let all = &mut self.remote.leaders.0;
        if !all.contains(account) {
            all.insert(account, Badges::with_hasher(self.hasher.clone()));
        }
        let badges = all.get_or_default(account);
        let mut links = badges.remove(pattern).unwrap_or_default();
        links.retain(|other| *other != link);
        links.extend(leads.then_some(link));
        if !links.is_empty() {
            badges.insert(pattern.into(), links);
        } else if badges.is_empty() {
            all.remove(account);
        }
        // Invalidate the cached lookup results that include this pattern.
        let key = Pattern::new(pattern).map(|it| self.patterns.key(Layer::links(account), it));
        if let Some(id) = key.and_then(|key| self.patterns.find(key)) {
            self.changed(id, b"", None, &mut |_| ());
        }
    }
}

/// The stream subject that a subscription advertises, if it is a leader marker.
pub fn led_subject<'a>(pattern: &'a [u8], queue: &[u8]) -> Option<&'a [u8]> {
    leaders::led_by(pattern).filter(|_| queue == SYSTEM_QUEUE)
}

/// Whether a message for a queue group is a direct get for the replicas of a stream.
pub(crate) fn is_for_replicas(subject: &[u8], queue: &[u8]) -> bool {
    const DIRECT_GET: &[u8] = b".API.DIRECT.GET.";
    queue == SYSTEM_QUEUE
        && subject.starts_with(b"$JS.")
        && (subject.windows(DIRECT_GET.len())).any(|part| part == DIRECT_GET)
}

/// Whether a pattern is for the acks of a single stream. A client that monitors acks subscribes to
/// those of all streams.
fn is_for_acks(pattern: &[u8]) -> bool {
    let rest = pattern.strip_prefix(b"$JS.ACK.");
    rest.is_some_and(|rest| !rest.starts_with(b"*") && rest.ends_with(b".>"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_link_with_a_badge_and_the_subscription_leads() {
        let account = AccountId::GLOBAL;
        let one = Slot(1);
        let other = Slot(2);
        let mut all = Leaders::new();
        let badges = all.0.get_or_default(account);
        badges.insert(b"a.>"[..].into(), vec![one]);
        badges.insert(b"b"[..].into(), vec![one, other]);
        let find = |pattern: &str, links: &[Slot]| {
            all.find(account, pattern.as_bytes(), links, RemoteStream::None)
        };
        assert_eq!(find("a.>", &[one, other]), RemoteStream::Stores(one));
        assert_eq!(find("a.>", &[other]), RemoteStream::None);
        assert_eq!(find("a.*", &[one]), RemoteStream::None);
        assert_eq!(find("b", &[one, other]), RemoteStream::Disputed);
        assert_eq!(find("$JS.ACK.S.>", &[one]), RemoteStream::TakesAcks(one));
        assert_eq!(find("$JS.ACK.>", &[one]), RemoteStream::None);
        assert_eq!(find("$JS.ACK.*.>", &[one]), RemoteStream::None);
    }
}

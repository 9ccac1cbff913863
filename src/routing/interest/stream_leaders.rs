//! Which patterns of other servers are those of streams. *Off the hot path:* an answer keeps what
//! is found here.
//!
//! A leader names the subjects of its stream with badges ([`leaders`]). The patterns for
//! acks and direct gets are known by their form.

use super::{Interest, Layer, SYSTEM_QUEUE};
use hashbrown::HashMap;
use trunkline_base::budget::price;
use trunkline_base::ids::{AccountId, Slot};
use trunkline_base::key_map::KeyMap;
use trunkline_base::keyed::Keyed;
use trunkline_base::subject::{Pattern, leaders};

/// The stream on another server that answers the requests to a subject.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum RemoteStream {
    #[default]
    None,
    /// It stores them, and its leader is behind this link.
    Stores(Slot),
    /// They are acks, and its leader is behind this link.
    TakesAcks(Slot),
    /// They are direct gets, and its replicas are in [`SYSTEM_QUEUE`].
    Reads,
    /// Several servers claim to lead it, and either may answer.
    Disputed,
}

/// The links with a badge for each pattern.
type Badges = HashMap<Box<[u8]>, Vec<Slot>, Keyed>;

/// The badges that the links of this shard have announced.
#[derive(Debug)]
pub(super) struct Leaders(KeyMap<AccountId, Badges>);

impl Leaders {
    pub(super) fn new() -> Leaders {
        Leaders(KeyMap::new())
    }

    /// The stream among the plain subscriptions that `links` have for a pattern.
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
    /// Notes that the server behind a link has begun or ceased to lead a stream with this subject.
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
        let key = Pattern::new(pattern).map(|it| self.patterns.key(Layer::links(account), it));
        if let Some(id) = key.and_then(|key| self.patterns.find(key)) {
            self.changed(id, b"", None, &mut |_| ());
        }
    }
}

/// The subject of a stream, if a subscription is its badge.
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

/// Whether a pattern is for the acks of one stream. A client that watches acks takes those of all.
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
        let [one, other] = [Slot(1), Slot(2)];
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

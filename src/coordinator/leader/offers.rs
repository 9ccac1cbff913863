//! The meta leader's record of the streams that servers offer for adoption: streams that are on a
//! server's disk, but not yet part of the cluster. *Control path.*
//!
//! After a migration, several servers have a copy of the same stream, and some copies may be stale.
//! So nothing is adopted until all expected servers have made their offers, or [`OFFERS_TIMEOUT`]
//! has passed. The copy with the highest last sequence then wins.

use std::collections::BTreeMap;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_consensus::Peer;
use trunkline_jetstream::cluster::Assignment;

pub(super) const OFFERS_TIMEOUT: Duration = Duration::from_secs(60);
/// How long an offer stays valid. A server repeats its offers with every heartbeat, until they are
/// accepted or withdrawn.
pub(super) const OFFER_TTL: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct Offers {
    /// Keyed by account and name, and then by the server that has the copy.
    copies: BTreeMap<(String, String), BTreeMap<Peer, Offer>>,
    /// When the first offer arrived.
    first_offer_at: Option<MonoTime>,
    is_wait_over: bool,
}

#[derive(Debug)]
struct Offer {
    last_seq: u64,
    /// When the offer was last repeated.
    at: MonoTime,
}

fn key(account: &str, name: &str) -> (String, String) {
    (account.to_owned(), name.to_owned())
}

impl Offers {
    pub(super) fn is_empty(&self) -> bool {
        self.copies.is_empty()
    }

    pub(super) fn has(&self, account: &str, name: &str) -> bool {
        !self.is_empty() && self.copies.contains_key(&key(account, name))
    }

    pub(super) fn add(&mut self, from: Peer, stream: &Assignment, now: MonoTime) {
        if self.is_empty() {
            self.first_offer_at = Some(now);
            self.is_wait_over = false;
        }
        let copies = self.copies.entry(key(&stream.account, stream.name()));
        let last_seq = stream.adopted_at.unwrap_or(0);
        copies
            .or_default()
            .insert(from, Offer { last_seq, at: now });
    }

    /// Expires old offers, and ends the wait if all `expected` servers have made theirs or the
    /// timeout has passed. `live_servers` lists each live server with the number of streams that it
    /// offers.
    pub(super) fn update(
        &mut self,
        live_servers: &[(Peer, usize)],
        expected: usize,
        now: MonoTime,
    ) {
        let mut counts = BTreeMap::<Peer, usize>::new();
        self.copies.retain(|_, copies| {
            copies.retain(|_, offer| now.since(offer.at) < OFFER_TTL);
            for peer in copies.keys() {
                *counts.entry(*peer).or_default() += 1;
            }
            !copies.is_empty()
        });

        let have_all_offered = live_servers.len() >= expected
            && live_servers
                .iter()
                .all(|(peer, count)| counts.get(peer).unwrap_or(&0) >= count);
        let has_timed_out = self
            .first_offer_at
            .is_some_and(|at| now.since(at) >= OFFERS_TIMEOUT);
        self.is_wait_over |= have_all_offered || has_timed_out;
    }

    /// Discards all offers for the stream's name.
    pub(super) fn discard(&mut self, stream: &Assignment) {
        self.copies.remove(&key(&stream.account, stream.name()));
    }

    /// Returns whether the copy on `from` should be adopted now. If so, discards all offers for its
    /// name.
    pub(super) fn try_accept(&mut self, from: Peer, stream: &Assignment) -> bool {
        let key = key(&stream.account, stream.name());
        let is_best = self.copies.get(&key).is_some_and(|copies| {
            let highest_seq = copies.values().map(|offer| offer.last_seq).max();
            copies.get(&from).map(|offer| offer.last_seq) == highest_seq
        });
        let is_accepted = self.is_wait_over && is_best;
        if is_accepted {
            self.copies.remove(&key);
        }
        is_accepted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn copy(last: u64) -> Assignment {
        Assignment {
            adopted_at: Some(last),
            ..Assignment::default()
        }
    }

    #[test]
    fn the_newest_copy_wins_when_all_have_offered() {
        let mut offers = Offers::default();
        let now = MonoTime::ZERO;
        let all = [(Peer(1), 1), (Peer(2), 0), (Peer(3), 1)];
        offers.add(Peer(1), &copy(10), now);
        for live_servers in [&all[..2], &all] {
            offers.update(live_servers, 3, now);
            assert!(!offers.try_accept(Peer(1), &copy(10)));
        }
        offers.add(Peer(3), &copy(20), now);
        offers.update(&all, 3, now);
        assert!(!offers.try_accept(Peer(1), &copy(10)));
        assert!(offers.try_accept(Peer(3), &copy(20)) && offers.is_empty());
    }

    #[test]
    fn neither_a_missing_server_nor_a_withdrawn_offer_is_awaited_for_ever() {
        let mut offers = Offers::default();
        offers.add(Peer(2), &copy(20), MonoTime::ZERO);
        let taken_at = (0..100).map(Duration::from_secs).find(|waited| {
            let now = MonoTime::ZERO.after(*waited);
            offers.add(Peer(1), &copy(10), now);
            offers.update(&[(Peer(1), 1)], 3, now);
            offers.try_accept(Peer(1), &copy(10))
        });
        assert_eq!(taken_at, Some(OFFERS_TIMEOUT));
    }
}

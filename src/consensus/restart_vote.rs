//! The rule for when the servers of a Raft group may replace it with a new group. Performs no I/O.
//!
//! A group that has lost its majority cannot decide anything, so its servers vote outside Raft. A
//! server votes with a durable *promise* to take no further part in the old group, and to support
//! no other successor. Streams and the meta group count promises by the same rule. See decision
//! 0065 for the safety argument.

use super::{Peer, majority};

/// Whether enough of `servers` have promised.
///
/// `servers` must be a single list that includes every server that may still vote in the old group.
/// That group has at least `min_voters` voters, however its membership has changed.
pub fn is_vote_won(
    servers: &[Peer],
    min_voters: usize,
    has_promised: impl Fn(Peer) -> bool,
) -> bool {
    let promised = servers.iter().filter(|peer| has_promised(**peer)).count();
    let not_promised = servers.len() - promised;
    // A majority rules out a second successor, and the rest must be too few to keep the old group
    // going.
    promised >= majority(servers.len()) && not_promised < majority(min_voters)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::voters_needed;

    const SERVERS_MAX: u32 = 7;

    /// Sets of servers are bit masks.
    fn wins(servers: u32, fewest: usize, promised: u32) -> bool {
        let all = Vec::from_iter((0..servers.into()).map(Peer));
        is_vote_won(&all, fewest, |peer| promised >> peer.0 & 1 == 1)
    }

    fn electorates() -> impl Iterator<Item = (u32, usize)> {
        (1..=SERVERS_MAX)
            .flat_map(|servers| (1..=servers as usize).map(move |peer| (servers, peer)))
    }

    #[test]
    fn after_a_vote_no_possible_member_list_has_a_quorum() {
        for (servers, replicas) in electorates() {
            let is_possible = |list: &u32| list.count_ones() as usize >= voters_needed(replicas);
            for promised in (0..1 << servers).filter(|peer| wins(servers, replicas, *peer)) {
                for list in (1..1 << servers).filter(is_possible) {
                    let free = (list & !promised).count_ones() as usize;
                    assert!(
                        free < majority(list.count_ones() as usize),
                        "{promised:b} {list:b}"
                    );
                }
            }
        }
    }

    #[test]
    fn two_winners_need_a_server_that_promises_twice() {
        for (servers, fewest) in electorates() {
            let winners =
                Vec::from_iter((0..1 << servers).filter(|peer| wins(servers, fewest, *peer)));
            assert!(!winners.is_empty());
            assert!(
                winners
                    .iter()
                    .all(|one| winners.iter().all(|other| one & other != 0))
            );
        }
    }
}

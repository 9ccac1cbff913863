//! The origin, the mark and the API turn of a message of a link. *Hot path* of a server with leaf
//! nodes or gateways.
//!
//! The session of a link sets these facts before it routes the message, and resets them afterwards.
//! The link that gets the message may be on another shard, so they travel on the lanes too.
//!
//! Invariant: between two steps of a turn, all facts are empty.

use super::{Links, Router};
use trunkline_base::ids::ShardId;
use trunkline_protocols::protocol::route::marks::Mark;

/// The facts of the message that is being routed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct MessageOrigin {
    /// The leaf node that has given it to the other end of a route.
    pub(super) origin: Vec<u8>,
    /// It was in front of the reply subject.
    pub(super) mark: Option<Mark>,
    api_turn: ApiTurn,
}

/// Begins the name of the queue group in which the servers of a JetStream cluster announce their
/// imports of the JetStream API to leaf nodes. The name of the cluster follows.
pub const API_GROUP_PREFIX: &[u8] = b"_sys_.";

/// Whether this server takes a message of its hub through imports of the JetStream API. Each server
/// of a cluster would carry out the request, so the hub chooses one by [`API_GROUP_PREFIX`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ApiTurn {
    /// No other server has got the message.
    #[default]
    Alone,
    OfAnother,
    Own,
    /// It is behind such an import, and goes wherever a client's request would.
    Taken,
}

const TURNS: [ApiTurn; 4] = [
    ApiTurn::Alone,
    ApiTurn::OfAnother,
    ApiTurn::Own,
    ApiTurn::Taken,
];

impl MessageOrigin {
    fn is_empty(&self) -> bool {
        self.origin.is_empty() && self.mark.is_none() && self.api_turn == ApiTurn::Alone
    }

    fn pack(&self, into: &mut Vec<u8>) {
        if self.is_empty() {
            return;
        }
        into.extend([self.api_turn as u8, u8::from(self.mark.is_some())]);
        if let Some(mark) = self.mark {
            into.extend_from_slice(mark.to_bytes().as_flattened());
        }
        into.extend_from_slice(&self.origin);
    }

    fn unpack(&mut self, packed: &[u8]) {
        let ([turn, has_mark], rest) = packed.split_first_chunk().unwrap_or((&[0; 2], b""));
        let (mark, origin) = Mark::from_bytes(rest).filter(|_| *has_mark > 0).unzip();
        self.api_turn = TURNS[usize::from(*turn)];
        self.mark = mark;
        origin.unwrap_or(rest).clone_into(&mut self.origin);
    }
}

impl Links {
    #[inline]
    pub fn api_turn(&self) -> ApiTurn {
        let relay = self.relay.as_ref();
        relay.map_or(ApiTurn::Alone, |relay| relay.passing.api_turn)
    }
}

/// Says which leaf node the next message of a route is from.
#[inline]
pub fn set_origin(router: &mut Router, origin: &[u8]) {
    change_passing(
        router,
        |passing| passing.origin != origin,
        |passing| origin.clone_into(&mut passing.origin),
    );
}

/// Says which mark the reply subject of the next message has had.
pub fn set_mark(router: &mut Router, mark: Option<Mark>) {
    change_passing(
        router,
        |passing| passing.mark != mark,
        |passing| passing.mark = mark,
    );
}

#[inline]
pub fn set_api_turn(router: &mut Router, turn: ApiTurn) {
    change_passing(
        router,
        |passing| passing.api_turn != turn,
        |passing| passing.api_turn = turn,
    );
}

/// Follows an [`Item::Passing`](crate::lanes::Item::Passing).
#[inline(never)]
pub fn note_passing(router: &mut Router, peer: ShardId, packed: &[u8]) {
    if let Some(relay) = &mut router.links.relay {
        relay.passing_from[peer.index()].unpack(packed);
    }
    pass_from(router, peer);
}

/// The next messages come from this shard. From the own one, they come without facts.
#[inline]
pub fn pass_from(router: &mut Router, shard: ShardId) {
    if let Some(relay) = &mut router.links.relay
        && let Some(next) = relay.passing_from.get(shard.index())
        && *next != relay.passing
    {
        let passing = &mut relay.passing;
        passing.mark = next.mark;
        passing.api_turn = next.api_turn;
        passing.origin.clone_from(&next.origin);
        router.lanes.set_passing(|into| passing.pack(into));
    }
}

#[inline]
fn change_passing(
    router: &mut Router,
    differs: impl FnOnce(&MessageOrigin) -> bool,
    change: impl FnOnce(&mut MessageOrigin),
) {
    let passing = router.links.relay.as_mut().map(|relay| &mut relay.passing);
    if let Some(passing) = passing.filter(|passing| differs(passing)) {
        change(passing);
        router.lanes.set_passing(|into| passing.pack(into));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn facts_are_unpacked_as_they_were_packed() {
        let mut unpacked = MessageOrigin::default();
        for api_turn in TURNS {
            for mark in [Some(Mark::new("east", "one")), None] {
                for origin in ["a cluster with a long name", "x", ""] {
                    let origin = origin.as_bytes().to_vec();
                    let mut packed = Vec::new();
                    let passing = MessageOrigin {
                        origin,
                        mark,
                        api_turn,
                    };
                    passing.pack(&mut packed);
                    unpacked.unpack(&packed);
                    assert_eq!(unpacked, passing);
                    assert_eq!(packed.is_empty(), passing == MessageOrigin::default());
                }
            }
        }
    }
}

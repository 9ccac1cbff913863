//! The context of a message received on a link: its origin, its reply subject's routing prefix
//! (mark), and this server's `ApiRole`. *Hot path* on a server with leaf nodes or gateways.
//!
//! A link's session sets the context before it routes the message, and resets it afterwards. The
//! receiving link may be on another shard, so the context also travels on the lanes (the queues
//! between shards).
//!
//! Invariant: the context is empty between two steps of the shard's event loop.

use super::{Links, Router};
use trunkline_base::ids::ShardId;
use trunkline_protocols::protocol::route::marks::Mark;

/// The context of the message being routed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct MessageOrigin {
    /// The leaf node from which the other end of a route received the message.
    pub(super) origin: Vec<u8>,
    /// The mark that prefixed the reply subject.
    pub(super) mark: Option<Mark>,
    api_turn: ApiTurn,
}

/// The prefix of the queue group in which a JetStream cluster's servers announce their JetStream
/// API imports to leaf nodes. The cluster's name follows.
pub const API_GROUP_PREFIX: &[u8] = b"_sys_.";

/// Whether this server should pass a message from its hub through JetStream API imports. Without a
/// choice, every server of a cluster would execute the request. So the hub picks one server,
/// through the queue group with [`API_GROUP_PREFIX`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ApiTurn {
    /// No other server received the message.
    #[default]
    Alone,
    OfAnother,
    Own,
    /// The message has passed such an import, and is routed like a client's request.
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

    /// Encodes the context: the role, whether a mark follows, the mark, and the origin. An empty
    /// context takes no bytes.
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

/// Sets the leaf node from which the next message on a route originates.
#[inline]
pub fn set_origin(router: &mut Router, origin: &[u8]) {
    change_passing(
        router,
        |passing| passing.origin != origin,
        |passing| origin.clone_into(&mut passing.origin),
    );
}

/// Sets the mark that the next message's reply subject had.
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

/// Handles an [`Item::Passing`](crate::lanes::Item::Passing).
#[inline(never)]
pub fn handle_passing(router: &mut Router, peer: ShardId, packed: &[u8]) {
    if let Some(relay) = &mut router.links.relay {
        relay.passing_from[peer.index()].unpack(packed);
    }
    pass_from(router, peer);
}

/// Switches to the context last received from `shard`, for the messages that follow. This shard's
/// own context is empty.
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

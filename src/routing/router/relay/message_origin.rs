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
use trunkline_protocols::protocol::route::marks::ReplyMark;

/// The context of the message being routed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct MessageContext {
    /// The leaf node from which the other end of a route received the message.
    pub(super) origin: Vec<u8>,
    /// The mark that prefixed the reply subject.
    pub(super) mark: Option<ReplyMark>,
    api_role: ApiRole,
}

/// The prefix of the queue group in which a JetStream cluster's servers announce their JetStream
/// API imports to leaf nodes. The cluster's name follows.
pub const API_GROUP_PREFIX: &[u8] = b"_sys_.";

/// Whether this server should pass a message from its hub through JetStream API imports. Without a
/// choice, every server of a cluster would execute the request. So the hub picks one server,
/// through the queue group with [`API_GROUP_PREFIX`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ApiRole {
    /// No other server received the message.
    #[default]
    SoleReceiver,
    NotChosen,
    Chosen,
    /// The message has passed such an import, and is routed like a client's request.
    Imported,
}

const API_ROLES: [ApiRole; 4] = [
    ApiRole::SoleReceiver,
    ApiRole::NotChosen,
    ApiRole::Chosen,
    ApiRole::Imported,
];

impl MessageContext {
    fn is_empty(&self) -> bool {
        self.origin.is_empty() && self.mark.is_none() && self.api_role == ApiRole::SoleReceiver
    }

    /// Encodes the context: the role, whether a mark follows, the mark, and the origin. An empty
    /// context takes no bytes.
    fn pack(&self, out: &mut Vec<u8>) {
        if self.is_empty() {
            return;
        }
        out.extend([self.api_role as u8, u8::from(self.mark.is_some())]);
        if let Some(mark) = self.mark {
            out.extend_from_slice(mark.to_bytes().as_flattened());
        }
        out.extend_from_slice(&self.origin);
    }

    fn unpack(&mut self, packed: &[u8]) {
        let ([role, has_mark], rest) = packed.split_first_chunk().unwrap_or((&[0; 2], b""));
        let (mark, origin) = match ReplyMark::from_bytes(rest) {
            Some((mark, origin)) if *has_mark > 0 => (Some(mark), origin),
            _ => (None, rest),
        };

        self.api_role = API_ROLES[usize::from(*role)];
        self.mark = mark;
        origin.clone_into(&mut self.origin);
    }
}

impl Links {
    #[inline]
    pub fn api_role(&self) -> ApiRole {
        let relay = self.relay.as_ref();
        relay.map_or(ApiRole::SoleReceiver, |relay| relay.context.api_role)
    }
}

/// Sets the leaf node from which the next message on a route originates.
#[inline]
pub fn set_origin(router: &mut Router, origin: &[u8]) {
    update_context(
        router,
        |context| context.origin != origin,
        |context| origin.clone_into(&mut context.origin),
    );
}

/// Sets the mark that the next message's reply subject had.
pub fn set_mark(router: &mut Router, mark: Option<ReplyMark>) {
    update_context(
        router,
        |context| context.mark != mark,
        |context| context.mark = mark,
    );
}

#[inline]
pub fn set_api_role(router: &mut Router, role: ApiRole) {
    update_context(
        router,
        |context| context.api_role != role,
        |context| context.api_role = role,
    );
}

/// Handles an [`Item::Context`](crate::lanes::Item::Context).
#[inline(never)]
pub fn handle_context(router: &mut Router, peer: ShardId, packed: &[u8]) {
    if let Some(relay) = &mut router.links.relay {
        relay.peer_contexts[peer.index()].unpack(packed);
    }
    use_context_of(router, peer);
}

/// Switches to the context last received from `shard`, for the messages that follow. This shard's
/// own context is empty.
#[inline]
pub fn use_context_of(router: &mut Router, shard: ShardId) {
    if let Some(relay) = &mut router.links.relay
        && let Some(next) = relay.peer_contexts.get(shard.index())
        && *next != relay.context
    {
        let context = &mut relay.context;
        context.mark = next.mark;
        context.api_role = next.api_role;
        context.origin.clone_from(&next.origin);
        router.lanes.set_context(|out| context.pack(out));
    }
}

#[inline]
fn update_context(
    router: &mut Router,
    differs: impl FnOnce(&MessageContext) -> bool,
    change: impl FnOnce(&mut MessageContext),
) {
    if let Some(relay) = &mut router.links.relay
        && differs(&relay.context)
    {
        change(&mut relay.context);
        router.lanes.set_context(|out| relay.context.pack(out));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attributes_are_unpacked_as_they_were_packed() {
        let mut unpacked = MessageContext::default();
        for api_role in API_ROLES {
            for mark in [Some(ReplyMark::new("east", "one")), None] {
                for origin in ["a cluster with a long name", "x", ""] {
                    let origin = origin.as_bytes().to_vec();
                    let mut packed = Vec::new();
                    let context = MessageContext {
                        origin,
                        mark,
                        api_role,
                    };
                    context.pack(&mut packed);
                    unpacked.unpack(&packed);
                    assert_eq!(unpacked, context);
                    assert_eq!(packed.is_empty(), context == MessageContext::default());
                }
            }
        }
    }
}

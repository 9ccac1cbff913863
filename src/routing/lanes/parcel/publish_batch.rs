//! A publish batch (consecutive publishes of one connection that are routed together) in transit to
//! another shard. Its bytes and its offset table are each packed with a single `memcpy`. *Hot path*
//! of streams.

use super::{ForwardedMessages, Sender};
use crate::interest::Scope;
use trunkline_protocols::protocol::message::UniformBatch;
use trunkline_protocols::protocol::publish_batch::PublishBatch;

/// Messages for plain subscriptions, straight from their publisher's shard.
#[derive(Clone, Copy, Debug)]
pub struct ForwardedPublishBatch<'a> {
    pub batch: PublishBatch<'a>,
    pub scope: Scope,
    pub publisher: Sender,
    pub echo: bool,
}

impl<'a> ForwardedPublishBatch<'a> {
    /// The messages after the first `count`.
    pub fn skip(self, count: usize) -> ForwardedPublishBatch<'a> {
        let batch = self.batch.skip(count);
        ForwardedPublishBatch { batch, ..self }
    }

    /// Iterates over the individual messages.
    #[inline]
    pub fn iter_single(self) -> impl Iterator<Item = ForwardedMessages<'a>> {
        self.batch.messages().map(move |message| ForwardedMessages {
            uniform: UniformBatch::single(message),
            scope: self.scope,
            shared: None,
            publisher: self.publisher,
            plain: true,
            echo: self.echo,
            hops: 0,
            picks: b"",
        })
    }
}

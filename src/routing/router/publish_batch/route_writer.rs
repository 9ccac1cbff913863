//! Writes a publish batch to a route. *Hot path* for clients whose stream's leader is on another
//! server.
//!
//! Each message gets its own protocol line, and an entry in the request log (the requests for
//! streams that have left on a route) if it expects a response from a stream.
//!
//! Gain: without it, a cluster with three busy single-replica streams takes 12 % more CPU time.

use super::BatchRoute;
use crate::interest::{CacheHint, Recipients, RemoteStream};
use crate::lanes::Routing;
use crate::router::delivery::{Delivering, Envelope, delivering};
use crate::router::delivery_hooks::Unwatched;
use crate::router::outbox::{Delivered, DeliveryLengths};
use crate::router::{Router, Traffic};
use trunkline_base::ids::Slot;
use trunkline_protocols::protocol::message::UniformBatch;
use trunkline_protocols::protocol::publish_batch::{PUBLISH_BATCH_BYTES_MAX, PublishBatch};
use trunkline_protocols::protocol::route::{LINE_BYTES_MAX, writer};

/// The overhead of a line: the verb, and the spaces after the verb, the account and the subject.
const LINE_OVERHEAD_BYTES: usize = 7;

impl Router {
    #[inline(never)]
    pub(super) fn forward_publish_batch(
        &mut self,
        route: &BatchRoute<'_>,
        link: Slot,
        batch: PublishBatch<'_>,
        routing: Routing,
        traffic: Traffic,
        hint: &mut CacheHint,
    ) {
        let resolved = self
            .interest
            .answer(route.scope, route.subject, hint)
            .expect("the subject was resolved when the batch started");
        let Recipients::Many(fanout) = resolved.answer.recipients() else {
            unreachable!("no interest changes during a batch");
        };
        let steps = fanout.local_cost(0) * batch.offset_table.len();
        resolved.budget.charge(steps);

        // Write the batch as a whole if possible, and otherwise each message on the general path.
        let delivery_counts = resolved.delivery_counts;
        let watch = &mut Unwatched;
        let mut delivering = delivering!(self, delivery_counts, resolved.subscribers, None, watch);
        let is_written = delivering.write_publish_batch(link, batch, routing, traffic);
        for message in batch.messages() {
            let envelope = Envelope {
                uniform: &UniformBatch::single(message),
                shared: None,
                routing,
            };
            if !is_written {
                delivering.deliver_to_links(&envelope, fanout, true);
            } else if message.reply_len > 0 && fanout.remote_stream != RemoteStream::None {
                delivering.record_request(&envelope, fanout, &[], true);
            }
        }
    }
}

impl Delivering<'_, Unwatched> {
    /// Writes all messages, if the route accepts them unchanged and no publisher is throttled for a
    /// stream. Returns whether it did. A batch's subjects are known to contain no spaces or control
    /// characters.
    ///
    /// This is a fast path of [`Delivering::write_to_link`], whose limits and accounting it must
    /// match.
    fn write_publish_batch(
        &mut self,
        slot: Slot,
        batch: PublishBatch<'_>,
        routing: Routing,
        traffic: Traffic,
    ) -> bool {
        let Some(link) = self.links.get(slot) else {
            return false;
        };

        let account = routing.scope.account();
        let name = link.account_name(account, self.subscribers.accounts());
        let head_max = LINE_OVERHEAD_BYTES + name.len();
        let bytes_max = batch.bytes.len() + batch.offset_table.len() * head_max;
        let observer = self.observed.as_ref();
        let accepts_all = link.has_headers
            && self.links.throttles.is_empty()
            && !observer.is_some_and(|observer| observer.observes(slot))
            && head_max + PUBLISH_BATCH_BYTES_MAX <= LINE_BYTES_MAX
            && self.outboxes.pending(slot) + bytes_max <= link.policy.pending_max
            && writer::are_valid_args([name, b"", b""]);
        if !accepts_all {
            return false;
        }

        // With this much free space, the outbox accepts either all messages or none.
        let delivered = link.with_limit(self.outboxes, |outboxes| {
            // Yields the last message's outcome, which stands for the whole batch.
            batch.messages().fold(Delivered::Rejected, |_, message| {
                let lengths = DeliveryLengths {
                    size: message.size(),
                    written_max: head_max + message.subject.len() + message.tail.len(),
                };
                outboxes.deliver_in_place(slot, lengths, |out| {
                    writer::write_head(name, &message, true, out);
                    out.extend_from_slice(message.tail);
                })
            })
        });
        if delivered == Delivered::Rejected {
            return false;
        }

        let family = link.kind.family();
        self.counters.to_links.add(traffic);
        self.links.traffic_mut(account, family).sent.add(traffic);
        if delivered == Delivered::OverShare {
            self.outboxes
                .apply_link_backpressure(slot, routing.publisher);
        }
        true
    }
}

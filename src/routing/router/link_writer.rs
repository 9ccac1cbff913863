//! Encodes messages for one link (a connection to another server), and writes them to its outbox.
//! *Hot path* in a cluster.
//!
//! Invariants
//! - A full link drops and counts messages. It is not closed because of them.
//! - A leaf node or hub is never sent a message above its `max_payload`, because it would close the
//!   link. If such a message is a direct get response, an error is sent in its place.

use super::delivery::{Delivering, Envelope};
use super::delivery_hooks::{ForwardAction, Watch};
use super::link_delivery::{HOPS_PER_SERVER, REDIRECTED_HOPS};
use super::outbox::Delivered;
use super::{Links, Oversized};
use trunkline_base::ids::{ConnectionId, Slot};
use trunkline_protocols::protocol::message::{Message, UniformBatch};
use trunkline_protocols::protocol::reply::TOO_LARGE_FOR_LINK;
use trunkline_protocols::protocol::route::{LINE_BYTES_MAX, delivery, writer};

/// The overhead of a line with queue groups: the marker, the spaces, and an empty header length.
const GROUPS_FRAME_BYTES: usize = 4;

impl<W: Watch> Delivering<'_, W> {
    /// Writes as many of the messages to a link as fit. For a route, `origin` is the cluster of the
    /// leaf node that sent them. Returns whether the link exists.
    ///
    /// The steps share one function so that the link is looked up only once. Two fast paths repeat
    /// its limits and its accounting for routes: `write_to_route` in `delivery_batch`, and
    /// `write_publish_batch` in `publish_batch`.
    pub(super) fn write_to_link<'p>(
        &mut self,
        envelope: &Envelope<'_>,
        slot: Slot,
        names: impl ExactSizeIterator<Item = &'p [u8]> + Clone,
        origin: &[u8],
    ) -> bool {
        let mut envelope = *envelope;
        let Some(mut link) = self.links.get_mut(slot) else {
            return false;
        };

        // Rewrite: a shown subject travels in the reply subject, and a trace replaces the headers.
        let first = &envelope.uniform.first;
        let (mut tail, rewritten);
        match self.watch.on_link_match(link, first.headers()) {
            ForwardAction::Unchanged => {
                if let Some(shown_subject) = self.watch.shown_subject()
                    && let Some(reply) = delivery::join_reply(first.reply(), shown_subject)
                {
                    tail = Vec::new();
                    rewritten = rewrite(first, &reply, first.headers(), &mut tail);
                    envelope = envelope.with_rewritten(&rewritten);
                }
            }
            ForwardAction::WithHeaders(headers) => {
                tail = Vec::new();
                rewritten = rewrite(first, first.reply(), &headers, &mut tail);
                envelope = envelope.with_rewritten(&rewritten);
            }
            ForwardAction::Skip => return true,
        }

        // Drop oversized messages. A direct get response is replaced by an error, if that fits.
        let (mut error_tail, error);
        if let Some(leaf) = &link.policy.leaf
            && !leaf.size_limit.allows(&envelope.uniform.first)
        {
            let message = &envelope.uniform.first;
            let payload_max = leaf.size_limit.payload_max;
            let can_send_error = link.has_headers && payload_max >= TOO_LARGE_FOR_LINK.len();
            let id = link.id;
            self.counters.dropped_link_payload += envelope.uniform.count as u64;
            self.links
                .record_oversized(id, envelope.uniform, payload_max);

            let is_get_response =
                message.reply().is_empty() && delivery::is_direct_get_response(message.headers());
            if !is_get_response || !can_send_error {
                return true;
            }

            error_tail = Vec::new();
            let status = Message::write(
                message.subject,
                b"",
                TOO_LARGE_FOR_LINK,
                b"",
                &mut error_tail,
            );
            error = UniformBatch::single(status);
            envelope = envelope.with_rewritten(&error);
            link = self.links.get_mut(slot).expect("the link was found above");
        }

        // Encode the start of the line, which is the same for all messages.
        let uniform = envelope.uniform;
        let message = &uniform.first;
        let routing = envelope.routing;
        let account = routing.scope.account();
        let account_name = link.account_name(account, self.subscribers.accounts());
        let head = &mut self.scratch.link_head;
        head.clear();
        match origin {
            b"" if link.kind.is_leaf() => writer::write_leaf_head(message, link.has_headers, head),
            b"" => writer::write_head(account_name, message, link.has_headers, head),
            _ => writer::write_origin_head(origin, account_name, message, head),
        }

        // The other server would close the link for a longer or an invalid line. The repetitions of
        // the first group's name encode the hop count, so they must not be truncated.
        let has_groups = names.len() > 0;
        let mut line_bytes = head.len() + message.line_len as usize;
        let mut repeated = std::iter::repeat_n(&b""[..], 0);
        let mut reserved_bytes = 0;
        if has_groups
            && link.is_trunkline
            && routing.hops >= REDIRECTED_HOPS
            && let Some(name) = names.clone().next()
        {
            repeated = std::iter::repeat_n(name, repetitions(routing.hops));
            reserved_bytes = (name.len() + 1) * (repeated.len() + 1) + GROUPS_FRAME_BYTES;
        }
        let is_valid_line = line_bytes + reserved_bytes <= LINE_BYTES_MAX
            && writer::are_valid_args([account_name, message.subject, message.reply()]);

        // Drop the messages that the link has no capacity for.
        let message_bytes = head.len() + message.tail.len();
        let pending = self.outboxes.pending(slot);
        let free_bytes = link.policy.pending_max.saturating_sub(pending);
        let count = if is_valid_line {
            uniform.count.min(free_bytes / message_bytes)
        } else {
            0
        };
        link.dropped += (uniform.count - count) as u64;
        self.counters.dropped_link_full += (uniform.count - count) as u64;
        if count == 0 {
            return true;
        }

        // Write. A tail starts with the end of the line, which some links need rewritten.
        let uniform = uniform.take(count);
        let size = message.size();
        let must_strip_headers = message.header_len.is_some() && !link.has_headers;
        let delivered = if has_groups || must_strip_headers || !origin.is_empty() {
            line_bytes += GROUPS_FRAME_BYTES;
            let fitting_names = repeated.chain(names).filter(|name| {
                line_bytes += name.len() + 1;
                self.counters.rejected_by_group += u64::from(line_bytes > LINE_BYTES_MAX);
                line_bytes <= LINE_BYTES_MAX
            });
            match origin {
                b"" => writer::write_line_end(message, link.has_headers, fitting_names, head),
                _ => writer::write_origin_line_end(message, link.has_headers, fitting_names, head),
            }

            let mut skipped_bytes = message.line_len as usize;
            if must_strip_headers {
                skipped_bytes += message.header_len.unwrap_or(0) as usize;
            }
            let shared = envelope.shared.map(|tail| tail.slice(skipped_bytes..));
            link.deliver(self.outboxes, |outboxes| {
                uniform.tails().fold(Delivered::Rejected, |_, tail| {
                    outboxes.deliver(slot, head, &tail[skipped_bytes..], shared.as_ref(), size)
                })
            })
        } else {
            link.deliver(self.outboxes, |outboxes| match count {
                1 => outboxes.deliver(slot, head, message.tail, envelope.shared, size),
                _ => outboxes.deliver_uniform(slot, head, &uniform, None).1,
            })
        };
        if delivered == Delivered::Rejected {
            self.counters.rejected_closing += count as u64;
            return true;
        }

        // Count the messages.
        self.counters.to_links.count_many(count, size);
        let family = link.kind.family();
        if let Some(observed) = &mut self.observed {
            observed.record_reply(slot, message.reply());
        }
        let traffic = self.links.traffic_mut(account, family);
        traffic.sent.count_many(count, size);

        // Pause the publisher if a stream behind the link, or the link itself, is lagging.
        if !self.links.throttles.is_empty() {
            self.links.throttles.record_write(
                account,
                message.subject,
                routing.publisher,
                count * message_bytes,
                self.outboxes,
            );
        }
        if delivered == Delivered::OverShare {
            self.outboxes
                .apply_link_backpressure(slot, routing.publisher);
        }
        true
    }
}

impl Links {
    /// Records oversized messages for the log.
    fn record_oversized(&mut self, link: ConnectionId, batch: &UniformBatch<'_>, limit: usize) {
        let prior_count = self.oversized.as_ref().map_or(0, |prior| prior.count);
        self.oversized = Some(Box::new(Oversized {
            count: prior_count + batch.count as u64,
            link,
            subject: batch.first.subject.into(),
            size: batch.first.size(),
            payload_max: limit,
        }));
    }
}

/// Encodes `message` into `tail`, with another reply subject and other headers.
pub(super) fn rewrite<'a>(
    message: &Message<'a>,
    reply: &[u8],
    headers: &[u8],
    tail: &'a mut Vec<u8>,
) -> UniformBatch<'a> {
    let rewritten = Message::write(message.subject, reply, headers, message.payload(), tail);
    UniformBatch::single(rewritten)
}

/// How often to repeat the first group's name, which encodes the hop count for a Trunkline server
/// (`QueueGroups::repetitions`).
fn repetitions(hops: u8) -> usize {
    usize::from(hops / HOPS_PER_SERVER) + 1
}

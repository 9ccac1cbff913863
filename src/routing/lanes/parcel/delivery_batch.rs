//! Packs the messages of a delivery batch (messages that a stream sends in one go, see
//! `router::delivery_batch`) into a parcel for another shard. *Hot path.*

use super::head::{HEAD, MessageHead};
use super::{IN_DELIVERY_BATCH, Parcel, Routing, narrow};
use trunkline_protocols::protocol::message::UniformBatch;
use trunkline_protocols::protocol::tail::Tail;

impl Parcel {
    /// Writes a message into the parcel. `shown_subject` is the subject that subscribers see, if it
    /// differs from the routing subject. `None` is encoded as an empty string, which is never a
    /// valid subject.
    #[inline]
    pub(in crate::lanes) fn put_in_delivery_batch(
        &mut self,
        (subject, shown): (&[u8], Option<&[u8]>),
        tail: &impl Tail,
        routing: Routing,
    ) {
        let packed = &mut self.packed;
        let shown = shown.unwrap_or_default();
        let [first, second, third, fourth] = narrow(shown.len()).to_le_bytes();
        let start = [IN_DELIVERY_BATCH, first, second, third, fourth];
        packed.reserve(start.len() + shown.len() + HEAD + subject.len() + tail.len_max());
        packed.extend_from_slice(&start);
        if !shown.is_empty() {
            packed.extend_from_slice(shown);
        }
        let head_at = packed.len();
        // Reserve space for the head. It holds the tail's lengths, so it is filled in after the
        // tail has been written.
        packed.extend_from_slice(&[0; HEAD]);
        packed.extend_from_slice(subject);
        let tail_at = packed.len();
        tail.write_to(packed);
        let uniform = UniformBatch::of_one(tail.written(subject, &packed[tail_at..]));
        let head = MessageHead::new(&uniform, false, routing).pack();
        packed[head_at..][..HEAD].copy_from_slice(&head);
    }
}

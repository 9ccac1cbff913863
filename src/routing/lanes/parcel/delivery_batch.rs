//! Packs the messages of a delivery batch (messages that a stream sends in one go, see
//! `router::delivery_batch`) into a parcel for another shard. *Hot path.*

use super::head::{HEAD_LEN, MessageHead};
use super::{IN_DELIVERY_BATCH, Parcel, Routing, to_u32};
use trunkline_protocols::protocol::message::UniformBatch;
use trunkline_protocols::protocol::tail::Tail;

impl Parcel {
    /// Writes a message into the parcel. `shown_subject` is the subject that subscribers see, if it
    /// differs from the routing subject. `None` is encoded as an empty string, which is never a
    /// valid subject.
    #[inline]
    pub(in crate::lanes) fn put_in_delivery_batch(
        &mut self,
        subjects: (&[u8], Option<&[u8]>),
        tail: &impl Tail,
        routing: Routing,
    ) {
        let (subject, shown_subject) = subjects;
        let packed = &mut self.packed;
        let shown_subject = shown_subject.unwrap_or_default();
        let [b0, b1, b2, b3] = to_u32(shown_subject.len()).to_le_bytes();
        let prefix = [IN_DELIVERY_BATCH, b0, b1, b2, b3];
        packed.reserve(
            prefix.len() + shown_subject.len() + HEAD_LEN + subject.len() + tail.len_max(),
        );

        packed.extend_from_slice(&prefix);
        if !shown_subject.is_empty() {
            packed.extend_from_slice(shown_subject);
        }

        // Reserve space for the head. It holds the tail's lengths, so it is filled in after the
        // tail has been written.
        let head_offset = packed.len();
        packed.extend_from_slice(&[0; HEAD_LEN]);
        packed.extend_from_slice(subject);
        let tail_offset = packed.len();
        tail.write_to(packed);

        let batch = UniformBatch::single(tail.to_message(subject, &packed[tail_offset..]));
        let head = MessageHead::new(&batch, false, routing).pack();
        packed[head_offset..][..HEAD_LEN].copy_from_slice(&head);
    }
}

//! Tracks a worker's unacknowledged deliveries, for consumers with
//! `trunkline.redeliver_on_disconnect`. *Hot path* of such workers.
//!
//! Only the worker's server knows which connection received a message, and when that connection
//! ends. When the connection ends, that server responds to each unacknowledged delivery on the
//! worker's behalf, which triggers a redelivery. The consumer ignores a response for a message that
//! was redelivered in the meantime.
//!
//! That server may be any Trunkline server or leaf node. It tracks at least the last 16,384
//! deliveries per connection that have the header `Trunkline-Redeliver`. A message still waits for
//! `ack_wait` if that server is killed, cannot reach the stream, or receives the message after the
//! connection has closed.

use super::Client;
use crate::session::role::Context;
use std::collections::BTreeSet;
use trunkline_protocols::protocol::message::{Message, UniformBatch};
use trunkline_protocols::protocol::route::delivery::{DISCONNECTED, is_ack};

/// Maximum number of ack subjects per set. When the newer set is full, it replaces the older one,
/// whose subjects are forgotten.
const MAX_SUBJECTS_PER_SET: usize = 16 << 10;

/// The ack subjects, in a newer and an older set. It is `None` while both would be empty.
#[derive(Debug, Default)]
pub(super) struct Unacked(Option<Box<[AckSubjects; 2]>>);

type AckSubjects = BTreeSet<Box<[u8]>>;

impl Unacked {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_none()
    }

    pub(super) fn track(&mut self, ack_subject: &[u8]) {
        let [newer, older] = &mut **self.0.get_or_insert_default();
        if newer.len() >= MAX_SUBJECTS_PER_SET {
            *older = std::mem::take(newer);
        }
        newer.insert(ack_subject.into());
    }

    /// Forgets the delivery that `message` acknowledges, unless it is only a progress report.
    pub(super) fn untrack(&mut self, message: &Message<'_>) {
        if let Some([newer, older]) = self.0.as_deref_mut()
            && is_ack(message.subject)
            && message.payload() != b"+WPI"
            && (newer.remove(message.subject) || older.remove(message.subject))
            && newer.len() + older.len() == 0
        {
            self.0 = None;
        }
    }
}

impl Client {
    /// Reports all unacknowledged deliveries for redelivery, because the connection is closing.
    pub(crate) fn release_unacked_deliveries(&mut self, context: &mut Context<'_>) {
        let Some(sets) = self.unacked.0.take() else {
            return;
        };

        let mut tail = Vec::new();
        for subject in sets.iter().flatten() {
            tail.clear();
            let message = Message::write(subject, b"", b"", DISCONNECTED, &mut tail);
            self.user
                .route(&UniformBatch::single(message), None, context);
        }
    }
}

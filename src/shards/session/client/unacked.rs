//! The deliveries that a worker has not answered, for consumers with
//! `trunkline.redeliver_on_disconnect`. *Hot path* of such workers.
//!
//! Only the worker's server knows which connection has got a message, and when that ends. It then
//! answers for the worker. The consumer ignores an answer for a message that has come again since.

use super::Client;
use crate::session::role::Context;
use std::collections::BTreeSet;
use trunkline_protocols::protocol::message::{Message, UniformBatch};
use trunkline_protocols::protocol::route::delivery::{DISCONNECTED, is_ack};

/// A worker that never answers loses its oldest subjects when it has two such sets.
const SUBJECTS_A_SET: usize = 16 << 10;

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
        if newer.len() >= SUBJECTS_A_SET {
            *older = std::mem::take(newer);
        }
        newer.insert(ack_subject.into());
    }

    /// Forgets the delivery that a message answers, unless it only reports progress.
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
    /// The connection ends, or is about to.
    pub(crate) fn give_back_deliveries(&mut self, context: &mut Context<'_>) {
        let all = self.unacked.0.take();
        let mut tail = Vec::new();
        for subject in all.iter().flat_map(|it| it.iter().flatten()) {
            tail.clear();
            let message = Message::write(subject, b"", b"", DISCONNECTED, &mut tail);
            self.user
                .route(&UniformBatch::of_one(message), None, context);
        }
    }
}

//! The deliveries that a worker has not answered, for consumers with
//! `trunkline.redeliver_on_disconnect`. *Hot path* of such workers.
//!
//! Only the worker's server knows which connection has got a message, and when that ends. It then
//! answers for the worker. The consumer ignores an answer for a message that has come again since.

use super::Client;
use crate::session::role::Context;
use std::collections::BTreeSet;
use trunkline_protocols::protocol::message::{Message, Run};
use trunkline_protocols::protocol::route::delivery::{DISCONNECTED, is_ack};

/// A worker that never answers loses its oldest subjects when it has two such sets.
const SUBJECTS_A_SET: usize = 16 << 10;

/// The ack subjects, in a newer and an older set.
#[derive(Debug, Default)]
pub(super) struct Unacked([BTreeSet<Box<[u8]>>; 2]);

impl Client {
    pub(super) fn track_delivery(&mut self, ack_subject: &[u8]) {
        if self.device.is_some() || self.is_leaf() {
            return;
        }
        let [newer, older] = &mut self.unacked.get_or_insert_default().0;
        if newer.len() >= SUBJECTS_A_SET {
            *older = std::mem::take(newer);
        }
        newer.insert(ack_subject.into());
    }

    /// Forgets the delivery that a message answers, unless it only reports progress.
    pub(super) fn untrack_delivery(&mut self, message: &Message<'_>) {
        if let Some(Unacked([newer, older])) = self.unacked.as_deref_mut()
            && is_ack(message.subject)
            && message.payload() != b"+WPI"
            && (newer.remove(message.subject) || older.remove(message.subject))
            && newer.len() + older.len() == 0
        {
            self.unacked = None;
        }
    }

    /// The connection ends, or is about to.
    pub(crate) fn give_back_deliveries(&mut self, context: &mut Context<'_>) {
        let (all, mut tail) = (self.unacked.take(), Vec::new());
        for subject in all.iter().flat_map(|it| it.0.iter().flatten()) {
            tail.clear();
            let message = Message::write(subject, b"", b"", DISCONNECTED, &mut tail);
            self.user.route(&Run::of_one(message), None, context);
        }
    }
}

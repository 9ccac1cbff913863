//! Collects the clients that are waiting for a stream's consumers, so that they can be notified if
//! the stream loses leadership. *Control path.*

use super::Consumers;
use crate::consumer::{Action, ReplySubject, Status};
use crate::responses::{ResponseKind, ResponseQueue};
use std::collections::BTreeSet;
use trunkline_log::Log;

impl Consumers {
    /// Calls `visit` once with the reply subject of each pull request whose client is waiting. That
    /// includes the requests whose messages are held for a commit.
    pub fn visit_pulls(&self, mut visit: impl FnMut(&[u8])) {
        let mut held: BTreeSet<&[u8]> = BTreeSet::new();
        for (name, delivery) in self.outputs.held_deliveries() {
            if let Some(consumer) = self.get(name)
                && !consumer.config().is_push()
            {
                held.extend(delivery.recipients.iter().map(|reply| &**reply));
            }
        }

        for consumer in self.iter() {
            consumer.visit_pulls(|reply| {
                held.remove(reply);
                visit(reply);
            });
        }
        held.into_iter().for_each(visit);
    }

    /// Takes all unsent outputs. Returns the ack confirmations, and the reply subjects of the pull
    /// requests that would have received a message or their final status.
    pub(in crate::stream) fn take_unsent(
        &mut self,
        log: &Log,
    ) -> (ResponseQueue, Vec<ReplySubject>) {
        let mut confirmations = ResponseQueue::default();
        let mut pulls = Vec::new();
        let mut confirm = |waits_for, reply: &[u8]| {
            confirmations.write(waits_for, reply, b"", |_| ());
            confirmations.set_kind(ResponseKind::Confirmation);
        };

        for queued in self.outputs.take_all() {
            let consumer = self.get(&queued.consumer);
            let is_push = consumer.is_some_and(|consumer| consumer.config().is_push());
            match queued.output.action {
                Action::ConfirmAck { to: reply } => confirm(queued.output.waits_for, &reply),
                Action::Status {
                    status: Status::IdleHeartbeat { .. },
                    ..
                } => {}
                Action::Status { to: reply, .. } if !is_push => pulls.push(reply),
                Action::Deliver(delivery) if !is_push => {
                    pulls.extend(delivery.recipients.iter().cloned())
                }
                _ => {}
            }
        }

        // Acks whose progress record is not written yet have no queued confirmation.
        let mut unrecorded_acks = Vec::new();
        for key in self.names.values() {
            let consumer = &mut self.entries[*key].consumer;
            consumer.confirm_acks(log.end(), &mut unrecorded_acks);
        }
        for output in unrecorded_acks {
            if let Action::ConfirmAck { to: reply } = output.action {
                confirm(output.waits_for, &reply);
            }
        }
        (confirmations, pulls)
    }
}

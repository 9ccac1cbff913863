//! Collects the clients that are waiting for a stream's consumers, so that they can be notified if
//! the stream loses leadership. *Control path.*

use super::Consumers;
use crate::answers::{Answers, Topic};
use crate::consumer::{Action, ReplySubject, Status};
use trunkline_log::Log;

impl Consumers {
    /// Calls `visit` with the reply subject of each waiting pull request.
    pub fn visit_pulls(&self, mut visit: impl FnMut(&[u8])) {
        for consumer in self.iter() {
            consumer.visit_pulls(&mut visit);
        }
    }

    /// Takes all unsent outputs. Returns the ack confirmations, and the reply subjects of the pull
    /// requests that would have received a message or their final status.
    pub(in crate::stream) fn take_unanswered(&mut self, log: &Log) -> (Answers, Vec<ReplySubject>) {
        let mut confirmations = Answers::default();
        let mut pulls = Vec::new();
        let mut confirm = |waits_for, to: &[u8]| {
            confirmations.write(waits_for, to, b"", |_| ());
            confirmations.mark(Topic::Confirmation);
        };
        for said in self.outputs.take_all() {
            let is_push = self
                .get(&said.consumer)
                .is_some_and(|it| it.config().is_push());
            match said.output.action {
                Action::AnswerAck { to } => confirm(said.output.waits_for, &to),
                Action::Status {
                    status: Status::IdleHeartbeat { .. },
                    ..
                } => {}
                Action::Status { to, .. } if !is_push => pulls.push(to),
                Action::Deliver(delivery) if !is_push => pulls.extend(delivery.to.iter().cloned()),
                _ => {}
            }
        }
        let mut unnoted = Vec::new();
        for key in self.names.values() {
            let consumer = &mut self.entries[*key].consumer;
            consumer.answer_acks(log.end(), &mut unnoted);
        }
        for output in unnoted {
            if let Action::AnswerAck { to } = output.action {
                confirm(output.waits_for, &to);
            }
        }
        (confirmations, pulls)
    }
}

//! Records deliveries for the `-V` log, and for sessions whose clients may respond to what they
//! receive. *Hot path* for such deliveries. A shard with no such deliveries keeps no state.

use trunkline_base::ids::Slot;
use trunkline_protocols::protocol::dialect::Dialect;
use trunkline_protocols::protocol::message::Message;

/// The deliveries since they were last reported.
#[derive(Debug, Default)]
pub(super) struct DeliveryObserver {
    logs_all: bool,
    logged: Vec<Delivery>,
    /// Per slot, whether the session needs the reply subjects of its client's deliveries.
    watches_replies: Vec<bool>,
    replies: Vec<DeliveredRequest>,
}

/// A message that was put into an outbox, for the log.
#[derive(Debug)]
pub struct Delivery {
    /// The receiving connection.
    pub slot: Slot,
    /// The control line as it is sent.
    pub line: Vec<u8>,
    /// Headers and payload.
    pub body: Vec<u8>,
}

/// A delivery that the receiving client's session must know of.
#[derive(Debug, PartialEq, Eq)]
pub struct DeliveredRequest {
    /// The client's connection.
    pub slot: Slot,
    /// The reply subject, unless the delivery was withheld.
    pub subject: Box<[u8]>,
    pub kind: DeliveryKind,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeliveryKind {
    /// The client may respond.
    Request,
    /// The JetStream consumer must be notified if the connection closes before the client responds.
    Tracked,
    /// The client did not get a stored message, because `subscribe.deny` names its subject.
    Withheld,
}

impl DeliveryObserver {
    /// Returns an observer that logs every delivery if `logs_all` is set, and `None` otherwise.
    pub(super) fn if_logging(logs_all: bool) -> Option<DeliveryObserver> {
        logs_all.then(|| DeliveryObserver {
            logs_all,
            ..DeliveryObserver::default()
        })
    }

    /// Sets whether every delivery is logged.
    pub(super) fn set_logging(observed: &mut Option<DeliveryObserver>, logs_all: bool) {
        match observed {
            Some(observer) => {
                observer.logs_all = logs_all;
                observer.logged.clear();
                DeliveryObserver::drop_if_idle(observed);
            }
            None => *observed = DeliveryObserver::if_logging(logs_all),
        }
    }

    /// Sets whether a session is given the reply subjects of its deliveries.
    pub(super) fn watch_replies(
        observed: &mut Option<DeliveryObserver>,
        slot: Slot,
        enabled: bool,
    ) {
        if !enabled && observed.is_none() {
            return;
        }

        let observer = observed.get_or_insert_default();
        let index = slot.index();
        if observer.watches_replies.len() <= index {
            observer.watches_replies.resize(index + 1, false);
        }
        observer.watches_replies[index] = enabled;
        DeliveryObserver::drop_if_idle(observed);
    }

    fn drop_if_idle(observed: &mut Option<DeliveryObserver>) {
        observed.take_if(|observer| {
            !observer.logs_all
                && observer.replies.is_empty()
                && !observer.watches_replies.contains(&true)
        });
    }

    /// Whether deliveries to a connection are recorded.
    pub(super) fn observes(&self, slot: Slot) -> bool {
        self.logs_all || self.watches_replies.get(slot.index()) == Some(&true)
    }

    /// Records the reply subject of one message, or of a run of messages that share it.
    #[cold]
    pub(super) fn record_reply(&mut self, slot: Slot, reply: &[u8]) {
        let is_responder = self.watches_replies.get(slot.index()) == Some(&true);
        if is_responder && !reply.is_empty() {
            self.replies.push(DeliveredRequest {
                slot,
                subject: reply.into(),
                kind: DeliveryKind::Request,
            });
        }
    }

    #[cold]
    pub(super) fn record_delivery(
        &mut self,
        slot: Slot,
        dialect: Dialect,
        head: &[u8],
        message: &Message<'_>,
    ) {
        if self.logs_all {
            self.logged
                .push(Delivery::new(slot, dialect, head, message));
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.logged.is_empty() && self.replies.is_empty()
    }

    pub(super) fn take_logged(&mut self) -> Vec<Delivery> {
        std::mem::take(&mut self.logged)
    }

    pub(super) fn take_reply_subjects(&mut self) -> Vec<DeliveredRequest> {
        std::mem::take(&mut self.replies)
    }
}

impl Delivery {
    fn new(slot: Slot, dialect: Dialect, head: &[u8], message: &Message<'_>) -> Delivery {
        let mut line = Vec::new();
        dialect.write(head, message, &mut line);

        let line_len = memchr::memchr(b'\n', &line).map_or(line.len(), |newline| newline + 1);
        let mut body = line.split_off(line_len);
        body.truncate(body.len().saturating_sub(b"\r\n".len()));
        Delivery { slot, line, body }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_are_recorded_for_clients_that_may_answer() {
        let mut observed = DeliveryObserver::if_logging(false);
        DeliveryObserver::watch_replies(&mut observed, Slot(3), false);
        assert!(observed.is_none());
        DeliveryObserver::watch_replies(&mut observed, Slot(3), true);
        let observer = observed.as_mut().expect("a connection is observed");
        let message = Message {
            subject: b"a",
            tail: b"r 0\r\n\r\n",
            line_len: 5,
            reply_len: 1,
            header_len: None,
        };
        observer.record_delivery(Slot(3), Dialect::Msg, b"HMSG a 1 ", &message);
        for (slot, reply) in [(3, "r"), (3, ""), (2, "r"), (100, "r")] {
            observer.record_reply(Slot(slot), reply.as_bytes());
        }
        let replies = DeliveredRequest {
            slot: Slot(3),
            subject: b"r"[..].into(),
            kind: DeliveryKind::Request,
        };
        assert!(!observer.is_empty());
        assert_eq!(observer.take_reply_subjects(), [replies]);
        assert!(observer.is_empty() && observer.take_logged().is_empty());
        DeliveryObserver::watch_replies(&mut observed, Slot(3), false);
        assert!(observed.is_none());
    }
}

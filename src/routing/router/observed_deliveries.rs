//! Records deliveries for the `-V` log, and for sessions whose clients may respond to what they
//! receive. *Hot path* for such deliveries. A shard with no such deliveries keeps no state.

use trunkline_base::ids::Slot;
use trunkline_protocols::protocol::dialect::Dialect;
use trunkline_protocols::protocol::message::Message;

/// The deliveries since they were last reported.
#[derive(Debug, Default)]
pub(super) struct Observed {
    traces: bool,
    traced: Vec<Delivery>,
    /// Per slot, whether the session needs the reply subjects of its client's deliveries.
    answerers: Vec<bool>,
    asked: Vec<Asked>,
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

/// A message with a reply subject that was delivered to a client that may respond.
#[derive(Debug, PartialEq, Eq)]
pub struct Asked {
    /// The client's connection.
    pub slot: Slot,
    pub reply: Box<[u8]>,
    /// Whether the JetStream consumer must be notified if the connection closes before the client
    /// responds.
    pub is_tracked: bool,
}

impl Observed {
    /// Returns an observer that logs every delivery if `traces` is set, and `None` otherwise.
    pub(super) fn traces(traces: bool) -> Option<Observed> {
        traces.then(|| Observed {
            traces,
            ..Observed::default()
        })
    }

    /// Sets whether every delivery is logged.
    pub(super) fn watch_all(observed: &mut Option<Observed>, traces: bool) {
        match observed {
            Some(all) => {
                all.traces = traces;
                all.traced.clear();
                Observed::drop_if_idle(observed);
            }
            None => *observed = Observed::traces(traces),
        }
    }

    /// Sets whether a session is given the reply subjects of its deliveries.
    pub(super) fn watch_replies(observed: &mut Option<Observed>, slot: Slot, watch: bool) {
        if !watch && observed.is_none() {
            return;
        }
        let all = observed.get_or_insert_default();
        let index = slot.index();
        if all.answerers.len() <= index {
            all.answerers.resize(index + 1, false);
        }
        all.answerers[index] = watch;
        Observed::drop_if_idle(observed);
    }

    fn drop_if_idle(observed: &mut Option<Observed>) {
        let is_idle = |all: &mut Observed| {
            !all.traces && all.asked.is_empty() && !all.answerers.contains(&true)
        };
        observed.take_if(is_idle);
    }

    /// Whether deliveries to a connection are recorded.
    pub(super) fn observes(&self, slot: Slot) -> bool {
        self.traces || self.answerers.get(slot.index()) == Some(&true)
    }

    /// Records the reply subject of one message, or of a run of messages that share it.
    #[cold]
    pub(super) fn note_reply(&mut self, slot: Slot, reply: &[u8]) {
        let is_answerer = self.answerers.get(slot.index()) == Some(&true);
        if is_answerer && !reply.is_empty() {
            self.asked.push(Asked {
                slot,
                reply: reply.into(),
                is_tracked: false,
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
        if self.traces {
            self.traced
                .push(Delivery::new(slot, dialect, head, message));
        }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.traced.is_empty() && self.asked.is_empty()
    }

    pub(super) fn take_traced(&mut self) -> Vec<Delivery> {
        std::mem::take(&mut self.traced)
    }

    pub(super) fn take_reply_subjects(&mut self) -> Vec<Asked> {
        std::mem::take(&mut self.asked)
    }
}

impl Delivery {
    fn new(slot: Slot, dialect: Dialect, head: &[u8], message: &Message<'_>) -> Delivery {
        let mut line = Vec::new();
        dialect.write(head, message, &mut line);
        let line_len = memchr::memchr(b'\n', &line).map_or(line.len(), |feed| feed + 1);
        let mut body = line.split_off(line_len);
        body.truncate(body.len().saturating_sub(b"\r\n".len()));
        Delivery { slot, line, body }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replies_are_noted_for_clients_that_may_answer() {
        let mut observed = Observed::traces(false);
        Observed::watch_replies(&mut observed, Slot(3), false);
        assert!(observed.is_none());
        Observed::watch_replies(&mut observed, Slot(3), true);
        let all = observed.as_mut().expect("a connection is observed");
        let message = Message {
            subject: b"a",
            tail: b"r 0\r\n\r\n",
            line_len: 5,
            reply_len: 1,
            header_len: None,
        };
        all.record_delivery(Slot(3), Dialect::Msg, b"HMSG a 1 ", &message);
        for (slot, reply) in [(3, "r"), (3, ""), (2, "r"), (100, "r")] {
            all.note_reply(Slot(slot), reply.as_bytes());
        }
        let asked = Asked {
            is_tracked: false,
            slot: Slot(3),
            reply: b"r"[..].into(),
        };
        assert!(!all.is_empty());
        assert_eq!(all.take_reply_subjects(), [asked]);
        assert!(all.is_empty() && all.take_traced().is_empty());
        Observed::watch_replies(&mut observed, Slot(3), false);
        assert!(observed.is_none());
    }
}

//! Drains each stream's outgoing messages into the shard's outlet, which routes them to their
//! subscribers. *Hot path.*

use super::audit::{is_ticket, strip_ticket};
use super::responder::Responder;
use super::stream_host::StreamHost;
use crate::history::Event;
use crate::stream::{Outgoing, Outlet};
use trunkline_base::budget::cost;
use trunkline_base::failures::{Failure, truncate_text};

/// The outlet for one stream. It counts the messages, and intercepts the responses to audited
/// requests, which are addressed to a ticket instead of a reply subject.
struct StreamOutlet<'a, O> {
    outlet: &'a mut O,
    responder: &'a mut Responder,
    stream: &'a str,
    has_audits: bool,
    sent_count: u64,
}

impl<O: Outlet> StreamOutlet<'_, O> {
    #[cold]
    fn finish_audit(&mut self, ticket: &[u8], headers: &[u8], payload: &[u8]) {
        self.responder.finish_audit(ticket, headers, payload);
        self.responder.drain(self.outlet);
    }
}

impl<O: Outlet> Outlet for StreamOutlet<'_, O> {
    #[inline]
    fn send(&mut self, message: &Outgoing<'_>) -> bool {
        if self.has_audits && is_ticket(message.to) {
            self.finish_audit(message.to, message.headers, message.payload);
            return true;
        }
        self.sent_count += 1;
        self.outlet.send(message)
    }

    #[cold]
    fn count_failure(&mut self, mut failure: Failure) {
        self.stream.clone_into(&mut failure.scope.stream);
        failure.example.inbox = truncate_text(strip_ticket(failure.example.inbox.as_bytes()));
        self.outlet.count_failure(failure);
    }

    fn record_event(&mut self, event: Event) {
        self.outlet.record_event(event);
    }
}

impl StreamHost {
    /// Sends all messages for the account's clients that are ready.
    #[inline]
    pub(super) fn drain(&mut self, outlet: &mut impl Outlet) {
        let responder = &mut self.context.responder;
        let scheduler = &mut self.context.scheduler;
        responder.drain(outlet);

        while let Some(key) = scheduler.sending.pop() {
            let slot = &mut self.streams[key];
            let Some((stream, open)) = slot.name_and_open() else {
                continue;
            };

            let mut stream_outlet = StreamOutlet {
                stream,
                has_audits: responder.audits.has_issued_tickets(),
                outlet: &mut *outlet,
                responder: &mut *responder,
                sent_count: 0,
            };
            let must_run = open.stream.drain(&mut stream_outlet);
            open.stream.shrink();
            if open.stream.after_drain() || must_run {
                scheduler.busy.push(key);
            }
            slot.steps += stream_outlet.sent_count * cost::STORE_MESSAGE as u64;
        }
    }
}

//! Drains each stream's outgoing messages into the shard's outlet, which routes them to their
//! subscribers. *Hot path.*

use super::audit::{is_ticket, reply_in};
use super::responder::Responder;
use super::stream_host::StreamHost;
use crate::history::Event;
use crate::stream::{Outgoing, Outlet};
use trunkline_base::budget::price;
use trunkline_base::failures::{Failure, kept};

/// The outlet for one stream. It counts the messages, and intercepts the responses to audited
/// requests, which are addressed to a ticket instead of a reply subject.
struct StreamOutlet<'a, O> {
    outlet: &'a mut O,
    responder: &'a mut Responder,
    stream: &'a str,
    has_audits: bool,
    messages: u64,
}

impl<O: Outlet> StreamOutlet<'_, O> {
    #[cold]
    fn end_audit(&mut self, ticket: &[u8], headers: &[u8], payload: &[u8]) {
        self.responder.end_audit(ticket, headers, payload);
        self.responder.drain(self.outlet);
    }
}

impl<O: Outlet> Outlet for StreamOutlet<'_, O> {
    #[inline]
    fn send(&mut self, message: &Outgoing<'_>) -> bool {
        if self.has_audits && is_ticket(message.to) {
            self.end_audit(message.to, message.headers, message.payload);
            return true;
        }
        self.messages += 1;
        self.outlet.send(message)
    }

    #[cold]
    fn count(&mut self, mut failure: Failure) {
        self.stream.clone_into(&mut failure.whom.stream);
        failure.example.inbox = kept(reply_in(failure.example.inbox.as_bytes()));
        self.outlet.count(failure);
    }

    fn record(&mut self, event: Event) {
        self.outlet.record(event);
    }
}

impl StreamHost {
    /// Sends all messages for the account's clients that are ready.
    #[inline]
    pub(super) fn drain(&mut self, outlet: &mut impl Outlet) {
        let responder = &mut self.context.responder;
        let scheduler = &mut self.context.scheduler;
        responder.drain(outlet);
        while let Some(key) = scheduler.speaking.take() {
            let slot = &mut self.streams[key];
            let Some((stream, open)) = slot.name_and_open() else {
                continue;
            };
            let mut speaker = StreamOutlet {
                stream,
                has_audits: responder.audits.have_begun(),
                outlet: &mut *outlet,
                responder: &mut *responder,
                messages: 0,
            };
            let must_run = open.stream.drain(&mut speaker);
            open.stream.shrink();
            if open.stream.catch_up() || must_run {
                scheduler.busy.add(key);
            }
            slot.steps += speaker.messages * price::STORED as u64;
        }
    }
}

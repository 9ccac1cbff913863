//! Message tracing: a message can request an event that reports where it went. *Off the hot path:
//! untraced messages never reach this module.*
//!
//! Each shard that handles the message records its steps in a [`Journal`]. The publisher's shard
//! collects the steps of all shards, and builds the event once it has them all.
//!
//! ```text
//! publisher's shard                              another shard
//!   start: a Trace of weight 2^31
//!   publish, with a Journal ─── Ticket ───────►  receive, with a Journal
//!   render: steps into the Trace    ◄─ Report ─  render
//!   the whole weight is back: the event
//! ```
//!
//! | file | contents |
//! |---|---|
//! | this one | a shard's traces |
//! | [`request`] | parsing the trace request in a message's headers |
//! | `journal` | the steps of one message on one shard |
//! | `event` | the JSON of the event |
//!
//! In a cluster, each server produces its own event. For a message from another server, the link's
//! shard acts as the publisher's shard.
//!
//! Invariants
//! - Each copy of the message carries a share of its weight, and the copy's report returns that
//!   share. The event is complete when the whole weight is back, regardless of the order of
//!   reports, and even if a shard redirected the message.
//! - A journal is rendered in the turn in which it was started, so the connections that it refers
//!   to still exist.
//! - A shard has at most [`TRACES_WAITING_MAX`] pending traces, totalling
//!   [`TRACES_WAITING_BYTES_MAX`]. Further messages are delivered, but their steps on other shards
//!   are not reported. The broker counts them.
//! - An event and each shard's report have a size limit. Beyond it, the event states how many steps
//!   it omits. The steps are charged to the publisher's budget.

mod event;
mod journal;
pub mod request;
#[cfg(test)]
mod tests;

use crate::account::Accounts;
use crate::lanes::{TraceReport, TraceTicket};
use crate::router::Router;
pub use crate::router::StreamTicket;
use event::TraceStep;
pub use journal::{Connection, Journal};
use std::collections::BTreeMap;
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::clock::{MonoTime, WallClock};
use trunkline_base::encoding::{CONTENT_ENCODING, Encoding};
use trunkline_base::ids::{AccountId, ShardId, Slot};
use trunkline_base::limits::{
    TRACE_BYTES_MAX, TRACE_COMPRESSED_BYTES_MAX, TRACES_WAITING_BYTES_MAX, TRACES_WAITING_MAX,
};
use trunkline_base::sequence::Sequence;
use trunkline_base::slab::Slab;
pub use trunkline_protocols::events::trace::StreamStep;
use trunkline_protocols::events::{EventServer, rfc3339};
use trunkline_protocols::protocol::headers;
use trunkline_protocols::protocol::info::ServerInfo;

/// A message to be traced, and its publisher.
#[derive(Debug)]
pub struct TracedMessage {
    pub account: AccountId,
    /// The subject of the event, in that account.
    pub destination: Vec<u8>,
    pub encoding: Option<Encoding>,
    pub headers: BTreeMap<String, Vec<String>>,
    /// Bytes of headers and payload.
    pub size: usize,
    /// Whether the message is only traced, and not delivered.
    pub trace_only: bool,
    pub connection: Connection,
    pub subject: String,
}

/// The traces of one shard.
#[derive(Debug)]
pub struct Traces {
    shard: ShardId,
    wall: WallClock,
    /// Incomplete traces of messages that were published on this shard.
    pending: Slab<Trace>,
    /// Memory used by `pending`.
    pending_bytes: usize,
    /// The journal of the message that is being published.
    current_journal: Option<Journal>,
    /// The journals of this turn (one pass of the shard's event loop) that have not been rendered
    /// yet.
    unrendered_journals: Vec<Journal>,
    /// The server-wide event sequence, shared by all threads.
    event_sequence: Sequence,
    /// The number of incomplete events, caused by too many traces or too many steps.
    incomplete_count: u64,
}

/// A trace that waits for reports.
#[derive(Debug)]
struct Trace {
    traced: TracedMessage,
    started_at: Duration,
    error: String,
    /// The steps reported so far, as JSON.
    steps: Vec<u8>,
    /// The number of steps that did not fit.
    omitted: usize,
    /// The number of other servers that received the message and will report on it.
    hops: u32,
    /// The weight of the copies that have not been reported yet.
    outstanding_weight: u32,
}

/// A trace event, ready to publish.
#[derive(Debug)]
pub struct TraceEvent {
    pub account: AccountId,
    pub destination: Vec<u8>,
    pub headers: Vec<u8>,
    pub body: Vec<u8>,
}

impl Traces {
    pub fn new(shard: ShardId) -> Traces {
        Traces {
            shard,
            wall: WallClock::default(),
            pending: Slab::new(),
            pending_bytes: 0,
            current_journal: None,
            unrendered_journals: Vec::new(),
            event_sequence: Sequence::default(),
            incomplete_count: 0,
        }
    }

    pub fn set_wall_clock(&mut self, wall: WallClock) {
        self.wall = wall;
    }

    /// Sets the event sequence that is shared with other threads.
    pub fn set_event_sequence(&mut self, events: Sequence) {
        self.event_sequence = events;
    }

    /// Starts tracing the next published message. Must be followed by [`Traces::end`].
    pub fn start(&mut self, traced: TracedMessage, now: MonoTime) {
        let bytes = self.pending_bytes + traced.bytes();
        let has_capacity =
            self.pending.len() < TRACES_WAITING_MAX && bytes <= TRACES_WAITING_BYTES_MAX;
        self.pending_bytes = bytes;
        self.incomplete_count += u64::from(!has_capacity);

        // Without capacity, the trace gets a weight that cannot be split, so it never waits for
        // another shard.
        let outstanding_weight = if has_capacity {
            journal::FULL_WEIGHT
        } else {
            journal::MIN_WEIGHT
        };

        let account = traced.account;
        let trace_only = traced.trace_only;
        let started_at = self.wall.at(now);
        let number = self.pending.insert(Trace {
            traced,
            started_at,
            error: String::new(),
            steps: Vec::new(),
            omitted: 0,
            hops: 0,
            outstanding_weight,
        });

        let ticket = TraceTicket {
            number,
            weight: outstanding_weight,
            account,
            trace_only,
        };
        self.current_journal = Some(Journal::new(self.shard, ticket, started_at));
    }

    /// Records why the message being traced was rejected. Does nothing if no message is being
    /// traced.
    pub fn record_rejection(&mut self, error: &str) {
        if let Some(journal) = &self.current_journal
            && let Some(trace) = self.pending.get_mut(journal.number())
        {
            error.clone_into(&mut trace.error);
        }
    }

    /// Records the mapped subject of the message being traced. Does nothing if no message is being
    /// traced.
    pub fn record_mapping(&mut self, subject: &[u8]) {
        if let Some(journal) = &mut self.current_journal {
            journal.record_mapping(subject);
        }
    }

    /// The journal of the message that is being traced.
    pub fn journal(&mut self) -> Option<&mut Journal> {
        self.current_journal.as_mut()
    }

    /// Ends the trace of a message on this shard. Charges the steps to the router's budget.
    pub fn end(&mut self, router: &mut Router) {
        if let Some(journal) = self.current_journal.take() {
            self.queue_journal(journal, router);
        }
    }

    /// Creates a journal for a message from the shard `origin`. Must be followed by
    /// [`Traces::queue_journal`].
    pub fn journal_for(&self, origin: ShardId, ticket: TraceTicket, now: MonoTime) -> Journal {
        Journal::new(origin, ticket, self.wall.at(now))
    }

    /// Queues a journal for rendering. Charges its steps to the router's budget.
    pub fn queue_journal(&mut self, journal: Journal, router: &mut Router) {
        router.charge(cost::TRACE + cost::TRACE_STEP * journal.step_count());
        self.unrendered_journals.push(journal);
    }

    /// Reports what an account's streams did with a traced message. `step` is `None` if no stream
    /// matched.
    pub fn report_stream(
        &mut self,
        stream_ticket: StreamTicket,
        step: Option<StreamStep>,
        router: &mut Router,
    ) {
        let StreamTicket { origin, ticket } = stream_ticket;
        if ticket.weight == 0 {
            return;
        }

        let mut journal = self.journal_for(origin, ticket, router.now());
        if let Some(step) = step {
            journal.record_stream_step(step);
        }
        self.queue_journal(journal, router);
    }

    /// The number of traces waiting for reports.
    pub fn pending_count(&self) -> usize {
        self.pending.len()
    }

    /// The number of traced messages whose event was incomplete.
    pub fn incomplete_count(&self) -> u64 {
        self.incomplete_count
    }

    /// Whether [`Traces::take_journals`] has something.
    #[inline]
    pub fn has_journals(&self) -> bool {
        !self.unrendered_journals.is_empty()
    }

    /// Takes this turn's journals, for [`Traces::render_journal`].
    pub fn take_journals(&mut self) -> Vec<Journal> {
        std::mem::take(&mut self.unrendered_journals)
    }

    /// Renders a journal, and reports its steps to the publisher's shard. Returns the event if this
    /// shard is the publisher's, and the trace is now complete. `connection` describes the
    /// connection in a slot.
    #[cold]
    pub fn render_journal(
        &mut self,
        journal: &Journal,
        router: &mut Router,
        server: &ServerInfo,
        connection: &dyn Fn(Slot) -> Connection,
    ) -> Option<TraceEvent> {
        let rendered = journal.render(router.interest.accounts(), connection);
        let report = journal.report(&rendered);
        if journal.origin() == self.shard {
            return self.handle_report(report, router, server);
        }
        router.lanes.send_report(journal.origin(), report);
        None
    }

    /// Adds the steps that a shard reported. Returns the event if the trace is now complete.
    #[cold]
    pub fn handle_report(
        &mut self,
        report: TraceReport<'_>,
        router: &Router,
        server: &ServerInfo,
    ) -> Option<TraceEvent> {
        let Some(trace) = self.pending.get_mut(report.number) else {
            unreachable!("a trace waits until its whole weight has come back");
        };
        trace.outstanding_weight -= report.weight;
        let is_complete = trace.outstanding_weight == 0;

        // The last report is exempt from the limit, because the trace is removed immediately
        // afterwards.
        let fits =
            is_complete || self.pending_bytes + report.steps.len() <= TRACES_WAITING_BYTES_MAX;
        self.pending_bytes += trace.add_report(&report, fits);
        if !is_complete {
            return None;
        }

        let trace = self.pending.remove(report.number)?;
        self.pending_bytes -= trace.traced.bytes() + trace.steps.len();
        self.incomplete_count += u64::from(trace.omitted > 0);
        Some(self.event(trace, router, server))
    }

    fn event(&self, trace: Trace, router: &Router, server: &ServerInfo) -> TraceEvent {
        let time = rfc3339(self.wall.at(router.now()));
        let server = EventServer::new(server, self.event_sequence.next_number(), &time);
        let steps = trace.all_steps(router.interest.accounts());
        let traced = trace.traced;
        let Trace { hops, omitted, .. } = trace;
        let mut body = event::render(&server, &traced.headers, traced.size, &steps, hops, omitted);

        let mut headers = Vec::new();
        if let Some(encoding) = traced.encoding {
            let used_encoding;
            (body, used_encoding) = encoding.apply(body, TRACE_COMPRESSED_BYTES_MAX);
            headers = headers::with(b"", CONTENT_ENCODING, used_encoding.name().as_bytes());
        }

        TraceEvent {
            account: traced.account,
            destination: traced.destination,
            headers,
            body,
        }
    }
}

impl TracedMessage {
    /// The memory that a trace of this message uses.
    fn bytes(&self) -> usize {
        let text = |text: &String| size_of::<String>() + text.len();
        let mut bytes = size_of::<Trace>();
        bytes += self.destination.len() + self.subject.len() + self.connection.name.len();
        for (name, values) in &self.headers {
            bytes += text(name) + values.iter().map(text).sum::<usize>();
        }
        bytes
    }
}

impl Trace {
    /// Adds a report's steps if they fit. Returns the bytes added.
    fn add_report(&mut self, report: &TraceReport<'_>, may_grow: bool) -> usize {
        let len_before = self.steps.len();
        self.hops += report.hops;
        self.omitted += report.omitted as usize;
        if !may_grow || len_before + report.steps.len() > TRACE_BYTES_MAX {
            self.omitted += report.step_count as usize;
            return 0;
        }

        if !self.steps.is_empty() && !report.steps.is_empty() {
            self.steps.push(b',');
        }
        self.steps.extend_from_slice(report.steps);
        self.steps.len() - len_before
    }

    /// The steps of the event as comma-separated JSON: the ingress, then the reported ones.
    fn all_steps(&self, accounts: &Accounts) -> Vec<u8> {
        let mut steps = Vec::with_capacity(self.steps.len() + 256);
        let connection = &self.traced.connection;
        let ingress = TraceStep::Ingress {
            ts: &rfc3339(self.started_at),
            kind: connection.kind(),
            cid: connection.number,
            name: &connection.name,
            account: accounts.name(self.traced.account),
            subject: &self.traced.subject,
            error: &self.error,
        };
        ingress.write(&mut steps);

        if !self.steps.is_empty() {
            steps.push(b',');
            steps.extend_from_slice(&self.steps);
        }
        steps
    }
}

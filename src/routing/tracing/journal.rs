//! The steps of one traced message on one shard. *Off the hot path.*
//!
//! While the router delivers, the journal records each delivery's subscription ID. It resolves the
//! subscriptions immediately afterwards, while they all still exist. Connection names are added
//! when the journal is rendered.
//!
//! The journal also holds a share of the trace's *weight*. Each copy of the message takes part of
//! it, and each report returns its part. The trace is complete when the whole weight is back.
//! Invariant: the records and their JSON each take at most [`TRACE_PART_BYTES_MAX`] plus one step.
//! The journal counts the steps that do not fit.

use super::StreamStep;
use super::event::{ConnectionKind, TraceStep};
use super::request::{next_hop_name, with_hop};
use crate::account::Accounts;
use crate::interest::{Interest, SubscriptionId};
use crate::lanes::{Lanes, TraceReport, TraceTicket};
use crate::links::{LinkFamily, LinkKind};
use crate::router::{Envelope, ForwardAction, MissReason, OpenLink, StreamTicket, Watch};
use std::time::Duration;
use trunkline_base::ids::{AccountId, ShardId, Slot};
use trunkline_base::limits::TRACE_PART_BYTES_MAX;
use trunkline_protocols::events::rfc3339;

const NOT_SENT: &str = "Not delivered because remote does not support message tracing";
const NOT_TRACED: &str = "Message delivered but remote does not support message tracing so no \
                            trace event generated from there";

/// The size of a step's JSON, excluding its strings.
const STEP_BYTES: usize = 96;

/// The initial weight of a message. Each copy takes 1/64 of the remainder, which leaves enough for
/// all shards, including those that redirect the message.
pub(super) const FULL_WEIGHT: u32 = 1 << 31;
const SHARE_DIVISOR: u32 = 64;
/// The minimum weight, which cannot be split for a copy.
pub(super) const MIN_WEIGHT: u32 = 1;

/// What happened to one traced message on this shard.
#[derive(Debug)]
pub struct Journal {
    /// The publisher's shard.
    origin: ShardId,
    ticket: TraceTicket,
    /// The time of all steps, since the Unix epoch.
    timestamp: Duration,
    /// The queue group of the next deliveries.
    group: Vec<u8>,
    /// Deliveries whose subscriptions have not been resolved yet.
    deliveries: Vec<Delivery>,
    entries: Vec<JournalEntry>,
    /// The bytes remaining for `deliveries`.
    delivery_bytes_left: usize,
    /// The bytes remaining for `entries`.
    entry_bytes_left: usize,
    /// The number of steps that did not fit.
    omitted: usize,
    /// The number of other servers that received the message and will report on it.
    hops: u32,
}

/// A journal's steps, rendered for a report.
#[derive(Debug, Default)]
pub(super) struct RenderedSteps {
    /// The steps as comma-separated JSON.
    steps: Vec<u8>,
    /// The number of steps in `steps`.
    step_count: usize,
    omitted: usize,
}

/// The details of a connection in a trace event.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Connection {
    pub number: u64,
    pub name: String,
    /// Set for a link, in which case `name` is the other server's.
    pub link: Option<LinkFamily>,
}

impl Connection {
    pub(super) fn kind(&self) -> ConnectionKind {
        match self.link {
            Some(LinkFamily::Routes) => ConnectionKind::Route,
            Some(LinkFamily::Gateways) => ConnectionKind::Gateway,
            Some(LinkFamily::Leafs) => ConnectionKind::Leaf,
            None => ConnectionKind::Client,
        }
    }
}

#[derive(Debug)]
struct Delivery {
    /// `None` for streams, which report their step themselves.
    slot: Option<Slot>,
    subscription: SubscriptionId,
    group: Vec<u8>,
    miss: Option<MissReason>,
}

#[derive(Debug)]
enum JournalEntry {
    Mapping {
        to: String,
    },
    StreamExport {
        account: AccountId,
        to: String,
    },
    ServiceImport {
        account: AccountId,
        from: String,
        to: String,
    },
    Egress {
        slot: Slot,
        account: AccountId,
        pattern: String,
        queue: String,
        miss: Option<MissReason>,
    },
    Stream(Box<StreamStep>),
    Link {
        slot: Slot,
        /// The hop's name, if the other server will report on the message. It uses the link's
        /// number, because shards cannot share a hop counter.
        hop: Option<String>,
    },
}

impl Watch for &mut Journal {
    fn delivers(&self) -> bool {
        !self.ticket.trace_only
    }

    fn enter_group(&mut self, name: &[u8]) {
        self.group.clear();
        self.group.extend_from_slice(name);
    }

    fn on_delivery(&mut self, slot: Slot, subscription: SubscriptionId, miss: Option<MissReason>) {
        self.record_delivery(Some(slot), subscription, miss);
    }

    fn send_to_shard<'p>(
        &mut self,
        lanes: &mut Lanes,
        to: ShardId,
        envelope: Envelope<'_>,
        picks: impl Iterator<Item = &'p [u8]>,
    ) {
        let Envelope {
            uniform,
            shared,
            routing,
            ..
        } = envelope;
        if let Some(ticket) = self.split_weight() {
            lanes.send_traced(to, ticket, uniform, shared, routing, picks);
        } else if self.delivers() {
            // No weight is left. The copy is delivered, but its steps are not reported.
            lanes.send(to, uniform, shared, routing, picks);
        }
    }

    fn is_traced(&self) -> bool {
        true
    }

    fn on_stream_match(
        &mut self,
        subscription: SubscriptionId,
        allows_trace: bool,
        deliver: &mut dyn FnMut(Option<StreamTicket>) -> bool,
    ) {
        let share = if allows_trace {
            self.split_weight()
        } else {
            None
        };

        // A trace-only message is sent to streams only to get their report.
        if share.is_some() || self.delivers() {
            let ticket = share.unwrap_or(TraceTicket {
                weight: 0,
                ..self.ticket
            });
            let origin = self.origin;
            if !deliver(Some(StreamTicket { origin, ticket })) {
                // The message was not queued, so no report will come. Take the share back.
                self.ticket.weight += ticket.weight;
                return;
            }
        }

        self.record_delivery(None, subscription, None);
    }

    fn on_link_match(&mut self, link: &OpenLink, headers: &[u8]) -> ForwardAction {
        let hop = next_hop_name(headers, link.number.0, link.kind == LinkKind::Spoke);
        let supports_tracing = link.has_traces && link.has_headers;
        let headers = if supports_tracing {
            with_hop(headers, &hop)
        } else {
            None
        };

        // The hop is named only if the other server will report on the message.
        let hop = headers.is_some().then_some(hop);
        self.hops += u32::from(hop.is_some());
        if self.reserve(STEP_BYTES + hop.as_ref().map_or(0, String::len)) {
            let slot = link.id.slot;
            self.entries.push(JournalEntry::Link { slot, hop });
        }

        match headers {
            Some(headers) => ForwardAction::WithHeaders(headers),
            None if self.delivers() => ForwardAction::Unchanged,
            // The other server would not trace it, and so would deliver the trace-only message.
            None => ForwardAction::Skip,
        }
    }

    fn finish(&mut self, interest: &Interest, subject: &[u8]) {
        self.delivery_bytes_left = TRACE_PART_BYTES_MAX;
        for delivery in std::mem::take(&mut self.deliveries) {
            let (mut account, pattern) = interest.pattern_of_subscription(delivery.subscription);

            let mut is_visible = true;
            if let Some((importer, import)) = interest.import_of(delivery.subscription) {
                account = importer;
                is_visible = import.allow_trace;
                self.record_stream_import(importer, &import.local_subject(subject));
            }

            if let Some(slot) = delivery.slot
                && is_visible
                && self.reserve(STEP_BYTES + pattern.len() + delivery.group.len())
            {
                self.entries.push(JournalEntry::Egress {
                    slot,
                    account,
                    pattern: lossy_string(pattern),
                    queue: lossy_string(&delivery.group),
                    miss: delivery.miss,
                });
            }
        }
    }
}

impl Journal {
    pub(super) fn new(origin: ShardId, ticket: TraceTicket, timestamp: Duration) -> Journal {
        Journal {
            origin,
            ticket,
            timestamp,
            group: Vec::new(),
            deliveries: Vec::new(),
            entries: Vec::new(),
            delivery_bytes_left: TRACE_PART_BYTES_MAX,
            entry_bytes_left: TRACE_PART_BYTES_MAX,
            omitted: 0,
            hops: 0,
        }
    }

    fn record_delivery(
        &mut self,
        slot: Option<Slot>,
        subscription: SubscriptionId,
        miss: Option<MissReason>,
    ) {
        let bytes = STEP_BYTES + self.group.len();
        if bytes > self.delivery_bytes_left {
            self.omitted += 1;
            return;
        }

        self.delivery_bytes_left -= bytes;
        self.deliveries.push(Delivery {
            slot,
            subscription,
            group: self.group.clone(),
            miss,
        });
    }

    /// Reserves `bytes` for a step. If it does not fit, counts it as omitted and returns `false`.
    fn reserve(&mut self, bytes: usize) -> bool {
        if bytes > self.entry_bytes_left {
            self.omitted += 1;
            return false;
        }
        self.entry_bytes_left -= bytes;
        true
    }

    /// The number of recorded steps.
    pub(super) fn step_count(&self) -> usize {
        self.entries.len()
    }

    /// The shard of the message's publisher.
    pub(super) fn origin(&self) -> ShardId {
        self.origin
    }

    /// The trace's number on the publisher's shard.
    pub(super) fn number(&self) -> u32 {
        self.ticket.number
    }

    /// Builds the report for the publisher's shard.
    pub(super) fn report<'w>(&self, rendered: &'w RenderedSteps) -> TraceReport<'w> {
        let to_u32 = |count: usize| u32::try_from(count).unwrap_or(u32::MAX);
        TraceReport {
            number: self.ticket.number,
            weight: self.ticket.weight,
            steps: &rendered.steps,
            step_count: to_u32(rendered.step_count),
            omitted: to_u32(rendered.omitted),
            hops: self.hops,
        }
    }

    /// Records that a mapping changed the message's subject.
    pub(super) fn record_mapping(&mut self, subject: &[u8]) {
        if self.reserve(STEP_BYTES + subject.len()) {
            self.entries.push(JournalEntry::Mapping {
                to: lossy_string(subject),
            });
        }
    }

    /// Records that a request or response crosses into another account.
    pub fn record_service_import(&mut self, account: AccountId, from: &[u8], to: &[u8]) {
        if self.reserve(STEP_BYTES + from.len() + to.len()) {
            self.entries.push(JournalEntry::ServiceImport {
                account,
                from: lossy_string(from),
                to: lossy_string(to),
            });
        }
    }

    /// Records that a stream import of `account` matches the message, giving it the subject `to`.
    pub fn record_stream_import(&mut self, account: AccountId, to: &[u8]) {
        if self.reserve(STEP_BYTES + to.len()) {
            let to = lossy_string(to);
            self.entries
                .push(JournalEntry::StreamExport { account, to });
        }
    }

    /// Records what a stream did with the message.
    pub(super) fn record_stream_step(&mut self, step: StreamStep) {
        if self.reserve(STEP_BYTES + step.stream.len() + step.subject.len() + step.error.len()) {
            self.entries.push(JournalEntry::Stream(Box::new(step)));
        }
    }

    /// Splits off a share of the weight for a copy of the message. Returns `None` if too little is
    /// left.
    pub(super) fn split_weight(&mut self) -> Option<TraceTicket> {
        if self.ticket.weight <= MIN_WEIGHT {
            return None;
        }

        let weight = (self.ticket.weight / SHARE_DIVISOR).max(MIN_WEIGHT);
        self.ticket.weight -= weight;
        Some(TraceTicket {
            weight,
            ..self.ticket
        })
    }

    /// Renders the entries as JSON. `describe_connection` describes the connection in a slot.
    pub(super) fn render(
        &self,
        accounts: &Accounts,
        describe_connection: &dyn Fn(Slot) -> Connection,
    ) -> RenderedSteps {
        let ts = &*rfc3339(self.timestamp);
        let mut steps = Vec::new();
        let mut step_count = 0;

        for entry in &self.entries {
            let len_before = steps.len();
            self.write_entry(entry, ts, accounts, describe_connection, &mut steps);
            // Check the size again, because connection names and JSON escapes add to it.
            if steps.len() > TRACE_PART_BYTES_MAX {
                steps.truncate(len_before);
                break;
            }
            step_count += 1;
        }

        RenderedSteps {
            steps,
            step_count,
            omitted: self.omitted + self.entries.len() - step_count,
        }
    }

    fn write_entry(
        &self,
        entry: &JournalEntry,
        ts: &str,
        accounts: &Accounts,
        describe_connection: &dyn Fn(Slot) -> Connection,
        steps: &mut Vec<u8>,
    ) {
        match entry {
            JournalEntry::Mapping { to } => TraceStep::Mapping { ts, to }.write(steps),
            JournalEntry::StreamExport { account, to } => {
                let account = accounts.name(*account);
                TraceStep::StreamExport { ts, account, to }.write(steps);
            }
            JournalEntry::ServiceImport { account, from, to } => {
                let account = accounts.name(*account);
                let step = TraceStep::ServiceImport {
                    ts,
                    account,
                    from,
                    to,
                };
                step.write(steps);
            }
            JournalEntry::Egress {
                slot,
                account,
                pattern,
                queue,
                miss,
            } => {
                let is_other_account = *account != self.ticket.account;
                let Connection { number, name, .. } = describe_connection(*slot);
                let step = TraceStep::Egress {
                    ts,
                    kind: ConnectionKind::Client,
                    cid: number,
                    name: &name,
                    hop: "",
                    account: if is_other_account {
                        accounts.name(*account)
                    } else {
                        ""
                    },
                    pattern,
                    queue,
                    error: miss.map_or("", miss_text),
                };
                step.write(steps);
            }
            JournalEntry::Stream(step) => {
                let step = TraceStep::Stream {
                    ts,
                    stream: &step.stream,
                    subject: &step.subject,
                    has_no_interest: step.has_no_interest,
                    error: &step.error,
                };
                step.write(steps);
            }
            JournalEntry::Link { slot, hop } => {
                self.write_link(&describe_connection(*slot), hop.as_deref(), ts, steps);
            }
        }
    }

    fn write_link(&self, link: &Connection, hop: Option<&str>, ts: &str, steps: &mut Vec<u8>) {
        let error = match hop {
            Some(_) => "",
            None if self.ticket.trace_only => NOT_SENT,
            None => NOT_TRACED,
        };
        let step = TraceStep::Egress {
            ts,
            kind: link.kind(),
            cid: link.number,
            name: &link.name,
            hop: hop.unwrap_or_default(),
            account: "",
            pattern: "",
            queue: "",
            error,
        };
        step.write(steps);
    }
}

fn miss_text(miss: MissReason) -> &'static str {
    match miss {
        MissReason::NoEcho => "Not delivered because of no echo",
        MissReason::Exhausted => "Not delivered because auto-unsubscribe exceeded",
        MissReason::Closed => "Not delivered because client is closed",
    }
}

fn lossy_string(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stream_imports_count_towards_the_size_limit() {
        let ticket = TraceTicket {
            number: 1,
            weight: 1,
            account: AccountId::GLOBAL,
            trace_only: false,
        };
        let mut journal = Journal::new(ShardId(0), ticket, Duration::ZERO);
        let subject = [b'a'; 1000];
        let capacity = TRACE_PART_BYTES_MAX / (STEP_BYTES + subject.len());
        for _ in 0..capacity + 3 {
            journal.record_stream_import(AccountId::GLOBAL, &subject);
        }
        assert_eq!(journal.step_count(), capacity);
        assert_eq!(journal.omitted, 3);
    }
}

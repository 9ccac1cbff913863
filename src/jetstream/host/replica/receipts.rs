//! Gives each API request one response, also if it was lost with a failed server. *Control path.*
//!
//! The frontend (the part that takes a request from the client and forwards it) gives each request
//! a *ticket* (a unique number). The response returns to the frontend, which relays it only if the
//! ticket is still open. If a server goes down, requests with an open ticket get an error.
//!
//! A response that precedes a flow of messages is not relayed, and nor is any if either side runs
//! release 0.7. The leader then responds to the client directly, and returns the ticket in a
//! *receipt*.
//!
//! Invariants
//! - Only the step that closes a ticket sends a response.
//! - While all servers stay up, no request gets an error from here before [`OVERDUE_TIMEOUT`].
//! - A change is never reported as failed, and no request is resent.

use super::ClusterContext;
use crate::api::{Call, Kind};
use crate::cluster::is_for_stream;
use crate::cluster::messages::{ClientRequest, ControlMessage};
use crate::errors::{CLUSTER_NOT_AVAILABLE, STREAM_GENERAL};
use crate::host::context::HostContext;
use crate::host::responder::Responder;
use crate::host::table::StreamTable;
use crate::ids::StreamId;
use crate::stream::{error_response, outcome_unknown};
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::subject::{Subject, relayed};
use trunkline_consensus::{Peer, Peers};
use trunkline_log::Position;

/// A frontend's forwarded requests that have no response yet.
#[derive(Debug, Default)]
pub(super) struct Tickets {
    /// Indexed by [`DIRECT`], [`INDIRECT`] and [`OVERDUE`]. The maps are keyed by ticket.
    open: [BTreeMap<u64, OpenTicket>; 3],
    /// The start of the subjects on which this frontend receives responses.
    pub(super) relay_prefix: String,
    last_ticket: u64,
    bytes: usize,
    /// When a server last went down.
    server_lost_at: Option<MonoTime>,
}

#[derive(Debug)]
pub(super) struct OpenTicket {
    subject: Box<str>,
    reply: Box<[u8]>,
    created_at: MonoTime,
}

/// The receipts that a host owes, oldest first.
#[derive(Debug, Default)]
pub(super) struct Receipts(VecDeque<Receipt>);

#[derive(Debug)]
struct Receipt {
    origin: Peer,
    ticket: u64,
    /// The response is sent once this stream has committed up to this position.
    commit_wait: Option<(StreamId, Position)>,
    created_at: MonoTime,
    check_at: MonoTime,
}

/// The requests that went directly to a stream's leader.
const DIRECT: usize = 0;
/// The requests that went to the coordinator.
const INDIRECT: usize = 1;
/// The requests of both kinds that have timed out while their servers were up.
const OVERDUE: usize = 2;
/// How long the response to such a request is still relayed. Purging a large stream is slow.
const OVERDUE_TIMEOUT: Duration = Duration::from_secs(3600);
/// When a request that may be lost gets its error. It may wait this long for an election, and
/// clients wait five seconds.
const TICKET_TIMEOUT: Duration = Duration::from_millis(4600);
/// After a server is lost, a surviving stream leader has this long to respond.
const RECEIPT_TIMEOUT: Duration = Duration::from_secs(1);
/// A vanished server's subscriptions outlive it, and attract requests until other servers take
/// over.
const ELECTION_WINDOW: Duration = Duration::from_secs(10);
/// Delay before a receipt is sent. A receipt travels over a different link than the response, and
/// must not overtake that response.
const RECEIPT_DELAY: Duration = Duration::from_millis(50);
/// Timer slack, so that receipts and tickets that are due in quick succession share one wake-up.
const TIMER_SLACK: Duration = Duration::from_millis(20);
/// Beyond these limits, a request gets no ticket, or no receipt.
const MAX_TICKET_BYTES: usize = 4 << 20;
const RECEIPTS_MAX: usize = 1 << 15;
const ITEMS_PER_SLICE: usize = 256;

impl OpenTicket {
    fn bytes(&self) -> usize {
        128 + self.subject.len() + self.reply.len()
    }

    /// Responds with the error for a request whose response is lost.
    pub(super) fn fail(&self, responder: &mut Responder) {
        let Some(call) = Call::parse(self.subject.as_bytes()) else {
            return;
        };
        let error = if is_read_only(call.kind) {
            CLUSTER_NOT_AVAILABLE
        } else if is_for_stream(&call) {
            outcome_unknown()
        } else {
            STREAM_GENERAL.with(
                "outcome unknown: the cluster has lost a server or its majority, and the request \
                 may still take effect",
            )
        };
        responder.respond_to_call(Some(&call), &self.reply, b"", &error_response(&call, error));
    }
}

/// Whether a request's response may return through the frontend. It may not if the request starts a
/// flow of messages, which would overtake the response.
pub(super) fn may_be_relayed(call: &Call<'_>, body: &[u8]) -> bool {
    match call.kind {
        Kind::Backup | Kind::ConsumerReset => false,
        Kind::ConsumerCreate | Kind::DurableCreate => {
            let request: serde_json::Value = serde_json::from_slice(body).unwrap_or_default();
            let deliver_subject = request["config"]["deliver_subject"].as_str();
            deliver_subject.is_none_or(str::is_empty)
        }
        _ => true,
    }
}

/// Whether a request is read-only.
pub(super) fn is_read_only(kind: Kind) -> bool {
    matches!(
        kind,
        Kind::AccountInfo
            | Kind::StreamNames
            | Kind::StreamList
            | Kind::StreamInfo
            | Kind::MessageGet
            | Kind::ConsumerInfo
            | Kind::ConsumerNames
            | Kind::ConsumerList
    )
}

impl Tickets {
    /// Gives a request a ticket, unless it has no reply subject or too many tickets are open.
    /// `is_direct` means that the request goes straight to a stream's leader.
    pub(super) fn issue(&mut self, request: &mut ClientRequest, is_direct: bool, now: MonoTime) {
        let ticket = self.last_ticket + 1;
        let response_subject = relayed::subject(&self.relay_prefix, ticket, &request.reply.0);
        if request.reply.0.is_empty()
            || Subject::new(&response_subject).is_none()
            || self.bytes >= MAX_TICKET_BYTES
        {
            return;
        }

        let open = OpenTicket {
            subject: request.subject.as_str().into(),
            reply: request.reply.0.as_slice().into(),
            created_at: now,
        };
        self.last_ticket = ticket;
        self.bytes += open.bytes();
        self.open[if is_direct { DIRECT } else { INDIRECT }].insert(ticket, open);

        request.ticket = ticket;
        request.relay_prefix.clone_from(&self.relay_prefix);
    }

    /// Closes a ticket for a response, if it is open. The reply subjects must match, because the
    /// server's previous run has issued the same numbers.
    pub(super) fn take(&mut self, ticket: u64, reply: &[u8]) -> Option<OpenTicket> {
        let open = self.open.iter().find_map(|tickets| tickets.get(&ticket))?;
        if *open.reply != *reply {
            return None;
        }
        self.close(ticket)
    }

    /// Closes a ticket, if it is open.
    pub(super) fn close(&mut self, ticket: u64) -> Option<OpenTicket> {
        let open = self
            .open
            .iter_mut()
            .find_map(|tickets| tickets.remove(&ticket))?;
        self.bytes -= open.bytes();
        Some(open)
    }

    pub(super) fn handle_peers_changed(
        &mut self,
        old_peers: &Peers,
        new_peers: &Peers,
        now: MonoTime,
    ) {
        let mut were_up = old_peers.servers.iter().filter(|(_, server)| server.is_up);
        let is_lost = were_up.any(|(peer, old)| {
            let new = new_peers.servers.get(peer);
            new.is_none_or(|new| !new.is_up || new.boot != old.boot)
        });
        if is_lost {
            self.server_lost_at = Some(now);
        }
    }

    /// Whether a server that has gone down may have received the request.
    fn may_be_lost(&self, ticket: &OpenTicket, call: &Call<'_>) -> bool {
        // After a server is lost, the subscriptions of its stream leaders still attract requests
        // for a while. That includes requests to create an existing stream. Other requests go to a
        // live meta leader, which may take a long time to give a stream a new group.
        let goes_to_stream_leader = is_for_stream(call) || call.kind == Kind::StreamCreate;
        self.server_lost_at.is_some_and(|at| {
            if goes_to_stream_leader {
                ticket.created_at < at.after(ELECTION_WINDOW)
            } else {
                ticket.created_at <= at
            }
        })
    }

    /// When the oldest request in `open[index]` expires.
    fn oldest_deadline(&self, index: usize) -> Option<MonoTime> {
        let (_, open) = self.open[index].first_key_value()?;
        if index == OVERDUE {
            return Some(open.created_at.after(OVERDUE_TIMEOUT));
        }

        let lost_at = self
            .server_lost_at
            .filter(|at| index == DIRECT && open.created_at <= *at);
        let loss_deadline = lost_at.map_or(MonoTime::NEVER, |at| at.after(RECEIPT_TIMEOUT));
        Some(loss_deadline.min(open.created_at.after(TICKET_TIMEOUT)))
    }

    pub(super) fn next_deadline(&self) -> MonoTime {
        let deadlines = (0..self.open.len()).filter_map(|index| self.oldest_deadline(index));
        deadlines
            .min()
            .map_or(MonoTime::NEVER, |at| at.after(TIMER_SLACK))
    }

    /// Expires a bounded number of tickets.
    pub(super) fn run(&mut self, responder: &mut Responder) {
        let now = responder.time.now;
        for _ in 0..ITEMS_PER_SLICE {
            let is_expired =
                |index: &usize| self.oldest_deadline(*index).is_some_and(|at| at <= now);
            let Some(index) = (0..self.open.len()).find(is_expired) else {
                return;
            };
            let (ticket, open) = self.open[index].pop_first().expect("it has a deadline");
            responder.meter.count(cost::OPERATION);

            let call = Call::parse(open.subject.as_bytes());
            if index != OVERDUE && !call.is_some_and(|call| self.may_be_lost(&open, &call)) {
                self.open[OVERDUE].insert(ticket, open);
                continue;
            }

            self.bytes -= open.bytes();
            open.fail(responder);
        }
    }
}

impl Receipts {
    pub(super) fn next_deadline(&self) -> MonoTime {
        let first = self.0.front();
        first.map_or(MonoTime::NEVER, |receipt| {
            receipt.check_at.after(TIMER_SLACK)
        })
    }
}

impl ClusterContext {
    /// Records that this host has responded to a request, or will once a stream has committed up to
    /// `commit_wait`.
    pub(super) fn queue_receipt(
        &mut self,
        request: &ClientRequest,
        commit_wait: Option<(StreamId, Position)>,
        now: MonoTime,
    ) {
        if request.origin == self.known_peers.me {
            self.tickets.close(request.ticket);
        } else if request.ticket > 0 && self.receipts.0.len() < RECEIPTS_MAX {
            self.receipts.0.push_back(Receipt {
                origin: request.origin,
                ticket: request.ticket,
                commit_wait,
                created_at: now,
                check_at: now.after(RECEIPT_DELAY),
            });
        }
    }
}

impl HostContext {
    /// Sends a bounded number of the receipts that are due.
    pub(super) fn send_receipts(&mut self, streams: &StreamTable) {
        let now = self.responder.time.now;
        let mut due = BTreeMap::<_, Vec<_>>::new();
        let is_uncommitted = |(id, end): (StreamId, Position)| {
            let slot = streams.key_of(id).map(|key| &streams[key]);
            let open = slot
                .filter(|slot| slot.is_serving)
                .and_then(|slot| slot.as_open());
            open.is_some_and(|open| open.stream.log().durable() < end)
        };
        for _ in 0..ITEMS_PER_SLICE {
            let queue = &mut self.cluster_mut().receipts.0;
            let Some(mut receipt) = queue.pop_front_if(|receipt| receipt.check_at <= now) else {
                break;
            };
            if now.since(receipt.created_at) < TICKET_TIMEOUT
                && receipt.commit_wait.is_some_and(is_uncommitted)
            {
                receipt.check_at = now.after(RECEIPT_DELAY);
                queue.push_back(receipt);
            } else {
                due.entry(receipt.origin).or_default().push(receipt.ticket);
            }
            self.responder.meter.count(cost::OPERATION);
        }

        for (to, tickets) in due {
            let control = ControlMessage::Receipts(self.responder.account.to_string(), tickets);
            self.send_control(to, &control);
        }

        let queue = &mut self.cluster_mut().receipts.0;
        if queue.is_empty() {
            *queue = VecDeque::new();
        }
    }
}

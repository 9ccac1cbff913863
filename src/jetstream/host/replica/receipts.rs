//! Responds to API requests that were lost with a failed server. *Control path.*
//!
//! A leader responds directly in the client's account, so the frontend (the part that took the
//! request from the client and forwarded it) never sees the response. The frontend therefore gives
//! each request a *ticket* (a unique number), which the leader returns in a *receipt* once the
//! response is sent. If a server goes down, requests without a receipt get an error.
//!
//! Invariants
//! - While all servers stay up, this module produces no errors.
//! - A change is never reported as failed, and no request is resent.

use super::ClusterContext;
use crate::api::{Call, Kind};
use crate::cluster::messages::{self, ClientRequest, ControlMessage};
use crate::cluster::{is_for_stream, subjects};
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
use trunkline_consensus::{Peer, Peers};
use trunkline_log::Position;

/// A frontend's forwarded requests that have no receipt yet.
#[derive(Debug, Default)]
pub(super) struct Tickets {
    /// Both maps are keyed by ticket. Index 0 has the requests that went directly to a stream's
    /// leader, and index 1 has all others.
    open: [BTreeMap<u64, OpenTicket>; 2],
    last_ticket: u64,
    bytes: usize,
    /// When a server last went down.
    server_lost_at: Option<MonoTime>,
}

#[derive(Debug)]
struct OpenTicket {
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

/// Maximum lifetime of a ticket. A request may wait this long for an election, and clients wait
/// five seconds.
const TICKET_TIMEOUT: Duration = Duration::from_millis(4600);
/// After a server is lost, a surviving stream leader has this long to send its receipt.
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
    /// Issues a ticket for a request, or returns 0 if it has no reply subject or too many tickets
    /// are open. `is_direct` means that the request goes straight to a stream's leader.
    pub(super) fn issue(&mut self, request: &ClientRequest, is_direct: bool, now: MonoTime) -> u64 {
        if request.reply.0.is_empty() || self.bytes >= MAX_TICKET_BYTES {
            return 0;
        }
        let open = OpenTicket {
            subject: request.subject.as_str().into(),
            reply: request.reply.0.as_slice().into(),
            created_at: now,
        };
        self.last_ticket += 1;
        self.bytes += open.bytes();
        self.open[usize::from(!is_direct)].insert(self.last_ticket, open);
        self.last_ticket
    }

    /// Closes the ticket of a request that was answered. Returns whether the ticket was open.
    pub(super) fn close(&mut self, ticket: u64) -> bool {
        let open = self
            .open
            .iter_mut()
            .find_map(|tickets| tickets.remove(&ticket));
        self.bytes -= open.as_ref().map_or(0, OpenTicket::bytes);
        open.is_some()
    }

    pub(super) fn handle_peers_changed(
        &mut self,
        old_peers: &Peers,
        new_peers: &Peers,
        now: MonoTime,
    ) {
        let mut were_up = old_peers.servers.iter().filter(|(_, it)| it.is_up);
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
        let lost_at = self
            .server_lost_at
            .filter(|at| index == 0 && open.created_at <= *at);
        let loss_deadline = lost_at.map_or(MonoTime::NEVER, |at| at.after(RECEIPT_TIMEOUT));
        Some(loss_deadline.min(open.created_at.after(TICKET_TIMEOUT)))
    }

    pub(super) fn next_deadline(&self) -> MonoTime {
        let deadlines = (0..2).filter_map(|index| self.oldest_deadline(index));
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
            let Some((_, open)) = (0..2)
                .find(is_expired)
                .and_then(|it| self.open[it].pop_first())
            else {
                return;
            };
            self.bytes -= open.bytes();
            responder.meter.count(cost::OPERATION);
            if let Some(call) = Call::parse(open.subject.as_bytes())
                && self.may_be_lost(&open, &call)
            {
                let error = if is_read_only(call.kind) {
                    CLUSTER_NOT_AVAILABLE
                } else if is_for_stream(&call) {
                    outcome_unknown()
                } else {
                    STREAM_GENERAL.with(
                        "outcome unknown: the cluster has lost a server or its majority, and the \
                         request may still take effect",
                    )
                };
                responder.respond_to_call(
                    Some(&call),
                    &open.reply,
                    b"",
                    &error_response(&call, error),
                );
            }
        }
    }
}

impl Receipts {
    pub(super) fn next_deadline(&self) -> MonoTime {
        let first = self.0.front();
        first.map_or(MonoTime::NEVER, |it| it.check_at.after(TIMER_SLACK))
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
        let is_closed = request.origin == self.known_peers.me && self.tickets.close(request.ticket);
        if request.ticket > 0 && !is_closed && self.receipts.0.len() < RECEIPTS_MAX {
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
            let open = slot.filter(|it| it.is_serving).and_then(|it| it.as_open());
            open.is_some_and(|it| it.stream.log().durable() < end)
        };
        for _ in 0..ITEMS_PER_SLICE {
            let queue = &mut self.cluster_mut().receipts.0;
            if queue.front().is_none_or(|it| it.check_at > now) {
                break;
            }
            let mut receipt = queue.pop_front().expect("it is due");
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
            let cluster = self.cluster_mut();
            let subject = subjects::coordinator(cluster.known_peers.cluster, to);
            cluster
                .messages
                .push_back((subject, messages::encode(&control)));
        }
        let queue = &mut self.cluster_mut().receipts.0;
        if queue.is_empty() {
            *queue = VecDeque::new();
        }
    }
}

//! Connections whose sessions have not started yet: PROXY headers and TLS handshakes. *A few times
//! per connection.*
//!
//! A TLS handshake costs a hundred times as much as a full buffer of messages. Handshakes therefore
//! wait in their own queue, and each turn gives them a time slice after everything else. A login
//! storm thus delays logins, not messages (docs/decisions/0007).
//!
//! Invariant: data that arrives with the last bytes of a handshake reaches the session before any
//! later data.

use super::shard_io::ShardIo;
use crate::inbox::{Kept, Part, Received, SocketEnd};
use crate::socket::Socket;
use rustix::io::Errno;
use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_base::go_text::go_error;
use trunkline_base::ids::{ConnectionId, Slot};
use trunkline_base::log::{Level, Record};
use trunkline_protocols::wire::handshake::{Established, Refusal, Step};
use trunkline_protocols::wire::listener::{ListenerId, ListenerPolicies, ListenerPolicy};
use trunkline_shards::session::close::CloseReason;

/// The time that one turn spends on handshakes. A step that has started is finished.
const SLICE: Duration = Duration::from_micros(250);
/// A handshake with more pending bytes than this runs immediately, so that they do not pile up.
const WAITING_BYTES_MAX: usize = 256 * 1024;
/// The interval at which the number of throttled handshakes is logged.
const REFUSED_EVERY: Duration = Duration::from_secs(1);

/// One shard's handshake scheduler. The handshakes' state is in their connections' stages (the
/// layers between socket and session, such as TLS).
#[derive(Debug)]
pub(super) struct Handshakes {
    /// Applies to new connections.
    policies: ListenerPolicies,
    /// Connections whose handshakes can progress, in the order in which they became ready.
    ready: VecDeque<ConnectionId>,
    /// The handshakes' timers, as deadline, slot and generation. Entries may be stale.
    deadlines: BinaryHeap<Reverse<(Now, Slot, u32)>>,
    /// When to log the number of throttled handshakes.
    tell_refused_at: Option<Now>,
}

impl Handshakes {
    pub(super) fn new(policies: ListenerPolicies) -> Handshakes {
        Handshakes {
            policies,
            ready: VecDeque::new(),
            deadlines: BinaryHeap::new(),
            tell_refused_at: None,
        }
    }

    pub(super) fn policy(&self, listener: ListenerId) -> &Arc<ListenerPolicy> {
        &self.policies[usize::from(listener.0)]
    }

    pub(super) fn set_policies(&mut self, policies: ListenerPolicies) {
        self.policies = policies;
    }

    /// Schedules a connection's handshake for the next slice.
    pub(super) fn queue(&mut self, socket: &mut Socket) {
        if !std::mem::replace(&mut socket.is_handshake_queued, true) {
            self.ready.push_back(socket.id);
        }
    }

    /// Feeds received bytes to a handshake. Returns whether it must run immediately.
    pub(super) fn receive(&mut self, socket: &mut Socket, bytes: &[u8]) -> bool {
        let Some(handshake) = socket.handshake() else {
            return false;
        };
        handshake.receive(bytes);
        let is_full = handshake.waiting_bytes() > WAITING_BYTES_MAX;
        self.queue(socket);
        is_full
    }

    /// The earliest timer.
    pub(super) fn deadline(&self) -> Option<Now> {
        let handshake = self.deadlines.peek().map(|Reverse((at, ..))| *at);
        [handshake, self.tell_refused_at]
            .into_iter()
            .flatten()
            .min()
    }
}

impl ShardIo {
    /// Runs handshakes for one time slice. Returns whether more are ready.
    #[inline]
    pub(super) fn run_handshakes(&mut self) -> bool {
        let is_due = |at: Now| at <= self.now;
        if self.handshakes.ready.is_empty() && !self.handshakes.deadline().is_some_and(is_due) {
            return false;
        }
        self.run_ready_handshakes()
    }

    #[inline(never)]
    fn run_ready_handshakes(&mut self) -> bool {
        self.queue_due_handshakes();
        if self
            .handshakes
            .tell_refused_at
            .is_some_and(|at| at <= self.now)
        {
            self.log_throttled();
        }
        let began = self.clock.now();
        // The last bytes of a handshake may carry messages, which must wait while the queues to
        // other shards are full.
        while !self.shard.is_congested() {
            let Some(id) = self.handshakes.ready.pop_front() else {
                return false;
            };
            self.advance(id);
            if self.clock.now().since(began) >= SLICE {
                return !self.handshakes.ready.is_empty();
            }
        }
        false
    }

    fn queue_due_handshakes(&mut self) {
        while let Some(Reverse((at, slot, reuse))) = self.handshakes.deadlines.peek().copied() {
            if at > self.now {
                return;
            }
            self.handshakes.deadlines.pop();
            let socket = self.sockets.get(ConnectionId { slot, reuse });
            if let Some(socket) = socket
                && socket.handshake().is_some()
            {
                self.handshakes.queue(socket);
            }
        }
    }

    /// Advances a handshake as far as possible.
    pub(super) fn advance(&mut self, id: ConnectionId) {
        while let Some(step) = self.next_step(id) {
            match step {
                Step::Greet(how) => self.shard.greet(id, how),
                Step::Source(address) => self.shard.relocate(id, address),
                Step::TlsBegins => {
                    let text = "Starting TLS client connection handshake";
                    self.shard.note(id, Level::Debug, text);
                }
                Step::Open(established) => return self.open_session(id, established),
                Step::Refuse(refusal) => return self.refuse(id, refusal),
            }
        }
    }

    /// A handshake's next step, unless it must wait for bytes or for its deadline.
    fn next_step(&mut self, id: ConnectionId) -> Option<Step> {
        let socket = self.sockets.get(id)?;
        socket.is_handshake_queued = false;
        let stages = socket.stages()?;
        let deadline_before = stages.handshake()?.deadline();
        let step = stages.advance(self.now);
        let deadline = stages.handshake()?.deadline();
        if deadline != deadline_before {
            let due = Reverse((deadline, id.slot, id.reuse));
            self.handshakes.deadlines.push(due);
        }
        if stages.has_pending_output() {
            self.stages_to_send.push(id);
        }
        step
    }

    fn open_session(&mut self, id: ConnectionId, established: Established) {
        let greeting = established.greeting;
        let Some(mut stages) = self.socket(id).transport.stages.take() else {
            return;
        };
        let (facts, rest) = stages.establish(established);
        if let Some(how) = greeting {
            self.shard.greet(id, how);
        }
        self.shard.open(id, facts);
        let has_rest = !rest.is_empty();
        let rest = Kept::new(rest);
        // Bytes that followed the handshake must still pass through any remaining stages.
        let part = if stages.is_empty() {
            Part::Opened(rest)
        } else {
            self.socket(id).transport.stages = Some(stages);
            self.stages_to_send.push(id);
            Part::Received(Received::Copied(rest))
        };
        if has_rest {
            self.read_next(id, part);
        }
    }

    /// Ends a handshake whose peer has disconnected.
    pub(super) fn cut_off(&mut self, id: ConnectionId, end: SocketEnd) {
        if self.socket(id).is_handshake_queued {
            // The pending bytes may still complete the handshake.
            self.advance(id);
        }
        if self.socket(id).handshake().is_none() {
            return;
        }
        let error = match end {
            SocketEnd::Closed => None,
            SocketEnd::Broken(error) => Some(self.read_error(id, error)),
        };
        let handshake = self.socket(id).handshake();
        if let Some(refusal) = handshake.and_then(|one| one.cut_off(error.as_deref())) {
            self.refuse(id, refusal);
        }
    }

    /// Formats a socket read error as Go does.
    fn read_error(&mut self, id: ConnectionId, error: Errno) -> String {
        let ends = self.socket(id).local_address().zip(
            self.shard
                .endpoint(id)
                .map(|endpoint| endpoint.address().address()),
        );
        let ends = ends.map(|(own, peer)| format!(" {own}->{peer}"));
        let why = go_error(&error.into());
        format!("read tcp{}: read: {why}", ends.unwrap_or_default())
    }

    fn refuse(&mut self, id: ConnectionId, refusal: Refusal) {
        let cause = refusal.failure();
        let reason = match refusal {
            Refusal::Upgrade(text) => {
                if let Some(address) = self
                    .shard
                    .endpoint(id)
                    .map(|endpoint| endpoint.address().address())
                {
                    let text = format!("{address} - websocket handshake error: {text}");
                    self.log.push(Record::new(Level::Error, text));
                }
                CloseReason::ProtocolViolation
            }
            Refusal::ProxyHeader(text) => {
                if let Some(address) = self
                    .shard
                    .endpoint(id)
                    .map(|endpoint| endpoint.address().address())
                {
                    let text =
                        format!("Error reading PROXY protocol header from {address}: {text}");
                    self.log.push(Record::new(Level::Warn, text));
                }
                CloseReason::ProtocolViolation
            }
            Refusal::Throttled => {
                let at = self.now.after(REFUSED_EVERY);
                self.handshakes.tell_refused_at.get_or_insert(at);
                CloseReason::ConnectionThrottled
            }
            Refusal::TlsTimeout => {
                self.shard.note(id, Level::Debug, "TLS handshake timeout");
                CloseReason::TlsHandshakeFailure
            }
            Refusal::Tls(failure) => {
                if let Some(note) = &failure.note {
                    self.shard.note(id, Level::Debug, note);
                }
                let level = if failure.is_probe {
                    Level::Debug
                } else {
                    Level::Error
                };
                let text = format!("TLS handshake error: {}", failure.text);
                self.shard.note(id, level, &text);
                CloseReason::TlsHandshakeFailure
            }
        };
        self.shard.refuse(id, reason, cause);
    }

    fn log_throttled(&mut self) {
        self.handshakes.tell_refused_at = None;
        let policies = self.handshakes.policies.iter();
        let refused: u64 = policies
            .filter_map(|policy| policy.tls.as_ref())
            .map(|tls| tls.take_refused())
            .sum();
        if refused > 0 {
            let text = format!("Rejected {refused} connections due to TLS rate limiting");
            self.log.push(Record::new(Level::Warn, text));
        }
    }
}

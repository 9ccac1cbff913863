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
use crate::inbox::{InputPart, OwnedBytes, Received, SocketEnd};
use crate::socket::Socket;
use rustix::io::Errno;
use std::cmp::Reverse;
use std::collections::{BinaryHeap, VecDeque};
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::go_text::go_error;
use trunkline_base::ids::{ConnectionId, Slot};
use trunkline_base::log::{Level, Record};
use trunkline_protocols::wire::handshake::{Established, Rejection, Step};
use trunkline_protocols::wire::listener::{ListenerId, ListenerPolicies, ListenerPolicy};
use trunkline_shards::session::close::CloseReason;

/// The time that one turn spends on handshakes. A step that has started is finished.
const TIME_SLICE: Duration = Duration::from_micros(250);
/// A handshake with more pending bytes than this runs immediately, so that they do not pile up.
const MAX_PENDING_BYTES: usize = 256 * 1024;
/// The interval at which the number of throttled handshakes is logged.
const THROTTLE_LOG_INTERVAL: Duration = Duration::from_secs(1);

/// One shard's handshake scheduler. The handshakes' state is in their connections' stages (the
/// layers between socket and session, such as TLS).
#[derive(Debug)]
pub(super) struct Handshakes {
    /// Applies to new connections.
    policies: ListenerPolicies,
    /// Connections whose handshakes can progress, in the order in which they became ready.
    ready: VecDeque<ConnectionId>,
    /// The handshakes' timers. Entries may be stale.
    deadlines: BinaryHeap<Reverse<HandshakeTimer>>,
    /// When to log the number of throttled handshakes.
    log_throttled_at: Option<MonoTime>,
}

/// When the handshake of a connection times out. Timers are ordered by time first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct HandshakeTimer {
    at: MonoTime,
    slot: Slot,
    generation: u32,
}

impl Handshakes {
    pub(super) fn new(policies: ListenerPolicies) -> Handshakes {
        Handshakes {
            policies,
            ready: VecDeque::new(),
            deadlines: BinaryHeap::new(),
            log_throttled_at: None,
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
        handshake.handle_input(bytes);
        let is_full = handshake.buffered_bytes() > MAX_PENDING_BYTES;
        self.queue(socket);
        is_full
    }

    /// The earliest timer.
    pub(super) fn deadline(&self) -> Option<MonoTime> {
        let handshake = self.deadlines.peek().map(|Reverse(timer)| timer.at);
        [handshake, self.log_throttled_at]
            .into_iter()
            .flatten()
            .min()
    }
}

impl ShardIo {
    /// Runs handshakes for one time slice. Returns whether more are ready.
    #[inline]
    pub(super) fn run_handshakes(&mut self) -> bool {
        if self.handshakes.ready.is_empty()
            && self.handshakes.deadline().is_none_or(|at| at > self.now)
        {
            return false;
        }
        self.run_ready_handshakes()
    }

    #[inline(never)]
    fn run_ready_handshakes(&mut self) -> bool {
        self.queue_due_handshakes();
        if self
            .handshakes
            .log_throttled_at
            .is_some_and(|at| at <= self.now)
        {
            self.log_throttled();
        }

        let started_at = self.clock.now();
        // The last bytes of a handshake may carry messages, which must wait while the queues to
        // other shards are full.
        while !self.shard.is_congested() {
            let Some(id) = self.handshakes.ready.pop_front() else {
                return false;
            };
            self.advance_handshake(id);
            if self.clock.now().since(started_at) >= TIME_SLICE {
                return !self.handshakes.ready.is_empty();
            }
        }
        false
    }

    fn queue_due_handshakes(&mut self) {
        while let Some(&Reverse(HandshakeTimer {
            at,
            slot,
            generation,
        })) = self.handshakes.deadlines.peek()
        {
            if at > self.now {
                return;
            }
            self.handshakes.deadlines.pop();
            let socket = self.sockets.get(ConnectionId { slot, generation });
            if let Some(socket) = socket
                && socket.handshake().is_some()
            {
                self.handshakes.queue(socket);
            }
        }
    }

    /// Advances a handshake as far as possible.
    pub(super) fn advance_handshake(&mut self, id: ConnectionId) {
        while let Some(step) = self.next_step(id) {
            match step {
                Step::SendInfo(greeting) => self.shard.greet(id, greeting),
                Step::SetPeerAddress(address) => self.shard.set_proxied_address(id, address),
                Step::TlsStarted => {
                    let text = "Starting TLS client connection handshake";
                    self.shard.log(id, Level::Debug, text);
                }
                Step::Open(established) => return self.open_session(id, established),
                Step::Reject(rejection) => return self.reject_handshake(id, rejection),
            }
        }
    }

    /// A handshake's next step, unless it must wait for bytes or for its deadline.
    fn next_step(&mut self, id: ConnectionId) -> Option<Step> {
        let socket = self.sockets.get(id)?;
        socket.is_handshake_queued = false;
        let stages = socket.stages()?;
        let old_deadline = stages.handshake()?.deadline();

        let step = stages.advance(self.now);
        let deadline = stages.handshake()?.deadline();
        if deadline != old_deadline {
            self.handshakes.deadlines.push(Reverse(HandshakeTimer {
                at: deadline,
                slot: id.slot,
                generation: id.generation,
            }));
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

        let (info, rest) = stages.establish(established);
        if let Some(initial_greeting) = greeting {
            self.shard.greet(id, initial_greeting);
        }
        self.shard.open(id, info);

        let has_rest = !rest.is_empty();
        let rest = OwnedBytes::new(rest);
        // Bytes that followed the handshake must still pass through any remaining stages.
        let part = if stages.is_empty() {
            InputPart::Decoded(rest)
        } else {
            self.socket(id).transport.stages = Some(stages);
            self.stages_to_send.push(id);
            InputPart::Received(Received::Copied(rest))
        };
        if has_rest {
            self.queue_first(id, part);
        }
    }

    /// Ends a handshake whose peer has disconnected.
    pub(super) fn abort_handshake(&mut self, id: ConnectionId, end: SocketEnd) {
        if self.socket(id).is_handshake_queued {
            // The pending bytes may still complete the handshake.
            self.advance_handshake(id);
        }
        if self.socket(id).handshake().is_none() {
            return;
        }

        let error = match end {
            SocketEnd::Closed => None,
            SocketEnd::Broken(error) => Some(self.read_error(id, error)),
        };
        if let Some(handshake) = self.socket(id).handshake()
            && let Some(rejection) = handshake.handle_disconnect(error.as_deref())
        {
            self.reject_handshake(id, rejection);
        }
    }

    /// Formats a socket read error as Go does.
    fn read_error(&mut self, id: ConnectionId, error: Errno) -> String {
        let addresses = match (self.socket(id).local_address(), self.shard.endpoint(id)) {
            (Some(local), Some(endpoint)) => format!(" {local}->{}", endpoint.address().address()),
            _ => String::new(),
        };
        format!("read tcp{addresses}: read: {}", go_error(&error.into()))
    }

    fn reject_handshake(&mut self, id: ConnectionId, rejection: Rejection) {
        let cause = rejection.failure();
        let reason = match rejection {
            Rejection::Upgrade(text) => {
                if let Some(endpoint) = self.shard.endpoint(id) {
                    let address = endpoint.address().address();
                    let text = format!("{address} - websocket handshake error: {text}");
                    self.log.push(Record::new(Level::Error, text));
                }
                CloseReason::ProtocolViolation
            }
            Rejection::ProxyHeader(text) => {
                if let Some(endpoint) = self.shard.endpoint(id) {
                    let address = endpoint.address().address();
                    let text =
                        format!("Error reading PROXY protocol header from {address}: {text}");
                    self.log.push(Record::new(Level::Warn, text));
                }
                CloseReason::ProtocolViolation
            }
            Rejection::Throttled => {
                let at = self.now.after(THROTTLE_LOG_INTERVAL);
                self.handshakes.log_throttled_at.get_or_insert(at);
                CloseReason::ConnectionThrottled
            }
            Rejection::TlsTimeout => {
                self.shard.log(id, Level::Debug, "TLS handshake timeout");
                CloseReason::TlsHandshakeFailure
            }
            Rejection::TlsNotStarted(reason) => {
                let text = format!("TLS handshake error: {reason}");
                self.shard.log(id, Level::Error, &text);
                CloseReason::TlsHandshakeFailure
            }
            Rejection::Tls(failure) => {
                if let Some(debug_line) = &failure.debug_line {
                    self.shard.log(id, Level::Debug, debug_line);
                }
                let level = if failure.is_probe {
                    Level::Debug
                } else {
                    Level::Error
                };
                let text = format!("TLS handshake error: {}", failure.text);
                self.shard.log(id, level, &text);
                CloseReason::TlsHandshakeFailure
            }
        };

        self.shard.reject(id, reason, cause);
    }

    fn log_throttled(&mut self) {
        self.handshakes.log_throttled_at = None;
        let policies = self.handshakes.policies.iter();
        let rejected: u64 = policies
            .filter_map(|policy| policy.tls.as_ref())
            .map(|tls| tls.take_rejected_count())
            .sum();
        if rejected > 0 {
            let text = format!("Rejected {rejected} connections due to TLS rate limiting");
            self.log.push(Record::new(Level::Warn, text));
        }
    }
}

//! A shard with its driver and sockets: the state that every step of a turn works on. *Hot path.*
//!
//! Connections start here. `handshakes`, `receiving`, `sending` and `closing` handle the rest of
//! their lifecycle.

use super::closing::Closing;
use super::handshakes::Handshakes;
use super::sending::Staging;
use super::unarmed::Unarmed;
use crate::balance::{Balance, Loads};
use crate::directive::{Accepted, Arrival};
use crate::doorbell::Doorbells;
use crate::driver::buffers::BUFFERS;
use crate::driver::{Driver, Event};
use crate::idle::Activity;
use crate::inbox::Inbox;
use crate::pulse::PumpStats;
use crate::socket::{Socket, Sockets, Transport};
use std::sync::Arc;
use trunkline_base::clock::{Now, WallClock};
use trunkline_base::ids::{ConnectionId, ShardId};
use trunkline_base::limits::{CHORE_STEPS, SEND_BYTES, SEND_BYTES_BEHIND};
use trunkline_base::log::{Level, Record};
use trunkline_os::clock::Clock;
use trunkline_protocols::wire::handshake::{Greeting, Relayed};
use trunkline_protocols::wire::listener::ListenerPolicies;
use trunkline_protocols::wire::stages::Stages;
use trunkline_protocols::wire::websocket::codec::Codec;
use trunkline_shards::shard::Shard;

/// One shard and its I/O state.
#[derive(Debug)]
pub(super) struct ShardIo {
    pub(super) shard: Shard,
    pub(super) driver: Driver,
    pub(super) bells: Doorbells,
    pub(super) clock: Clock,
    /// The time of this turn.
    pub(super) now: Now,
    pub(super) sockets: Sockets,
    /// The connections whose received bytes are waiting for their sessions.
    pub(super) inbox: Inbox,
    pub(super) unarmed: Unarmed,
    /// Input from peers that was reaped after the current drain (a pass over the queues from other
    /// shards) began. It is handled after the drain.
    pub(super) late: Vec<Event>,
    pub(super) handshakes: Handshakes,
    /// Connections whose stages (codecs such as TLS) have bytes of their own to send, or whose
    /// batch was delayed.
    pub(super) stages_to_send: Vec<ConnectionId>,
    pub(super) staging: Staging,
    /// Shared by all WebSocket connections.
    pub(super) codec: Codec,
    pub(super) closing: Closing,
    pub(super) pulse: PumpStats,
    pub(super) activity: Activity,
    /// Set with `placement: pack`.
    pub(super) balance: Option<Balance>,
    /// Bytes received and sent since the shard was last idle.
    pub(super) moved: usize,
    pub(super) log: Vec<Record>,
    pub(super) is_stopping: bool,
}

impl ShardIo {
    pub(super) fn new(
        shard: Shard,
        driver: Driver,
        bells: Doorbells,
        clock: Clock,
        listener_policies: ListenerPolicies,
        loads: Option<Loads>,
    ) -> ShardIo {
        let id = shard.id();
        ShardIo {
            shard,
            driver,
            bells,
            clock,
            now: Now::ZERO,
            sockets: Sockets::default(),
            inbox: Inbox::default(),
            unarmed: Unarmed::default(),
            late: Vec::new(),
            handshakes: Handshakes::new(listener_policies),
            stages_to_send: Vec::new(),
            staging: Staging::default(),
            codec: Codec::default(),
            closing: Closing::default(),
            pulse: PumpStats::default(),
            activity: Activity::default(),
            balance: loads.map(|loads| Balance::new(id, loads)),
            moved: 0,
            log: Vec::new(),
            is_stopping: false,
        }
    }

    #[inline]
    pub(super) fn id(&self) -> ShardId {
        self.shard.id()
    }

    pub(super) fn begin_turn(&mut self) {
        self.now = self.clock.now();
        self.pulse.turn_begins(self.now);
        self.shard.set_now(self.now);
        self.shard.grant(CHORE_STEPS);
        let send_bytes = if self.shard.is_behind_with_sends() {
            SEND_BYTES_BEHIND
        } else {
            SEND_BYTES
        };
        self.shard.grant_sends(send_bytes);
        self.codec.begin_turn();
        self.stages_to_send.append(&mut self.staging.next_turn);
    }

    /// Registers the shard's doorbell with the driver.
    pub(super) fn arm_doorbell(&mut self) {
        self.driver.listen(self.bells.eventfd(self.id()));
    }

    /// Processes what the other shards have pushed so far. If the budget runs out, the next turn
    /// continues.
    pub(super) fn drain_lanes(&mut self) {
        // Read the clock instead of using the turn's time: whatever caused the reaped bytes must be
        // drained before them, and may have been pushed after the turn began.
        let clock = self.clock;
        self.shard.begin_drain(|| clock.now());
        // The shard's time must be no earlier than its input. Otherwise, a process that was
        // suspended after the turn began would use a stale time, and could serve requests that
        // arrived during the suspension under an expired lease.
        self.now = clock.now();
        self.shard.set_now(self.now);
        if let Some(wall) = clock.stepped(self.shard.wall_clock(), self.now) {
            self.follow_clock(wall);
        }
        while self.shard.drain_next() {
            self.flush_heavy();
        }
    }

    /// Handles a step of the system clock. Each shard detects it independently, and the first shard
    /// logs it.
    #[cold]
    fn follow_clock(&mut self, wall: WallClock) {
        let before = self.shard.wall_clock();
        self.shard.set_wall_clock(wall);
        self.bells.wake_all();
        let seconds = wall.distance(before).as_secs_f64();
        if self.id() == ShardId(0) && seconds >= 1.0 {
            let way = if wall > before {
                "forwards"
            } else {
                "backwards"
            };
            let text = format!("The system clock has stepped {way} by {seconds:.0}s");
            self.log.push(Record::new(Level::Warn, text));
        }
    }

    /// Defers input from peers until an unfinished drain completes, because the input may depend on
    /// messages that the drain has yet to deliver.
    pub(super) fn defer_late_events(&mut self, events: &mut Vec<Event>) {
        if self.shard.defers_input() {
            self.late.extend(events.extract_if(.., Event::is_of_peer));
        } else if !self.late.is_empty() {
            // Handle the deferred events first, then the new ones.
            self.late.append(events);
            std::mem::swap(events, &mut self.late);
        }
    }

    /// Runs the timers and background jobs that are due.
    pub(super) fn run_timers(&mut self) {
        let deadline = self.shard.deadline();
        if deadline.is_some_and(|deadline| deadline <= self.now) {
            self.shard.run_timers();
            self.shard.run_chores();
        }
    }

    /// Whether the next turn has work that it can start immediately.
    pub(super) fn has_more_work(&self) -> bool {
        let can_go_on = self.wants_room() && !self.shard.is_congested();
        // A connection that closed after the last flush may have resumed a paused publisher, and so
        // produced new output.
        let has_staged = !self.stages_to_send.is_empty() || !self.staging.next_turn.is_empty();
        let can_send = self.shard.has_output() || has_staged;
        let has_output = can_send && self.shard.may_send() || self.shard.has_effects();
        // While the drain is waiting for another shard's messages, deferred events are not work
        // yet. That shard rings the doorbell when it pushes them.
        let has_late = !self.late.is_empty() && !self.shard.defers_input();
        let is_draining = self.shard.is_draining() || has_late;
        // Receives that this turn left unarmed cannot wake the shard, so another turn must arm
        // them.
        let has_buffers = self.late.is_empty() && self.inbox.lent() < usize::from(BUFFERS);
        let can_rearm = !self.unarmed.is_empty() && has_buffers;
        can_go_on || has_output || is_draining || can_rearm || self.closing.has_more()
    }

    /// Whether there is work that needs free space on the lanes.
    pub(super) fn wants_room(&self) -> bool {
        !self.inbox.is_empty() || self.shard.has_chores()
    }

    /// Starts an accepted connection.
    pub(super) fn adopt(&mut self, arrival: Arrival) {
        if self.is_stopping {
            self.bells.count_departure(self.id());
            return;
        }
        let Arrival {
            accepted:
                Accepted {
                    socket,
                    listener,
                    origin,
                    relayed,
                },
            number,
            is_welcome,
        } = arrival;
        let policy = self.handshakes.policy(listener);
        let has_stages = policy.has_stages() && relayed.is_none();
        let kind = policy.connection_type();
        // A plain client's session starts at once. Any other is only admitted, and opened after its
        // handshake.
        let id = match (is_welcome, has_stages || relayed.is_some()) {
            (true, false) => self.shard.connect(number, origin),
            (true, true) => self.shard.admit(number, origin, kind),
            (false, _) => {
                let greeting = policy.refusal_greeting();
                self.shard.reject_over_limit(number, origin, kind, greeting)
            }
        };
        let mut transport = Transport::new(socket);
        if let Some(Relayed { facts, framing }) = relayed.filter(|_| is_welcome).map(|one| *one) {
            transport.stages = framing.map(|framing| Box::new(Stages::relayed(framing)));
            self.shard.greet(
                id,
                Greeting {
                    tls: policy.tls_offer(),
                    is_leaf: facts.introduction.as_ref().is_some_and(|it| it.is_leaf),
                    is_mqtt: facts.introduction.as_ref().is_some_and(|it| it.is_mqtt),
                    keeps_frames: facts
                        .introduction
                        .as_ref()
                        .is_some_and(|it| it.keeps_frames),
                    ..Greeting::PLAIN
                },
            );
            self.shard.open(id, facts);
        } else if is_welcome && has_stages {
            transport.stages = Some(Box::new(Stages::new(Arc::clone(policy))));
        }
        let socket = self.sockets.insert(id, transport);
        if is_welcome {
            socket.is_receiving = true;
            self.driver.receive(socket.descriptor(), id);
            if has_stages {
                self.handshakes.queue(socket);
            }
        }
    }

    /// The socket of a connection that is known to have one.
    #[inline]
    pub(super) fn socket(&mut self, id: ConnectionId) -> &mut Socket {
        socket_of(&mut self.sockets, id)
    }
}

/// Like `ShardIo::socket`, for use while other fields are borrowed.
#[inline]
pub(super) fn socket_of(sockets: &mut Sockets, id: ConnectionId) -> &mut Socket {
    match sockets.get(id) {
        Some(socket) => socket,
        None => unreachable!("a socket stays until it has nothing left and is closed"),
    }
}

//! A shard with its driver and sockets: the state that every step of a turn works on. *Hot path.*
//!
//! Connections start here. `handshakes`, `receiving`, `sending` and `closing` handle the rest of
//! their lifecycle.

use super::closing::Closing;
use super::handshakes::Handshakes;
use super::sending::Staging;
use super::unarmed::RearmQueue;
use crate::balance::{Balancer, Loads};
use crate::directive::{Accepted, NewConnection};
use crate::doorbell::Doorbells;
use crate::driver::buffers::BUFFER_COUNT;
use crate::driver::{Driver, Event};
use crate::idle::Activity;
use crate::inbox::Inbox;
use crate::pulse::PumpStats;
use crate::socket::{Socket, Sockets, Transport};
use std::sync::Arc;
use trunkline_base::clock::{MonoTime, WallClock};
use trunkline_base::ids::{ConnectionId, ShardId};
use trunkline_base::limits::{JOB_STEPS, SEND_BYTES, SEND_BYTES_BACKLOGGED};
use trunkline_base::log::{Level, Record};
use trunkline_os::clock::Clock;
use trunkline_protocols::wire::handshake::{Greeting, RelayedHandshake};
use trunkline_protocols::wire::listener::ListenerPolicies;
use trunkline_protocols::wire::stages::Stages;
use trunkline_protocols::wire::websocket::codec::Codec;
use trunkline_shards::shard::Shard;

/// One shard and its I/O state.
#[derive(Debug)]
pub(super) struct ShardIo {
    pub(super) shard: Shard,
    pub(super) driver: Driver,
    pub(super) doorbells: Doorbells,
    pub(super) clock: Clock,
    /// The time of this turn.
    pub(super) now: MonoTime,
    pub(super) sockets: Sockets,
    /// The connections whose received bytes are waiting for their sessions.
    pub(super) inbox: Inbox,
    pub(super) rearm_queue: RearmQueue,
    /// Input from peers that was reaped after the current drain (a pass over the queues from other
    /// shards) began. It is handled after the drain.
    pub(super) deferred_events: Vec<Event>,
    pub(super) handshakes: Handshakes,
    /// Connections whose stages (codecs such as TLS) have bytes of their own to send, or whose
    /// batch was delayed.
    pub(super) stages_to_send: Vec<ConnectionId>,
    pub(super) staging: Staging,
    /// Shared by all WebSocket connections.
    pub(super) codec: Codec,
    pub(super) closing: Closing,
    pub(super) stats: PumpStats,
    pub(super) activity: Activity,
    /// Set with `placement: pack`.
    pub(super) balancer: Option<Balancer>,
    /// Bytes received and sent since the shard was last idle.
    pub(super) bytes_since_idle: usize,
    pub(super) log: Vec<Record>,
    pub(super) is_stopping: bool,
}

impl ShardIo {
    pub(super) fn new(
        shard: Shard,
        driver: Driver,
        doorbells: Doorbells,
        clock: Clock,
        listener_policies: ListenerPolicies,
        loads: Option<Loads>,
    ) -> ShardIo {
        let id = shard.id();
        ShardIo {
            shard,
            driver,
            doorbells,
            clock,
            now: MonoTime::ZERO,
            sockets: Sockets::default(),
            inbox: Inbox::default(),
            rearm_queue: RearmQueue::default(),
            deferred_events: Vec::new(),
            handshakes: Handshakes::new(listener_policies),
            stages_to_send: Vec::new(),
            staging: Staging::default(),
            codec: Codec::default(),
            closing: Closing::default(),
            stats: PumpStats::default(),
            activity: Activity::default(),
            balancer: loads.map(|loads| Balancer::new(id, loads)),
            bytes_since_idle: 0,
            log: Vec::new(),
            is_stopping: false,
        }
    }

    #[inline]
    pub(super) fn id(&self) -> ShardId {
        self.shard.id()
    }

    pub(super) fn start_turn(&mut self) {
        self.now = self.clock.now();
        self.stats.start_turn(self.now);
        self.shard.set_now(self.now);
        self.shard.set_budget(JOB_STEPS);
        let send_bytes = if self.shard.is_behind_with_sends() {
            SEND_BYTES_BACKLOGGED
        } else {
            SEND_BYTES
        };
        self.shard.set_send_budget(send_bytes);
        self.codec.start_turn();
        self.stages_to_send.append(&mut self.staging.next_turn);
    }

    /// Registers the shard's doorbell with the driver.
    pub(super) fn arm_doorbell(&mut self) {
        self.driver
            .watch_doorbell(self.doorbells.eventfd(self.id()));
    }

    /// Processes what the other shards have pushed so far. If the budget runs out, the next turn
    /// continues.
    pub(super) fn drain_lanes(&mut self) {
        // Read the clock instead of using the turn's time: whatever caused the reaped bytes must be
        // drained before them, and may have been pushed after the turn began.
        let clock = self.clock;
        self.shard.start_drain(|| clock.now());

        // The shard's time must be no earlier than its input. Otherwise, a process that was
        // suspended after the turn began would use a stale time, and could serve requests that
        // arrived during the suspension under an expired lease.
        self.now = clock.now();
        self.shard.set_now(self.now);
        if let Some(wall) = clock.detect_step(self.shard.wall_clock(), self.now) {
            self.handle_clock_step(wall);
        }

        while self.shard.drain_next() {
            self.flush_heavy();
        }
    }

    /// Handles a step of the system clock. Each shard detects it independently, and the first shard
    /// logs it.
    #[cold]
    fn handle_clock_step(&mut self, wall: WallClock) {
        let old_wall = self.shard.wall_clock();
        self.shard.set_wall_clock(wall);
        self.doorbells.wake_all();
        let seconds = wall.distance(old_wall).as_secs_f64();
        if self.id() == ShardId(0) && seconds >= 1.0 {
            let direction = if wall > old_wall {
                "forwards"
            } else {
                "backwards"
            };
            let text = format!("The system clock has stepped {direction} by {seconds:.0}s");
            self.log.push(Record::new(Level::Warn, text));
        }
    }

    /// Defers input from peers until an unfinished drain completes, because the input may depend on
    /// messages that the drain has yet to deliver.
    pub(super) fn defer_late_events(&mut self, events: &mut Vec<Event>) {
        if self.shard.defers_input() {
            self.deferred_events
                .extend(events.extract_if(.., Event::is_peer_input));
        } else if !self.deferred_events.is_empty() {
            // Handle the deferred events first, then the new ones.
            self.deferred_events.append(events);
            std::mem::swap(events, &mut self.deferred_events);
        }
    }

    /// Runs the timers and background jobs that are due.
    pub(super) fn run_timers(&mut self) {
        let deadline = self.shard.deadline();
        if deadline.is_some_and(|deadline| deadline <= self.now)
            && !self.shard.has_unread_announcements()
        {
            self.shard.run_timers();
            self.shard.run_jobs();
        }
    }

    /// Whether the next turn has work that it can start immediately.
    pub(super) fn has_more_work(&self) -> bool {
        let can_release = self.inbox.has_held() && self.shard.flood_weight() == 0;
        let can_continue = (self.needs_lane_space() || can_release) && !self.shard.is_congested();

        // A connection that closed after the last flush may have resumed a paused publisher, and so
        // produced new output.
        let has_staged = !self.stages_to_send.is_empty() || !self.staging.next_turn.is_empty();
        let can_send = self.shard.has_output() || has_staged;
        let has_output = can_send && self.shard.may_send() || self.shard.has_effects();

        // While the drain is waiting for another shard's messages, deferred events are not work
        // yet. That shard rings the doorbell when it pushes them.
        let has_deferred = !self.deferred_events.is_empty() && !self.shard.defers_input();
        let is_draining = self.shard.is_draining() || has_deferred;

        // Receives that this turn left unarmed cannot wake the shard, so another turn must arm
        // them.
        let has_buffers = self.deferred_events.is_empty()
            && self.inbox.buffer_count() < usize::from(BUFFER_COUNT);
        let can_rearm = !self.rearm_queue.is_empty() && has_buffers;

        can_continue || has_output || is_draining || can_rearm || self.closing.has_more()
    }

    /// Whether there is work that needs free space on the lanes.
    pub(super) fn needs_lane_space(&self) -> bool {
        !self.inbox.is_empty() || self.shard.has_jobs()
    }

    /// Starts an accepted connection.
    pub(super) fn adopt(&mut self, connection: NewConnection) {
        if self.is_stopping {
            self.doorbells.count_departure(self.id());
            return;
        }

        let NewConnection {
            accepted:
                Accepted {
                    socket,
                    listener,
                    origin,
                    relayed,
                },
            number,
            is_within_limit,
        } = connection;
        let policy = self.handshakes.policy(listener);
        let has_stages = policy.has_stages() && relayed.is_none();
        let kind = policy.connection_type();

        // A plain client's session starts at once. Any other is only admitted, and opened after its
        // handshake.
        let id = match (is_within_limit, has_stages || relayed.is_some()) {
            (true, false) => self.shard.connect(number, origin),
            (true, true) => self.shard.admit(number, origin, kind),
            (false, _) => {
                let greeting = policy.rejection_greeting();
                self.shard.reject_over_limit(number, origin, kind, greeting)
            }
        };

        // Set up the stages. A relayed connection has already completed its handshake.
        let mut transport = Transport::new(socket);
        if is_within_limit && let Some(relayed) = relayed {
            let RelayedHandshake { info, framing } = *relayed;
            let upgrade = info.websocket.as_ref();
            transport.stages = framing.map(|framing| Box::new(Stages::relayed(framing)));
            self.shard.greet(
                id,
                Greeting {
                    tls: policy.tls_offer(),
                    is_leaf: upgrade.is_some_and(|upgrade| upgrade.is_leaf),
                    is_mqtt: upgrade.is_some_and(|upgrade| upgrade.is_mqtt),
                    disable_s2: upgrade.is_some_and(|upgrade| upgrade.disable_s2),
                    ..Greeting::PLAIN
                },
            );
            self.shard.open(id, info);
        } else if is_within_limit && has_stages {
            transport.stages = Some(Box::new(Stages::new(Arc::clone(policy))));
        }

        let socket = self.sockets.insert(id, transport);
        if is_within_limit {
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

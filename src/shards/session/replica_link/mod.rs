//! The session of a replica link, which carries streams' Raft frames between this shard and one
//! shard of another server. *Hot path.*
//!
//! Streams of any account write to the link while their hosts run, so the link's `Channel` lives
//! in the shard's [`ReplicaLinks`]. The session only reads, pings and closes.
//!
//! | file | contents |
//! |---|---|
//! | `table` | a shard's links, and the choice of path for each frame |
//! | `placements` | which shard hosts which stream, here and on other servers |
//! | `watchdog` | detects a link that the network has silently dropped |
//!
//! The router is unaware of these links, and the monitor does not list them.

mod placements;
mod table;
mod watchdog;

use super::close::CloseReason;
use super::endpoint::Endpoint;
use super::role::{CloseInfo, Context, Handled, Role};
use super::route::SendQueue;
use super::settings::Settings;
use bytes::Bytes;
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::{AccountId, ConnectionId, Slot};
use trunkline_base::log::Level;
use trunkline_base::peer_address::PeerAddress;
use trunkline_consensus::PeerLiveness;
use trunkline_consensus::link::Sink;
use trunkline_routing::links::{LinkEvent, LinkFamily, ReplicaLinkInfo};
use trunkline_routing::router::Outboxes;
use watchdog::{LinkHealth, Timeouts, Watchdog};

pub use table::{ReplicaLinkCounts, ReplicaLinks};

#[derive(Debug)]
pub struct ReplicaLink {
    endpoint: Endpoint,
    server_name: String,
    liveness: PeerLiveness,
    watchdog: Watchdog,
    ping_at: MonoTime,
    /// Number of ping intervals that have ended since the last byte was received.
    silent_intervals: u32,
}

/// The outbox of a link, which is limited by its channel instead of `max_pending`.
struct Outbox<'a>(&'a mut Outboxes, Slot);

impl Sink for Outbox<'_> {
    #[inline]
    fn write(&mut self, write: impl FnOnce(&mut Vec<u8>)) {
        self.0.write_paced(self.1, write, None);
    }

    fn write_shared(&mut self, bytes: Bytes) {
        self.0.write_paced(self.1, |_| {}, Some(bytes));
    }

    #[inline]
    fn pending(&self) -> usize {
        self.0.pending(self.1)
    }
}

impl ReplicaLink {
    /// Creates a link whose outbox is open. Frames use it immediately.
    pub(super) fn new(
        id: ConnectionId,
        info: ReplicaLinkInfo,
        context: &mut Context<'_>,
    ) -> ReplicaLink {
        let now = context.now;
        let settings = context.settings;
        let memory_budget = settings.capacity.replication.limit();
        let timer = context
            .requests
            .replica_links
            .add(id, &info, memory_budget, now);

        let address = PeerAddress::Network(info.address);
        let endpoint = Endpoint {
            link: Some(LinkFamily::Routes),
            ..Endpoint::new(id, info.link.number, address, now)
        };
        let name = &info.server_name;
        let shard = info.remote_shard.0;
        let text = format!("Replica link created to shard {shard} of {name:?}");
        context.log.debug(|| endpoint.log_line(&text));

        ReplicaLink {
            endpoint,
            liveness: settings.capacity.liveness.handle_for(name),
            watchdog: Watchdog::new(timer),
            server_name: info.server_name,
            ping_at: now.after(settings.routes.ping_interval),
            silent_intervals: 0,
        }
    }

    pub(crate) fn handle_send_queue(&mut self, queue: SendQueue) {
        self.watchdog.handle_send_queue(queue);
    }

    /// Checks the link for silence. A firewall may drop one connection to a server, and keep the
    /// others.
    fn check_silence(&mut self, context: &mut Context<'_>) -> Handled {
        let id = self.endpoint.id;
        let now = context.now;
        let options = context.settings.options.jetstream.as_ref();
        let timeouts = Timeouts {
            unreachable: options.map_or(Duration::MAX, |options| options.unreachable_timeout),
            silent: options.map_or(Duration::MAX, |options| options.peer_timeout),
        };

        let are_heartbeats_late = self.liveness.is_late(now);
        match self.watchdog.check(are_heartbeats_late, timeouts, now) {
            LinkHealth::Alive => {}
            LinkHealth::Silent => {
                let links = &mut context.requests.replica_links;
                links.ping(id, &mut context.router.outboxes);
                context.requests.send_queue_probes.push(id);
            }
            LinkHealth::Lost => return Err(CloseReason::StaleConnection),
        }
        Ok(())
    }
}

impl Role for ReplicaLink {
    fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    fn endpoint_mut(&mut self) -> &mut Endpoint {
        &mut self.endpoint
    }

    /// The link serves all accounts, and counts towards the limits of none.
    fn account(&self) -> AccountId {
        AccountId::GLOBAL
    }

    fn receive(&mut self, bytes: &[u8], context: &mut Context<'_>) -> Result<usize, CloseReason> {
        self.silent_intervals = 0;
        self.watchdog.record_received();
        self.liveness.record_bytes(context.now);

        let links = &mut context.requests.replica_links;
        let id = self.endpoint.id;
        let consumed = links
            .receive(id, bytes, &self.liveness, context.router, context.now)
            .map_err(|_| CloseReason::ProtocolViolation)?;
        context
            .router
            .charge(consumed / cost::COPIED_BYTES_PER_STEP);
        Ok(consumed)
    }

    fn deadline(&self) -> MonoTime {
        self.ping_at.min(self.watchdog.check_at())
    }

    fn tick(&mut self, context: &mut Context<'_>) -> Handled {
        if self.watchdog.check_at() <= context.now {
            self.check_silence(context)?;
        }
        if self.ping_at > context.now {
            return Ok(());
        }

        let settings = &context.settings.routes;
        if self.silent_intervals > settings.ping_max {
            return Err(CloseReason::StaleConnection);
        }

        // Ping only a link that has been silent for a whole interval, unless `ping_max` allows no
        // silent interval.
        if self.silent_intervals > 0 || settings.ping_max == 0 {
            let links = &mut context.requests.replica_links;
            links.ping(self.endpoint.id, &mut context.router.outboxes);
        }
        self.silent_intervals += 1;
        self.ping_at = context.now.after(settings.ping_interval);
        Ok(())
    }

    /// No deadline, since pings detect a server that has stopped reading.
    fn write_deadline(&self, _settings: &Settings) -> Option<Duration> {
        None
    }

    fn end(&mut self, ending: CloseInfo<'_>, context: &mut Context<'_>) -> bool {
        let reason = ending.reason;
        let requests = &mut *context.requests;
        requests.replica_links.remove(self.endpoint.id, context.now);
        let was_silent = reason.is_unresponsive();
        let event = LinkEvent::Ended { was_silent };
        requests.links.push((self.endpoint.number, event));

        let name = &self.server_name;
        let text = format!("Replica link closed: {reason} - Remote: {name}");
        if was_silent || reason == CloseReason::ProtocolViolation {
            context.log.add(Level::Warn, self.endpoint.log_line(&text))
        } else {
            context.log.debug(|| self.endpoint.log_line(&text))
        }
        true
    }
}

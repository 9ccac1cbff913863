//! An *uplink* is the state shared by an account's MQTT agent on this shard and its connections: a
//! channel to each of their account's session stores. The *agent* is the session that talks to the
//! stores for those connections. A channel's *generation* ends when the channel is reset. *Hot
//! path* of QoS 1 and 2.
//!
//! Invariants
//! - Requests are queued while their channel is not open. They are discarded when its generation
//!   ends, except for leave requests.
//! - A channel that is not open has sent nothing.

use super::cut_off::Outage;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::{AccountId, ConnectionId, Slot};
use trunkline_mqtt::channel::{Channel, FrameKind, generation_of};
use trunkline_mqtt::layout::{StoreSet, store_indexes, stores_below};
use trunkline_mqtt::lease::{Lease, QueueMatch};
use trunkline_mqtt::records::{Added, AgentUpdate, Layout, Record, Request, to_bytes};
use trunkline_protocols::protocol::mqtt::envelope::Envelope;
use trunkline_routing::interest::{CacheHint, Scope};
use trunkline_routing::lanes::Pause;
use trunkline_routing::router::{Router, Sender};

/// Number of bytes sent to one store after which the others get a heartbeat. On a slow link, they
/// would otherwise receive nothing from the agent until all those bytes had passed.
pub(super) const HEARTBEAT_INTERVAL_BYTES: u64 = 64 << 10;
/// The approximate number of large frames that one store can have in flight.
const MAX_LARGE_FRAMES_PER_STORE: usize = 64;

/// Number of rejected attempts to create the stream after which devices stop waiting for it. A
/// cluster that is still starting may reject one.
const MAX_CREATE_REJECTIONS: u32 = 2;

/// The set of only the first store, at which a new connection claims its session.
pub(super) const FIRST_STORE: StoreSet = 1;

/// The uplinks of a shard.
#[derive(Debug, Default)]
pub struct Uplinks {
    pub(crate) by_account: BTreeMap<AccountId, Uplink>,
    /// The accounts whose uplinks have pending work.
    pub(crate) due: VecDeque<AccountId>,
    /// Buffers for the subject, the headers and the tail of a published message.
    pub(in crate::session) scratch: [Vec<u8>; 3],
}

#[derive(Debug)]
pub(crate) struct Uplink {
    pub(crate) agent: Option<ConnectionId>,
    /// The layout (the number of stores, and which topics each holds) that the first session store
    /// last reported.
    pub(super) layout: Layout,
    /// Indexed by store.
    pub(crate) stores: Vec<StoreChannel>,
    /// Incremented for each new channel to any store.
    pub(super) generation: u64,
    /// Lets the agent acknowledge messages that no queue wants. Granted by the first store, which
    /// knows all filters.
    pub(crate) lease: Lease,
    /// Caches the router's last lookup of the lease's liveness subject. A subscriber there shows
    /// that the granting store is running.
    lease_cache_hint: CacheHint,
    pub(crate) outage: Outage,
    pub(crate) is_due: bool,
    /// A cursor over the connections that must be notified of a new generation, a rejection or a
    /// cut-off.
    pub(crate) notify_cursor: Option<Slot>,
    pub(in crate::session) connection_count: usize,
    /// Number of consecutive times that JetStream rejected the creation of a stream.
    pub(super) create_rejections: u32,
    /// The connections that are not read from until no channel is congested.
    pub(super) throttled: Vec<Sender>,
    /// Why a stream could not be created.
    pub(in crate::session) last_error: String,
}

/// The agent's end of the channel to one session store.
#[derive(Debug, Default)]
pub(crate) struct StoreChannel {
    pub(crate) channel: Channel,
    pub(crate) has_events: bool,
    /// Whether the store has responded on this channel, and when it last did.
    pub(super) is_open: bool,
    pub(super) received_at: MonoTime,
    /// How long the agent has run without receiving anything from the store.
    pub(super) silence: Duration,
    /// Number of large frames that were credited to this store as signs of life since its own last
    /// frame.
    pub(super) credited_frames: usize,
    /// See [`HEARTBEAT_INTERVAL_BYTES`].
    pub(super) bytes_since_heartbeats: u64,
    /// When the agent next sends a heartbeat, or tries to open the channel.
    pub(super) next_tick_at: MonoTime,
    /// The backoff after the last attempt to open the channel.
    pub(super) backoff: Duration,
    pub(super) may_create_at: MonoTime,
    /// The store's subject. Empty until the first frame is sent.
    pub(super) subject: String,
    pub(super) cache_hint: CacheHint,
    /// The unconfirmed `Leave` requests, each with the channel offset at which it ends.
    pub(super) leave_requests: VecDeque<(u64, Box<[u8]>)>,
    /// While the server is cut off, the number of leave requests whose wills have been handled.
    pub(super) leave_requests_seen: usize,
}

impl Uplinks {
    pub(crate) fn connections(&self) -> usize {
        self.by_account
            .values()
            .map(|uplink| uplink.connection_count)
            .sum()
    }

    #[inline]
    pub(in crate::session) fn get_or_create(&mut self, account: AccountId) -> &mut Uplink {
        self.by_account.entry(account).or_default()
    }

    /// Returns the uplink of an account, and schedules it for processing.
    #[inline]
    pub(crate) fn schedule(&mut self, account: AccountId) -> &mut Uplink {
        let uplink = self.by_account.entry(account).or_default();
        if !std::mem::replace(&mut uplink.is_due, true) {
            self.due.push_back(account);
        }
        uplink
    }
}

impl StoreChannel {
    /// Number of bytes that the store has not confirmed yet.
    pub(super) fn unconfirmed_bytes(&self) -> u64 {
        self.channel.end_offset() - self.channel.confirmed()
    }

    fn send_leave(&mut self, request: &Request<'_>) {
        let mut sent = *request;
        if self.is_open
            && let Request::Leave { requested_at, .. } = &mut sent
        {
            // This server's timestamp is only used if the leave request has to wait.
            *requested_at = Added(0);
        }
        self.channel.push(&sent);
        self.leave_requests
            .push_back((self.channel.end_offset(), to_bytes(request)));
    }
}

impl Default for Uplink {
    fn default() -> Uplink {
        Uplink {
            agent: None,
            layout: Layout::ONE,
            stores: vec![StoreChannel::default()],
            generation: 0,
            lease: Lease::default(),
            lease_cache_hint: CacheHint::default(),
            outage: Outage::default(),
            is_due: false,
            notify_cursor: None,
            connection_count: 0,
            create_rejections: 0,
            throttled: Vec::new(),
            last_error: String::new(),
        }
    }
}

impl Uplink {
    /// The ID by which session stores identify the agent.
    pub(super) fn agent_id(&self) -> u64 {
        self.stores[0].channel.agent
    }

    #[inline]
    pub(crate) fn store(&mut self, index: u8) -> &mut StoreChannel {
        &mut self.stores[usize::from(index)]
    }

    /// The store of a topic, as a set.
    #[inline]
    pub(in crate::session) fn stores_of(&self, subject: &[u8]) -> StoreSet {
        1 << self.layout.store_of(subject)
    }

    #[inline]
    pub(in crate::session) fn push(&mut self, stores: StoreSet, request: &Request<'_>) {
        store_indexes(stores).for_each(|index| self.store(index).channel.push(request));
    }

    /// Sends a connection's final request to all stores, and again on later channels until it is
    /// confirmed.
    pub(super) fn send_leave(&mut self, request: &Request<'_>) {
        for store in &mut self.stores {
            store.send_leave(request);
        }
    }

    /// Whether all stores have responded on their channels.
    #[inline]
    pub(super) fn is_open(&self) -> bool {
        self.stores.iter().all(|store| store.is_open)
    }

    #[inline]
    pub(in crate::session) fn is_congested(&self) -> bool {
        self.stores.iter().any(|store| store.channel.is_congested())
    }

    /// The subjects and heartbeats of the other open stores, if heartbeats may become due while the
    /// queued bytes are sent to the store with this index.
    pub(super) fn heartbeats_for_other_stores(&self, index: u8) -> Vec<(String, Vec<u8>)> {
        let target = &self.stores[usize::from(index)];
        if target.bytes_since_heartbeats + target.unconfirmed_bytes() < HEARTBEAT_INTERVAL_BYTES {
            return Vec::new();
        }

        let mut heartbeats = Vec::new();
        for (store, store_index) in self.stores.iter().zip(0..) {
            if store.is_open && store_index != index {
                let frame = store.channel.control_frame(FrameKind::Heartbeat);
                heartbeats.push((store.subject.clone(), frame));
            }
        }
        heartbeats
    }

    /// Counts a large frame as a sign of life from all stores. On a slow link, their responses
    /// queue behind such frames.
    pub(super) fn credit_large_frame(&mut self, now: MonoTime) {
        let max_frames = MAX_LARGE_FRAMES_PER_STORE * self.stores.len();
        for store in &mut self.stores {
            if store.credited_frames < max_frames {
                store.received_at = now;
                store.credited_frames += 1;
            }
        }
    }

    /// The earliest of the times at which each store last sent something.
    pub(super) fn oldest_received_at(&self) -> MonoTime {
        let times = self.stores.iter().map(|store| store.received_at);
        times.min().expect("an uplink has at least one store")
    }

    /// The stores whose channels are newer than this generation.
    pub(super) fn reset_since(&self, generation: u64) -> StoreSet {
        let is_newer = |index: &u8| {
            self.stores[usize::from(*index)].channel.generation > generation_of(generation, *index)
        };
        store_indexes(self.layout.all_stores())
            .filter(is_newer)
            .map(|index| 1 << index)
            .sum()
    }

    /// Abandons the channel to a store, and starts its next generation.
    pub(super) fn reset(&mut self, index: u8) {
        self.generation += 1;
        let channel = Channel::new(self.agent_id(), generation_of(self.generation, index));
        let store = self.store(index);
        store.channel = channel;
        store.is_open = false;
        store.leave_requests_seen = 0;
        store.backoff = Duration::ZERO;
        store.next_tick_at = MonoTime::ZERO;

        for (_, bytes) in std::mem::take(&mut store.leave_requests) {
            let request = Request::read(&mut &bytes[..]).expect("this agent encoded the request");
            store.send_leave(&request);
        }

        if index == 0 {
            self.lease.end();
        }
        self.notify_connections();
    }

    /// Creates channels to the stores of a new layout. Queued requests that no connection will
    /// repeat are migrated. Returns the number of bytes scanned.
    pub(super) fn change_layout(&mut self, layout: Layout) -> u64 {
        for index in store_indexes(self.layout.all_stores()) {
            if self.store(index).is_open {
                self.reset(index);
            }
        }

        self.generation += 1;
        let agent_id = self.agent_id();
        let generation = self.generation;
        let new = store_indexes(layout.all_stores()).map(|index| StoreChannel {
            channel: Channel::new(agent_id, generation_of(generation, index)),
            ..StoreChannel::default()
        });
        let old_stores = std::mem::replace(&mut self.stores, new.collect());
        let old_layout = std::mem::replace(&mut self.layout, layout);

        let bytes = old_stores.iter().map(StoreChannel::unconfirmed_bytes).sum();
        for (store, index) in old_stores.into_iter().zip(0..) {
            self.migrate_requests(store, old_layout, index);
        }
        self.notify_connections();
        bytes
    }

    fn migrate_requests(&mut self, store: StoreChannel, old_layout: Layout, index: u8) {
        let token_of = |(_, bytes): &(u64, Box<[u8]>)| match Request::read(&mut &bytes[..]) {
            Some(Request::Leave { token, .. }) => token,
            _ => unreachable!("only farewells are kept"),
        };
        let departed_tokens: BTreeSet<u64> = store.leave_requests.iter().map(token_of).collect();

        let layout = self.layout;
        // Every old store got its own copy of a claim or leave request. The added stores get the
        // copy that was queued for the will's store, because only that copy records whether the
        // will was published.
        let successor_stores = |will: Option<&[u8]>| {
            let extra_stores = if will.map_or(0, |subject| old_layout.store_of(subject)) == index {
                !stores_below(old_layout.count)
                    | will.map_or(0, |subject| 1 << layout.store_of(subject))
            } else {
                0
            };
            (extra_stores | 1 << index) & layout.all_stores()
        };

        let mut unsent = store.channel.into_unsent();
        while let Some(mut bytes) = unsent.next_record() {
            let request = Request::read(&mut bytes).expect("this agent encoded the request");
            match request {
                Request::Inject { content, .. } | Request::Retain { content, .. } => {
                    self.push(self.stores_of(content.subject), &request);
                }
                Request::Publish {
                    content,
                    requested_at,
                    ..
                } if Envelope::read(content.headers).qos == 0 => {
                    let retain = Request::Retain {
                        content,
                        requested_at,
                    };
                    self.push(self.stores_of(content.subject), &retain);
                }
                // A connection that came and went while the server was cut off.
                Request::Claim {
                    claim,
                    partitioned_since,
                } if partitioned_since.0 != 0 && departed_tokens.contains(&claim.token) => {
                    let stores = successor_stores(claim.will.map(|will| will.content.subject));
                    self.push(stores, &request);
                }
                Request::Leave { will, .. } => {
                    // A leave request that cancels a will does not say which store held that will.
                    let new_stores = !stores_below(old_layout.count) & layout.all_stores();
                    let cancel_stores = will.map_or(new_stores, |_| 0);
                    let stores = successor_stores(will.map(|will| will.content.subject));
                    for successor in store_indexes(stores | cancel_stores) {
                        self.store(successor).send_leave(&request);
                    }
                }
                _ => {}
            }
        }
    }

    /// Stops reading from a connection, until it lifts the throttle itself or the channels are no
    /// longer congested.
    pub(in crate::session) fn throttle(&mut self, sender: Sender, router: &mut Router) {
        router.outboxes.pause(sender, Pause::Throttled);
        if self.is_congested() && self.throttled.last() != Some(&sender) {
            self.throttled.push(sender);
        }
    }

    pub(crate) fn handle_agent_update(&mut self, index: u8, update: AgentUpdate<'_>) {
        if matches!(update, AgentUpdate::Barrier {}) {
            self.store(index).channel.push(&Request::PassBarrier {});
        } else if index == 0 {
            self.outage.has_old_store = false;
            self.lease.handle_update(update);
        }
    }

    /// Schedules every connection to recheck the state of the uplink.
    pub(super) fn notify_connections(&mut self) {
        self.notify_cursor = Some(Slot(0));
    }

    /// Whether the session store is running, and waits for this agent before it confirms a new
    /// filter.
    #[inline]
    pub(super) fn has_lease(&mut self, account: AccountId, router: &mut Router) -> bool {
        let scope = Scope::published(account);
        let cache_hint = &mut self.lease_cache_hint;
        let lease_subject = self.lease.liveness_subject_at(router.now());
        lease_subject
            .is_some_and(|subject| router.interest.has_recipients(scope, subject, cache_hint))
    }

    /// Whether a non-retained QoS 1 or 2 message must go to the session store.
    #[inline]
    pub(super) fn needs_store(
        &mut self,
        account: AccountId,
        subject: &[u8],
        router: &mut Router,
    ) -> bool {
        let interested_queues = self.lease.match_queues(subject);
        router.charge(self.lease.meter.take());
        match interested_queues {
            QueueMatch::Persistent => true,
            QueueMatch::Transient => !self.outage.is_cut_off,
            QueueMatch::None => !self.outage.is_cut_off && !self.has_lease(account, router),
        }
    }

    /// Confirms the filters. Only an agent with connections requests a lease, because new
    /// subscriptions wait for every agent that holds one.
    pub(super) fn renew_lease(&mut self, now: MonoTime) {
        let request = self
            .lease
            .renew_request((self.connection_count > 0).then_some(now));
        self.store(0).channel.push(&request);
    }

    /// Whether a stream does not exist, and cannot be created.
    pub(in crate::session) fn is_stream_rejected(&self) -> bool {
        self.create_rejections >= MAX_CREATE_REJECTIONS
    }

    /// Whether the backlog is so large that new connections are rejected.
    pub(in crate::session) fn is_overloaded(&self) -> bool {
        const MAX_UNCONFIRMED_BYTES: u64 = 32 << 20;
        self.stores
            .iter()
            .any(|store| store.unconfirmed_bytes() > MAX_UNCONFIRMED_BYTES)
    }
}

//! Serves clean sessions on a server that is *cut off*: its session store is on another server, and
//! has been silent for `js_api_timeout` (docs/decisions/0041). *Control path.*
//!
//! An *agent* represents an account's MQTT clients on one shard. The agents that can still reach
//! each other exchange [`Notice`]s. A device (an MQTT client) announces its client ID, and the
//! later of two connections wins. An agent that starts during the outage asks the others for the
//! topic filters of the persistent sessions. When the session store returns, each device claims its
//! ID there, with the time at which it connected.
//!
//! The silence must last at least two seconds, and any data from the store resets the timer, so a
//! slow link does not count. Until the timeout, the server waits for the store, and disconnects
//! devices whose acknowledgements do not arrive.
//!
//! An agent loads the filters when a device of its account connects, and keeps them for an hour
//! after the last one disconnects. If neither it nor a reachable agent has them, it acknowledges no
//! messages. A persistent session that subscribes elsewhere during the outage misses this server's
//! messages until the store is back. Unreachable clean sessions miss them too, and reachable ones
//! may receive them ahead of older queued messages.
//!
//! A leaf node without JetStream is cut off while its hub is unreachable, and so is a cluster
//! without a quorum. Meanwhile:
//!
//! - A persistent session gets "server unavailable". A clean one takes over its client ID on the
//!   reachable servers. When the store is back, an older session with that ID ends. If the ID has
//!   since connected elsewhere, the local device is disconnected instead.
//! - A new subscription gets its retained messages only when the store is back. It still has no
//!   queue then, so it can lose messages when a link breaks.
//! - QoS 0 messages reach the reachable subscribers. Up to 2 MiB of retained ones per shard are
//!   stored afterwards, unless their topics have later ones. The rest are not retained.
//! - QoS 1 messages, and QoS 2 from a clean session, are acknowledged and reach the reachable
//!   subscribers. But if one is retained, or matches the filter of a persistent session or of a
//!   shared subscription with a queue, it is not acknowledged, and its device is disconnected.
//! - The will of a clean session reaches the reachable clean sessions and NATS clients, and is
//!   retained and queued afterwards. That of a persistent session is published afterwards, unless
//!   the store has already published it on its own side.
//!
//! After about 40 seconds, the store considers the devices of a silent server disconnected, and
//! publishes their wills on its own side. When the server is back, it disconnects the devices that
//! have a will, or a clean session with a queue, so that they reconnect.
//!
//! Invariants
//! - If two connections with the same client ID learn of each other, exactly one is closed.
//! - If the agent has published a will, the session store only stores it.

use super::agent::publish_privately;
use super::session_store::agent_handle;
use super::uplink::Uplink;
use super::{Device, Stage, UNCLAIMED};
use crate::session::connected_user::ConnectedUser;
use crate::session::role::{Context, Handled};
use std::collections::{BTreeSet, VecDeque};
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::ids::AccountId;
use trunkline_base::log::Level;
use trunkline_mqtt::channel::{agent_subject, notice_subject, store_subject};
use trunkline_mqtt::lease::PARTITION_TIMEOUT;
use trunkline_mqtt::records::{Added, Content, Notice, Record, Request, to_bytes};
use trunkline_mqtt::{client_id_hash, local_will_headers};
use trunkline_protocols::protocol::message::Message;
use trunkline_routing::interest::CacheHint;

/// The delay between announcing a client ID and sending `CONNACK`, during which an older connection
/// is closed and its will is published.
pub(super) const ANNOUNCEMENT_DELAY: Duration = Duration::from_millis(25);
/// Maximum number of pending announcements. Beyond it, ID conflicts are left to the session store.
const MAX_CONFLICTS: usize = 1 << 16;
/// While more than this many bytes are queued for the session store, transient connections (those
/// that opened and closed during the outage) are not reported to it, unless they have a will. This
/// leaves capacity for retained messages.
const MAX_TRANSIENT_BACKLOG_BYTES: u64 = 1 << 20;

/// The outage state of an uplink (an agent's channels to its session stores) whose session store
/// may become unreachable.
#[derive(Debug, Default)]
pub(crate) struct Outage {
    pub(super) is_cut_off: bool,
    /// Whether the last session store ran an earlier release, which does not send its filters.
    pub(super) has_old_store: bool,
    /// The client ID hash and handle of each connection.
    pub(super) connections_by_id: BTreeSet<(u64, u64)>,
    /// Connections whose client ID another connection has announced: the local connection's handle,
    /// and the other one's rank.
    pub(crate) conflicts: VecDeque<(u64, Rank)>,
}

/// Orders the connections of one client id: the time of the announcement, then the connection's
/// random token.
pub(crate) type Rank = (u64, u64);

/// Whether an account's session store can become unreachable while this server runs.
pub(super) fn can_be_cut_off(account: AccountId, context: &Context<'_>) -> bool {
    let settings = context.settings;
    (settings.options).can_lose_mqtt_session_store(settings.accounts.name(account))
}

/// The subject for notices among all agents of one session store.
pub(super) fn notices_subject(account: AccountId, context: &Context<'_>) -> String {
    let name = context.settings.accounts.name(account);
    notice_subject(&store_subject(context.settings.options.mqtt_domain(name)))
}

/// The subject for notices to one agent.
pub(super) fn direct_notices_subject(agent: u64) -> String {
    agent_subject(agent) + ".notices"
}

pub(super) fn announce(account: AccountId, notice: &Notice<'_>, context: &mut Context<'_>) {
    let subject = match notice {
        Notice::Filters { agent, .. } => direct_notices_subject(*agent),
        _ => notices_subject(account, context),
    };
    let payload = to_bytes(notice);
    if payload.len() <= context.settings.payload_max {
        let hint = &mut CacheHint::default();
        publish_privately(account, subject.as_bytes(), &payload, hint, context.router);
    }
}

pub(super) fn wall_nanos(context: &Context<'_>) -> u64 {
    u64::try_from(context.status.wall.at(context.now).as_nanos()).unwrap_or(u64::MAX)
}

impl Uplink {
    /// Returns `wall` in nanoseconds if the store for `subject` is unavailable, so that the message
    /// must wait. Otherwise returns 0.
    #[inline]
    pub(in crate::session) fn time_if_waiting(&self, subject: &[u8], wall: Duration) -> Added<u64> {
        if self.is_open() || self.stores[usize::from(self.layout.store_of(subject))].is_open {
            Added(0)
        } else {
            Added(u64::try_from(wall.as_nanos()).unwrap_or(u64::MAX))
        }
    }

    /// Whether the session store's silence can still lead to a cut-off.
    pub(super) fn may_become_cut_off(&self) -> bool {
        !self.outage.is_cut_off && !self.outage.has_old_store && !self.is_stream_rejected()
    }

    /// Whether there is capacity to tell the session store of a connection that it never saw, so
    /// that the store discards any earlier session of that client ID, and stores the will.
    pub(super) fn can_report_transient(&self, has_will: bool) -> bool {
        if has_will {
            !self.is_congested()
        } else {
            (self.stores.iter())
                .all(|store| store.unconfirmed_bytes() <= MAX_TRANSIENT_BACKLOG_BYTES)
        }
    }

    /// The longest silence among the stores whose channels are not open.
    pub(super) fn longest_silence(&self) -> Duration {
        let closed = self.stores.iter().filter(|store| !store.is_open);
        closed.map(|store| store.silence).max().unwrap_or_default()
    }
}

/// Enters the cut-off state if a channel is not open, and has been silent for too long.
pub(super) fn check_store_timeout(
    account: AccountId,
    timeout: Duration,
    context: &mut Context<'_>,
) {
    let uplink = context.requests.uplinks.get_or_create(account);
    if uplink.longest_silence() >= timeout.max(PARTITION_TIMEOUT) {
        enter_cut_off(account, context);
    }
}

fn enter_cut_off(account: AccountId, context: &mut Context<'_>) {
    let can_lose_store = can_be_cut_off(account, context);
    let uplink = context.requests.uplinks.get_or_create(account);
    if !can_lose_store || uplink.is_open() || !uplink.may_become_cut_off() {
        return;
    }

    uplink.outage.is_cut_off = true;
    let text = format!(
        "The MQTT session stream of account {:?} is not responding, so this server is serving \
         clean sessions on its own: {}",
        context.settings.accounts.name(account),
        match uplink.last_error.as_str() {
            "" => "its server is unreachable",
            last_error => last_error,
        }
    );
    let uplink = context.requests.uplinks.schedule(account);
    uplink.notify_connections();
    (context.log).add_rate_limited(context.now, Level::Warn, &text, text.clone());
}

pub(super) fn handle_notice(account: AccountId, mut payload: &[u8], context: &mut Context<'_>) {
    let uplink = context.requests.uplinks.schedule(account);
    match Notice::read(&mut payload) {
        Some(Notice::Connected { id, since, token }) => {
            let outage = &mut uplink.outage;
            let same_id = outage.connections_by_id.range((id, 0)..=(id, u64::MAX));
            let capacity = MAX_CONFLICTS.saturating_sub(outage.conflicts.len());
            for (_, handle) in same_id.take(capacity) {
                outage.conflicts.push_back((*handle, (since, token)));
            }
        }
        Some(Notice::LacksFilters { agent }) if uplink.outage.is_cut_off => {
            let store_id = uplink.lease.store_id;
            let encoded_filters = uplink.lease.persistent_filters();
            if let Some(encoded_filters) = &encoded_filters {
                context.router.charge(encoded_filters.len() / 4);
                let filters = Notice::Filters {
                    agent,
                    store_id,
                    all: encoded_filters,
                };
                announce(account, &filters, context);
            }
        }
        Some(Notice::Filters {
            agent,
            store_id,
            all: encoded_filters,
        }) if agent == uplink.agent_id() && !uplink.stores[0].is_open => {
            context.router.charge(encoded_filters.len());
            uplink.lease.adopt(store_id, encoded_filters);
            enter_cut_off(account, context);
        }
        _ => {}
    }
}

/// Publishes a will without the session store.
pub(super) fn publish_will(account: AccountId, will: Content<'_>, context: &mut Context<'_>) {
    let headers = local_will_headers(will, wall_nanos(context));
    let mut tail = Vec::new();
    let will = Message::write(will.subject, b"", &headers, will.payload, &mut tail);
    (context.services).publish_as_server(context.router, account, &will);
}

/// Publishes, within the budget, the wills of clean sessions whose leave requests are queued for
/// the store with this index.
pub(super) fn publish_wills(account: AccountId, index: u8, context: &mut Context<'_>) {
    loop {
        let uplink = context.requests.uplinks.get_or_create(account);
        let layout = uplink.layout;
        let store = uplink.store(index);
        let Some((end, bytes)) = store.leave_requests.get_mut(store.leave_requests_seen) else {
            return;
        };
        store.leave_requests_seen += 1;
        context.router.charge(cost::OPERATION);

        let encoded = bytes.clone();
        if let Some(mut request) = Request::read(&mut &encoded[..])
            && let Request::Leave {
                expiry_seconds: 0,
                will: Some(will),
                is_published: Added(is_published @ false),
                ..
            } = &mut request
            && layout.store_of(will.content.subject) == index
        {
            let content = will.content;
            *is_published = true;
            *bytes = to_bytes(&request);
            store.channel.overwrite(*end, bytes);
            publish_will(account, content, context);
        }

        if context.router.is_spent() {
            context.requests.uplinks.schedule(account);
            return;
        }
    }
}

/// The connection's entry in [`Outage::connections_by_id`].
pub(super) fn id_entry(user: &ConnectedUser) -> (u64, u64) {
    let id = user.profile.options.name.as_bytes();
    (client_id_hash(id), agent_handle(user))
}

impl Device {
    /// Whether the session begins and ends with this connection.
    pub(super) fn is_clean(&self) -> bool {
        self.is_clean_start && self.settings.expiry_seconds == 0
    }

    /// Whether this is a clean session on a server that is cut off.
    pub(super) fn is_served_without_store(
        &mut self,
        user: &mut ConnectedUser,
        context: &mut Context<'_>,
    ) -> bool {
        let uplink = context.requests.uplinks.get_or_create(user.account());
        uplink.outage.is_cut_off && self.is_clean()
    }

    /// Announces a new connection to the other agents. It is accepted after [`ANNOUNCEMENT_DELAY`].
    pub(super) fn connect_without_store(
        &mut self,
        user: &mut ConnectedUser,
        context: &mut Context<'_>,
    ) {
        let uplink = context.requests.uplinks.get_or_create(user.account());
        self.store_id = uplink.lease.store_id;
        self.cut_off_connect_time = wall_nanos(context).max(1);
        self.waiting_since = context.now;

        if let Some(spread) = &mut self.multi_store {
            spread.joining = None;
            if self.generation != UNCLAIMED {
                // Some stores may already know the session, and the others would wait for it to
                // join.
                let all_stores = self.layout().all_stores();
                self.claim_session(user, all_stores, context);
            }
        }

        self.announce_id(user, context);
        self.schedule_check(user, ANNOUNCEMENT_DELAY, context);
    }

    fn announce_id(&mut self, user: &mut ConnectedUser, context: &mut Context<'_>) {
        let notice = Notice::Connected {
            id: id_entry(user).0,
            since: self.cut_off_connect_time,
            token: self.token,
        };
        if !self.has_assigned_id {
            announce(user.account(), &notice, context);
        }
    }

    /// Handles the notice that a cut-off server accepted another connection with this client ID.
    pub(crate) fn handle_conflict_notice(
        &mut self,
        user: &mut ConnectedUser,
        other_rank: Rank,
        context: &mut Context<'_>,
    ) -> Handled {
        let (_, other_token) = other_rank;
        let is_unannounced = self.stage == Stage::Claiming && self.cut_off_connect_time == 0;
        if self.token == other_token || is_unannounced {
            // Ignore this connection's own announcement. Also ignore the conflict if this
            // connection has not announced itself yet, because it will be the later one.
            return Ok(());
        }
        if (self.cut_off_connect_time, self.token) < other_rank {
            return self
                .close_for_takeover(user, context)
                .map_err(|error| self.fail(user, error, context));
        }

        // Announce again: the other server's clock may be behind, and the other connection may have
        // been made after our first announcement.
        self.announce_id(user, context);
        Ok(())
    }
}

//! The *agent* of an account on one shard: it speaks to the MQTT session store for all MQTT
//! clients there (`trunkline_mqtt`). *Hot path* of QoS 1 and 2.
//!
//! Connections put their requests into its [`Uplink`]. The shard then lets the agent send them
//! together, and hands the session store's news to the connections (`shard::agents`).
//!
//! Invariants
//! - Requests wait while the channel is not open. They are given up with their generation, except
//!   for the farewells of connections.
//! - A connection claims its session before any other request of a generation.

use super::cut_off::{self, Outage};
use crate::session::close::CloseReason;
use crate::session::endpoint::Endpoint;
use crate::session::jetstream::{NOWHERE, NUMBER};
use crate::session::role::{Context, Ending, Handled, Role};
use crate::session::settings::Settings;
use crate::session::subscriptions::{Subscribe, Subscriptions};
use serde_json::Value;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_base::ids::{AccountId, ConnectionId, Slot};
use trunkline_base::log::Level;
use trunkline_base::peer_address::PeerAddress;
use trunkline_configuration::config::mqtt::{Mqtt, PRIVATE_PREFIX};
use trunkline_mqtt::channel::{Channel, Frame, Kind, agent_subject, store_subject};
use trunkline_mqtt::lease::{Lease, Takers};
use trunkline_mqtt::records::{Briefing, Notice, Record, Request, packed};
use trunkline_mqtt::{STREAM, stream_config};
use trunkline_protocols::protocol::message::Message;
use trunkline_routing::interest::{Memo, Scope, SubscriptionId};
use trunkline_routing::lanes::Pause;
use trunkline_routing::router::{Origin, Publisher, Router, Sender, Unwatched};

const BEAT_EVERY: Duration = Duration::from_secs(1);
/// The pause between two attempts to open a channel doubles from the first to the second.
const OPEN_EVERY: [Duration; 2] = [Duration::from_millis(2), Duration::from_millis(250)];
const CREATE_EVERY: Duration = Duration::from_secs(1);
/// An agent without connections ends after this time.
const IDLE_MAX: Duration = Duration::from_secs(30);
/// If its server can be cut off, it keeps the filters for longer.
const IDLE_MAX_BEHIND_LINK: Duration = Duration::from_secs(3600);
/// JetStream's code for a stream that exists with another configuration.
const NAME_IN_USE: u64 = 10_058;
/// JetStream's code while it has no leader.
const NOT_AVAILABLE: u64 = 10_008;
/// After so many refusals to create the stream, devices do not wait for it. A cluster that is just
/// starting may refuse once.
const REFUSALS_MAX: u32 = 2;

/// The reason in the log while JetStream has not answered the request to create the stream.
const UNANSWERED: &str = "JetStream has no leader, is not enabled for the account, or is behind a \
    leaf node's link without js_domain or default_js_domain";

/// The keys of its subscriptions.
const FRAMES: u64 = 1;
const ANSWERS: u64 = 2;
const NOTICES: u64 = 3;

/// The uplinks of a shard.
#[derive(Debug, Default)]
pub struct Uplinks {
    pub(crate) by_account: BTreeMap<AccountId, Uplink>,
    /// The accounts whose uplinks have something to do.
    pub(crate) due: VecDeque<AccountId>,
    /// Buffers for the subject, the headers and the tail of a published message.
    pub(in crate::session) scratch: [Vec<u8>; 3],
}

/// What an agent and its connections share.
#[derive(Debug, Default)]
pub(crate) struct Uplink {
    pub(crate) agent: Option<ConnectionId>,
    pub(crate) channel: Channel,
    pub(crate) lease: Lease,
    /// Where the router has last found the witness of the lease.
    witness_memo: Memo,
    pub(crate) outage: Outage,
    pub(crate) is_due: bool,
    pub(crate) has_news: bool,
    /// The next slot whose connection is told of a new generation, a refusal or a cut-off.
    pub(crate) renews_from: Option<Slot>,
    pub(in crate::session) connections: usize,
    /// Whether the session store has answered on this channel, and when it last did.
    pub(in crate::session) is_open: bool,
    pub(in crate::session) heard_at: Now,
    /// How often in a row JetStream has refused to create the stream.
    refusals: u32,
    /// The connections that are not read until the channel is not congested.
    held: Vec<Sender>,
    /// The unconfirmed `Leave` requests, each with the offset of the channel behind it.
    pub(super) farewells: VecDeque<(u64, Box<[u8]>)>,
    /// Why the stream could not be created.
    pub(in crate::session) trouble: String,
}

#[derive(Debug)]
pub struct Agent {
    endpoint: Endpoint,
    account: AccountId,
    subscriptions: Subscriptions,
    store_subject: String,
    memo: Memo,
    pause: Duration,
    /// When it sends a beat, or tries to open the channel.
    next_at: Now,
    may_create_at: Now,
    used_at: Now,
    ticked_at: Now,
}

impl Uplinks {
    pub(crate) fn connections(&self) -> usize {
        self.by_account.values().map(|one| one.connections).sum()
    }

    #[inline]
    pub(in crate::session) fn of(&mut self, account: AccountId) -> &mut Uplink {
        self.by_account.entry(account).or_default()
    }

    /// The uplink of an account, which is to be looked at.
    #[inline]
    pub(crate) fn touch(&mut self, account: AccountId) -> &mut Uplink {
        let uplink = self.by_account.entry(account).or_default();
        if !std::mem::replace(&mut uplink.is_due, true) {
            self.due.push_back(account);
        }
        uplink
    }
}

impl Uplink {
    /// Sends the last request of a connection, on a later channel again if need be.
    pub(in crate::session) fn say_farewell(&mut self, request: &Request<'_>) {
        self.channel.push(request);
        self.farewells
            .push_back((self.channel.end(), packed(request)));
    }

    /// Reads no more from a connection, until it lifts that itself or the channel has room again.
    pub(in crate::session) fn hold(&mut self, sender: Sender, router: &mut Router) {
        router.outboxes.pause(sender, Pause::Held);
        if self.channel.is_congested() && self.held.last() != Some(&sender) {
            self.held.push(sender);
        }
    }

    pub(crate) fn handle_briefing(&mut self, briefing: Briefing<'_>) {
        self.outage.has_old_store = false;
        self.lease.handle_briefing(briefing);
    }

    /// Lets each connection look at the state of the uplink.
    pub(super) fn visit_connections(&mut self) {
        self.renews_from = Some(Slot(0));
    }

    /// Whether the session store runs, and waits for this agent before it confirms a new filter.
    #[inline]
    pub(super) fn has_lease(&mut self, account: AccountId, router: &mut Router) -> bool {
        let (scope, memo) = (Scope::published(account), &mut self.witness_memo);
        let witness = self.lease.witness_at(router.now());
        witness.is_some_and(|subject| router.is_heard(scope, subject, memo))
    }

    /// Whether a message with a QoS, which is not retained, must go to the session store.
    #[inline]
    pub(super) fn needs_store(
        &mut self,
        account: AccountId,
        subject: &[u8],
        router: &mut Router,
    ) -> bool {
        let takers = self.lease.takers_of(subject);
        router.charge(self.lease.meter.take());
        match takers {
            Takers::Lasting => true,
            _ if self.outage.is_cut_off => false,
            Takers::Transient => true,
            Takers::None => !self.has_lease(account, router),
        }
    }

    /// Confirms the filters. Only an agent with connections asks for a lease, because new
    /// subscriptions wait for each agent that has one.
    fn renew_lease(&mut self, now: Now) {
        let request = self.lease.renewal((self.connections > 0).then_some(now));
        self.channel.push(&request);
    }

    /// Whether the stream does not exist, and cannot be created.
    pub(in crate::session) fn is_refused(&self) -> bool {
        self.refusals >= REFUSALS_MAX
    }

    /// Whether so much waits that no further connection is let in.
    pub(in crate::session) fn is_overloaded(&self) -> bool {
        const WAITING_BYTES_MAX: u64 = 32 << 20;
        self.channel.end() - self.channel.confirmed() > WAITING_BYTES_MAX
    }
}

/// A random number that is not 0.
pub(in crate::session) fn draw(router: &mut Router) -> u64 {
    u64::from(router.draw(u32::MAX)) << 32 | u64::from(router.draw(u32::MAX) + 1)
}

/// Publishes to a subject of session stores or agents. Returns whether it seems to be heard.
pub(super) fn publish_privately(
    (account, subject): (AccountId, &[u8]),
    payload: &[u8],
    memo: &mut Memo,
    router: &mut Router,
) -> bool {
    let mut tail = Vec::with_capacity(payload.len() + 16);
    let message = Message::write(subject, b"", b"", payload, &mut tail);
    router.charge(price::STORED + payload.len() / price::COPIED);
    let publisher = Publisher {
        sender: Sender::server(router.lanes.shard()),
        scope: Scope::published(account),
        echo: true,
        memo,
    };
    router.publish_here(publisher, message, None, Unwatched)
}

impl Agent {
    /// Makes the agent of an account, on a connection whose outbox is open.
    pub(in crate::session) fn new(
        id: ConnectionId,
        account: AccountId,
        context: &mut Context<'_>,
    ) -> Agent {
        context.router.outboxes.open_sink(id.slot);
        let (number, now) = (draw(context.router), context.now);
        context.requests.uplinks.of(account).channel.agent = number;
        let mut subscriptions = Subscriptions::new();
        let own = [
            (FRAMES, agent_subject(number)),
            (ANSWERS, answers_of(number)),
        ];
        let notices = cut_off::can_be_cut_off(account, context)
            .then(|| (NOTICES, cut_off::subject_of_notices(account, context)));
        for (key, subject) in own.into_iter().chain(notices) {
            let sid = key.to_string();
            let subscribe = Subscribe {
                subject: subject.as_bytes(),
                queue: b"",
                sid: sid.as_bytes(),
            };
            let added = subscriptions.add(account, id.slot, subscribe, context.router);
            added.expect("no limit refuses a literal subject");
        }
        let name = context.settings.accounts.name(account);
        Agent {
            endpoint: Endpoint::new(id, NUMBER, PeerAddress::Network(NOWHERE), now),
            account,
            subscriptions,
            store_subject: store_subject(context.settings.options.mqtt_domain(name)),
            memo: Memo::default(),
            pause: OPEN_EVERY[0],
            next_at: now,
            may_create_at: now,
            used_at: now,
            ticked_at: now,
        }
    }

    /// Sends the requests that wait, and lets held connections go on.
    pub fn send(&mut self, context: &mut Context<'_>) {
        let uplink = context.requests.uplinks.of(self.account);
        if !uplink.channel.is_congested() {
            let outboxes = &mut context.router.outboxes;
            uplink
                .held
                .drain(..)
                .for_each(|one| outboxes.pause(one, Pause::Lifted));
        }
        if uplink.lease.owes_confirmation() {
            uplink.renew_lease(context.now);
        }
        if uplink.outage.is_cut_off {
            cut_off::publish_wills(self.account, context);
        } else if uplink.is_open && uplink.channel.has_news() {
            // The answer to a beat confirms a farewell.
            let kind = if uplink.farewells.is_empty() {
                Kind::Data
            } else {
                Kind::Beat
            };
            self.flush(kind, context);
        }
    }

    fn flush(&mut self, kind: Kind, context: &mut Context<'_>) {
        let (channel, mut is_heard) =
            (&mut context.requests.uplinks.of(self.account).channel, true);
        let send = |frame: &[u8]| is_heard &= self.publish(frame, context.router);
        channel.flush(kind, context.settings.payload_max, send);
        if !is_heard {
            self.reset(context);
        }
    }

    /// Publishes a frame. Returns whether the session store seems to listen.
    fn publish(&mut self, frame: &[u8], router: &mut Router) -> bool {
        let to = (self.account, self.store_subject.as_bytes());
        publish_privately(to, frame, &mut self.memo, router)
    }

    /// Gives the channel up, and begins the next generation.
    #[cold]
    fn reset(&mut self, context: &mut Context<'_>) {
        (self.pause, self.next_at) = (OPEN_EVERY[0], context.now);
        context.requests.changed.push(self.endpoint.id);
        let uplink = context.requests.uplinks.touch(self.account);
        uplink.channel = Channel::new(uplink.channel.agent, uplink.channel.generation + 1);
        uplink.is_open = false;
        uplink.lease.end();
        uplink.visit_connections();
        for (_, bytes) in std::mem::take(&mut uplink.farewells) {
            uplink.say_farewell(&Request::read(&mut &bytes[..]).expect("it was written here"));
        }
    }

    fn try_to_open(&mut self, context: &mut Context<'_>) {
        let channel = &context.requests.uplinks.of(self.account).channel;
        let (frame, number) = (channel.signal(Kind::Open), channel.agent);
        let is_heard = self.publish(&frame, context.router);
        if self.may_create_at <= context.now && (!is_heard || self.pause == OPEN_EVERY[1]) {
            self.may_create_at = context.now.after(CREATE_EVERY);
            self.create_stream(&answers_of(number), context);
        }
        let knows_filters = context
            .requests
            .uplinks
            .of(self.account)
            .lease
            .knows_filters();
        if self.pause == OPEN_EVERY[1]
            && !knows_filters
            && cut_off::can_be_cut_off(self.account, context)
        {
            cut_off::announce(
                self.account,
                &Notice::LacksFilters { agent: number },
                context,
            );
        }
        self.next_at = context.now.after(self.pause);
        self.pause = (self.pause * 2).min(OPEN_EVERY[1]);
    }

    fn create_stream(&self, reply: &str, context: &mut Context<'_>) {
        let trouble = &mut context.requests.uplinks.of(self.account).trouble;
        if trouble.is_empty() {
            UNANSWERED.clone_into(trouble);
        }
        let options = &context.settings.options;
        let subject = match options.mqtt_domain(context.settings.accounts.name(self.account)) {
            "" => format!("$JS.API.STREAM.CREATE.{STREAM}"),
            domain => format!("$JS.{domain}.API.STREAM.CREATE.{STREAM}"),
        };
        let config = stream_config(options.mqtt_replicas());
        let (body, mut tail) = (config.to_string(), Vec::new());
        let request = Message::write(
            subject.as_bytes(),
            reply.as_bytes(),
            b"",
            body.as_bytes(),
            &mut tail,
        );
        context
            .services
            .publish_as_server(context.router, self.account, &request);
    }

    fn hear_answer(&self, payload: &[u8], context: &mut Context<'_>) {
        let answer: Value = serde_json::from_slice(payload).unwrap_or_default();
        let error = Some(&answer["error"]).filter(|error| error["err_code"] != NAME_IN_USE);
        let why = error
            .and_then(|error| error["description"].as_str())
            .unwrap_or_default();
        let uplink = context.requests.uplinks.touch(self.account);
        uplink.trouble = format!("{why:.200}");
        let is_refusal = !why.is_empty() && answer["error"]["err_code"] != NOT_AVAILABLE;
        uplink.refusals = match is_refusal && !uplink.is_open {
            true => uplink.refusals.saturating_add(1),
            false => 0,
        };
        if uplink.is_refused() {
            uplink.renews_from.get_or_insert(Slot(0));
        }
        if !why.is_empty() {
            let account = context.settings.accounts.name(self.account);
            let text =
                format!("Could not create the MQTT stream of account {account:?}: {why:.200}");
            context
                .log
                .add_seldom(context.now, Level::Error, &text, text.clone());
        }
    }

    fn hear_frame(&mut self, frame: &Frame<'_>, context: &mut Context<'_>) {
        let uplink = context.requests.uplinks.touch(self.account);
        if frame.generation != uplink.channel.generation {
            return;
        }
        let outage = &mut uplink.outage;
        (outage.silence, outage.is_cut_off, outage.farewells_seen) = (Duration::ZERO, false, 0);
        if frame.kind == Kind::Reset || !uplink.channel.receive(frame) {
            return self.reset(context);
        }
        (uplink.has_news, uplink.heard_at) = (true, context.now);
        let confirmed = uplink.channel.confirmed();
        let done = uplink
            .farewells
            .partition_point(|(end, _)| *end <= confirmed);
        uplink.farewells.drain(..done);
        if !std::mem::replace(&mut uplink.is_open, true) {
            uplink.refusals = 0;
            uplink.trouble.clear();
            // Until its welcome is read.
            uplink.outage.has_old_store = true;
            // Clean sessions may have put their claims off.
            uplink.visit_connections();
            self.next_at = context.now.after(BEAT_EVERY);
            context.requests.changed.push(self.endpoint.id);
        }
    }
}

fn answers_of(agent: u64) -> String {
    agent_subject(agent) + ".api"
}

/// Whether an agent gets JetStream's answers at this subject. It reads no frames there.
pub(in crate::session) fn is_for_api_answers(subject: &[u8]) -> bool {
    let rest = subject.strip_prefix(PRIVATE_PREFIX.as_bytes());
    rest.is_some_and(|rest| rest.starts_with(b"agent.") && rest.ends_with(b".api"))
}

impl Role for Agent {
    fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    fn endpoint_mut(&mut self) -> &mut Endpoint {
        &mut self.endpoint
    }

    fn account(&self) -> AccountId {
        self.account
    }

    /// Ignores bytes: an agent has no peer that could send any.
    fn receive(&mut self, bytes: &[u8], _context: &mut Context<'_>) -> Result<usize, CloseReason> {
        Ok(bytes.len())
    }

    /// Takes the session store's frames from the sink. The session store's credit bounds this work.
    fn take_in(&mut self, context: &mut Context<'_>) -> Handled {
        let slot = self.endpoint.id.slot;
        while let Some(batch) = context.router.outboxes.take_from_sink(slot) {
            for message in (0..).map_while(|index| batch.get(index)) {
                context
                    .router
                    .charge(price::STORED + message.payload.len() / price::COPIED);
                match Frame::read(message.payload) {
                    _ if message.key == ANSWERS => self.hear_answer(message.payload, context),
                    _ if message.sender.origin() == Origin::Client => {}
                    _ if message.key == NOTICES => {
                        cut_off::handle_notice(self.account, message.payload, context)
                    }
                    Some(frame) => self.hear_frame(&frame, context),
                    None => {}
                }
            }
            context.router.outboxes.finish_reading(slot, batch);
        }
        Ok(())
    }

    fn deadline(&self) -> Now {
        self.next_at
    }

    fn tick(&mut self, context: &mut Context<'_>) -> Handled {
        let (now, is_behind_link) = (context.now, cut_off::can_be_cut_off(self.account, context));
        let uplink = context.requests.uplinks.of(self.account);
        let keeps_filters = is_behind_link && uplink.lease.knows_filters();
        let idle_max = if keeps_filters {
            IDLE_MAX_BEHIND_LINK
        } else {
            IDLE_MAX
        };
        if uplink.connections > 0
            || uplink.is_open && uplink.channel.end() > uplink.channel.confirmed()
            || uplink.outage.is_cut_off && (keeps_filters || !uplink.farewells.is_empty())
        {
            self.used_at = now;
        } else if now.since(self.used_at) >= idle_max {
            return Err(CloseReason::ClientClosed);
        }
        // A pause of this server does not count as a silence of the session store.
        let since = std::mem::replace(&mut self.ticked_at, now).max(uplink.heard_at);
        uplink.outage.silence += now.since(since).min(BEAT_EVERY);
        let (is_open, heard_at) = (uplink.is_open, uplink.heard_at);
        let timeout = context
            .settings
            .options
            .mqtt
            .as_ref()
            .map(Mqtt::session_store_timeout);
        if self.next_at > now {
            return Ok(());
        } else if !is_open {
            self.try_to_open(context);
            cut_off::review_silence(self.account, timeout.unwrap_or_default(), context);
        } else if now.since(heard_at) > BEAT_EVERY + timeout.unwrap_or_default() {
            self.reset(context);
        } else {
            self.next_at = now.after(BEAT_EVERY);
            if uplink.lease.is_offered() && uplink.connections > 0 {
                uplink.renew_lease(now);
            }
            self.flush(Kind::Beat, context);
        }
        Ok(())
    }

    fn write_deadline(&self, _settings: &Settings) -> Option<Duration> {
        None
    }

    fn subscription_count(&self) -> usize {
        self.subscriptions.len()
    }

    fn subscription_ids(&self) -> Vec<SubscriptionId> {
        self.subscriptions.ids().collect()
    }

    fn end(&mut self, _ending: Ending<'_>, context: &mut Context<'_>) -> bool {
        context.requests.uplinks.by_account.remove(&self.account);
        self.end_subscriptions(context)
    }

    fn end_subscriptions(&mut self, context: &mut Context<'_>) -> bool {
        self.subscriptions.end_some(None, context)
    }
}

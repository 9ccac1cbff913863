//! Finds, creates and deletes the streams that back channels. *Control path.*
//!
//! The adapter (which serves NATS Streaming clients) learns which channels exist from a list of all
//! streams, and from their advisories. If an advisory is lost, it queries the stream when the
//! channel is used.

use super::calls::{self, Failure, NAME_IN_USE, Outcome, PATIENCE, Purpose, STREAM_NOT_FOUND};
use super::mapping::{CLIENTS_STREAM, apply_limits, channel_config, channel_of, stream_name};
use super::publishing::Unsent;
use super::subjects::ADVISORIES;
use super::timers::Timer;
use super::{Adapter, Io};
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_jetstream::config::StreamConfig;
use trunkline_jetstream::errors;
use trunkline_jetstream::json::{self, Time};
use trunkline_jetstream::stream::Rest;

pub(super) const TOO_MANY_CHANNELS: &str = "too many channels";

/// Polling interval of a channel that is waiting for something.
const TICK: Duration = Duration::from_millis(20);
/// Interval between two queries about a stream that accepts no messages.
const ASK_AGAIN: Duration = Duration::from_millis(250);
/// How long a new channel waits for pending lookups, in case one of the streams being looked up
/// already backs that channel.
const LOOKUP_WAIT: Duration = Duration::from_millis(500);
const LIST_AGAIN: Duration = Duration::from_secs(1);

/// The memory accounted per channel, in addition to its names.
const CHANNEL_BYTES: usize = 512;

#[derive(Debug, Default)]
pub(super) struct Channels {
    all: BTreeMap<u64, Channel>,
    by_name: BTreeMap<String, u64>,
    by_stream: BTreeMap<String, u64>,
    /// The channels that count against `max_channels`, with their names in lower case.
    admitted: BTreeSet<(String, u64)>,
    due: BTreeSet<u64>,
    /// Whether the full list of streams has been read.
    is_listed: bool,
    listing: Option<u64>,
    /// The streams being looked up because of an advisory.
    lookups: BTreeSet<String>,
}

#[derive(Debug)]
pub(super) struct Channel {
    pub(super) name: String,
    pub(super) stream: String,
    /// The subject on which the stream accepts messages, and whether the stream subscribes to
    /// exactly that subject.
    pub(super) subject: (Vec<u8>, bool),
    state: State,
    call: Option<u64>,
    /// The earliest time at which a query may be repeated.
    ask_at: Now,
    /// When the stream's subject last had a subscription.
    pub(super) heard_at: Now,
    pub(super) active_at: Now,
    pub(super) unsent: VecDeque<Unsent>,
    pub(super) groups: BTreeSet<u64>,
    pub(super) members: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    /// The adapter must query whether the channel has a stream.
    Unknown,
    /// The channel has been known to have no stream since this time.
    Missing(Now),
    Open,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum ChannelCall {
    Info,
    Create,
    /// A check before deleting an inactive channel, which JetStream clients may still be using.
    LastMessage,
    Consumers,
    Delete,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct StreamInfo {
    config: StreamConfig,
    pub(super) state: StreamState,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct StreamState {
    pub(super) last_seq: u64,
    last_ts: Time,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct Page {
    total: usize,
    streams: Vec<StreamInfo>,
    consumers: Vec<super::groups::ConsumerInfo>,
    /// The names of the streams or consumers that did not respond.
    missing: Option<Vec<String>>,
}

impl Channel {
    pub(super) fn is_open(&self) -> bool {
        self.state == State::Open
    }

    fn bytes(&self) -> u64 {
        (CHANNEL_BYTES + 6 * self.name.len()) as u64
    }
}

impl Channels {
    pub(super) fn find(&self, name: &str) -> Option<u64> {
        self.by_name.get(name).copied()
    }

    pub(super) fn get(&self, number: u64) -> &Channel {
        &self.all[&number]
    }

    pub(super) fn get_mut(&mut self, number: u64) -> &mut Channel {
        self.all.get_mut(&number).expect("a channel exists while its id is in use")
    }

    pub(super) fn touch(&mut self, number: u64) {
        self.due.insert(number);
    }

    pub(super) fn are_due(&self) -> bool {
        !self.due.is_empty()
    }

    /// Whether the channel limit `max` is certainly reached. 0 means no limit.
    pub(super) fn are_at(&self, max: u64) -> bool {
        self.is_listed && self.lookups.is_empty() && (1..=self.admitted.len() as u64).contains(&max)
    }

    /// Marks a channel for a recheck, because its stream may be gone.
    pub(super) fn doubt(&mut self, number: u64) {
        let channel = self.get_mut(number);
        if channel.is_open() {
            channel.state = State::Unknown;
        }
        self.touch(number);
    }

    fn place_of(&self, number: u64) -> (String, u64) {
        (self.get(number).name.to_lowercase(), number)
    }

    pub(super) fn check_invariants(&self) {
        let Channels {
            all,
            by_name,
            by_stream,
            admitted,
            // No invariants to check: these may refer to channels that are gone.
            due: _,
            lookups: _,
            is_listed: _,
            listing: _,
        } = self;
        assert!(
            by_name
                .iter()
                .all(|(name, number)| all[number].name == *name)
        );
        assert!(by_stream.values().all(|number| all.contains_key(number)));
        assert!(admitted.iter().all(|(_, number)| all.contains_key(number)));
    }
}

impl Adapter {
    /// Returns a channel's id, creating its entry if necessary. The channel may not have a stream
    /// yet.
    pub(super) fn channel_for(&mut self, name: &str) -> u64 {
        self.channels.find(name).unwrap_or_else(|| {
            let number = self.new_number();
            let stream = stream_name(name);
            let channel = Channel {
                name: name.to_owned(),
                stream: stream.clone(),
                subject: (Vec::new(), true),
                state: State::Unknown,
                call: None,
                ask_at: Now::ZERO,
                heard_at: Now::NEVER,
                active_at: self.time.now,
                unsent: VecDeque::new(),
                groups: BTreeSet::new(),
                members: 0,
            };
            self.bytes += channel.bytes();
            self.channels.by_name.insert(name.to_owned(), number);
            self.channels.by_stream.entry(stream).or_insert(number);
            self.channels.all.insert(number, channel);
            self.channels.touch(number);
            number
        })
    }

    fn forget_channel(&mut self, number: u64) {
        let own = &mut self.channels;
        let channel = own.all.remove(&number).expect("the channel exists");
        own.by_name.remove(&channel.name);
        if own.by_stream.get(&channel.stream) == Some(&number) {
            own.by_stream.remove(&channel.stream);
        }
        self.timers.cancel(Timer::Channel(number));
        self.bytes -= channel.bytes();
    }

    /// Requests a page of the stream list, and cancels any earlier list request.
    pub(super) fn list_channels(&mut self, offset: usize) {
        if let Some(earlier) = self.channels.listing {
            self.cancel_call(earlier);
        }
        let body = format!(r#"{{"offset":{offset}}}"#).into_bytes();
        self.channels.listing = Some(self.call("STREAM.LIST", body, Purpose::List(offset)));
    }

    pub(super) fn handle_stream_list(&mut self, offset: usize, outcome: Outcome<'_>) {
        let page: Page = match calls::read(outcome) {
            Ok(page) => page,
            Err(failure) => {
                self.warn(format!("cannot list the channels: {}", failure.text));
                return self.wake(Timer::Listing, LIST_AGAIN);
            }
        };
        let next = offset + page.streams.len();
        (page.streams.into_iter()).for_each(|stream| self.learn(stream.config));
        if next > offset && next < page.total {
            self.list_channels(next)
        } else {
            self.channels.is_listed = true;
        }
    }

    pub(super) fn handle_advisory(&mut self, subject: &[u8]) {
        let ending = str::from_utf8(subject).ok();
        let Some((what, stream)) =
            ending.and_then(|it| it.strip_prefix(ADVISORIES)?.split_once('.'))
        else {
            return;
        };
        let known = self.channels.by_stream.get(stream).copied();
        match (what, known) {
            ("LEADER_ELECTED", Some(number)) => {
                for group in &self.channels.get(number).groups {
                    self.groups.doubt(*group);
                }
            }
            ("DELETED", Some(number)) => self.channels.doubt(number),
            ("CREATED", Some(number)) if self.channels.get(number).call.is_some() => {}
            ("CREATED" | "UPDATED" | "RESTORE_COMPLETE" | "LEADER_ELECTED", _)
                if stream != CLIENTS_STREAM && self.channels.lookups.insert(stream.to_owned()) =>
            {
                let purpose = Purpose::Lookup(stream.to_owned());
                self.call(&format!("STREAM.INFO.{stream}"), Vec::new(), purpose);
            }
            _ => {}
        }
    }

    pub(super) fn handle_lookup(&mut self, stream: &str, outcome: Outcome<'_>) {
        self.channels.lookups.remove(stream);
        if let Ok(StreamInfo { config, .. }) = calls::read(outcome) {
            self.learn(config);
        }
    }

    /// Registers a stream that may be a channel, and applies the configured limits to it.
    fn learn(&mut self, mut config: StreamConfig) {
        let known = self.channels.by_stream.get(&config.name).copied();
        let name = channel_of(&config);
        if let Some(number) = known.filter(|it| Some(&*self.channels.get(*it).name) != name) {
            self.channels.doubt(number);
        }
        let has_limits = match name {
            Some(name) => {
                let number = self.channel_for(name);
                self.open_channel(number, &config)
            }
            None => config.name == CLIENTS_STREAM,
        };
        if has_limits && apply_limits(&mut config, &self.options) {
            let call = format!("STREAM.UPDATE.{}", config.name);
            let body = json::write(&config);
            self.call(&call, body, Purpose::Update(config.name));
        }
    }

    pub(super) fn take_update(&mut self, stream: &str, outcome: Outcome<'_>) {
        if let Some(failure) = outcome.err().filter(|it| it.code != STREAM_NOT_FOUND) {
            let text = &failure.text;
            self.warn(format!(
                "cannot give {stream:?} its limits and replicas: {text}"
            ));
            // Retry later, because the cluster's other servers may not have started yet.
            self.wake(Timer::Listing, PATIENCE);
        }
    }

    /// Binds a channel to the stream `config`. Returns `false` if the channel already has a
    /// different stream.
    fn open_channel(&mut self, number: u64, config: &StreamConfig) -> bool {
        let own = &mut self.channels;
        let place = own.place_of(number);
        let earlier = own.get(number).stream.clone();
        if earlier != config.name {
            if !own.admitted.contains(&place) {
                own.by_stream.retain(|_, channel| *channel != number);
                own.get_mut(number).stream.clone_from(&config.name);
            } else {
                let name = &own.get(number).name;
                let stream = &config.name;
                let text = format!("ignores {stream:?}: the channel {name:?} is {earlier:?}");
                self.warn(text);
                return false;
            }
        }
        own.by_stream.insert(config.name.clone(), number);
        own.admitted.insert(place);
        own.touch(number);
        let channel = own.get_mut(number);
        channel.subject = subject_of(config);
        let was_open = channel.is_open();
        let groups = &channel.groups;
        if !was_open {
            groups.iter().for_each(|group| self.groups.touch(*group));
        }
        // If a deletion is in flight, its response decides the state.
        let call = channel.call.and_then(|it| self.calls.get(&it));
        if !call.is_some_and(|it| matches!(it.purpose, Purpose::Channel(_, ChannelCall::Delete))) {
            channel.state = State::Open;
            if let Some(call) = channel.call.take() {
                self.cancel_call(call);
            }
        }
        true
    }

    /// Advances one slice (a bounded number) of the channels that are due.
    pub(super) fn serve_channels(&mut self, io: &mut Io<'_>) -> Rest {
        let slice = io.log.slice();
        while let Some(number) = self.channels.due.pop_first() {
            io.log.meter.count(price::LOOK_UP);
            if self.channels.all.contains_key(&number) {
                self.advance(number, io);
            }
            if io.log.meter.has_reached(slice) {
                return Rest::More;
            }
        }
        Rest::Idle
    }

    fn advance(&mut self, number: u64, io: &mut Io<'_>) {
        let is_stuck = self.send_unsent(number, io);
        if is_stuck {
            self.wake(Timer::Channel(number), TICK);
        }
        let channel = self.channels.get(number);
        let now = self.time.now;
        match channel.state {
            _ if channel.call.is_some() => {}
            State::Missing(since) => self.create_channel(number, now.since(since)),
            State::Open if channel.unsent.is_empty() => self.review_activity(number),
            // The unsent publishes are making progress.
            State::Open if !is_stuck => {}
            _ if channel.ask_at <= now => self.ask(number, ChannelCall::Info),
            _ => (self.timers).set_at_latest(Timer::Channel(number), channel.ask_at),
        }
    }

    fn ask(&mut self, number: u64, what: ChannelCall) {
        let channel = self.channels.get(number);
        let (call, body) = match what {
            ChannelCall::Info | ChannelCall::LastMessage => ("STREAM.INFO", Vec::new()),
            ChannelCall::Create => {
                let config = channel_config(&channel.name, &self.options);
                ("STREAM.CREATE", json::write(&config))
            }
            ChannelCall::Consumers => ("CONSUMER.LIST", Vec::new()),
            ChannelCall::Delete => ("STREAM.DELETE", Vec::new()),
        };
        let call = format!("{call}.{}", channel.stream);
        let call = self.call(&call, body, Purpose::Channel(number, what));
        self.channels.get_mut(number).call = Some(call);
    }

    /// Creates a channel's stream, if a publish or a subscription needs it. `waited` is how long
    /// the stream has been known to be missing.
    fn create_channel(&mut self, number: u64, waited: Duration) {
        let own = &self.channels;
        if !own.is_listed || !own.lookups.is_empty() && waited < LOOKUP_WAIT {
            if waited >= PATIENCE {
                self.reject_waiting(number, &errors::CLUSTER_NOT_AVAILABLE.description);
            }
            return self.wake(Timer::Channel(number), TICK);
        }
        for group in own.get(number).groups.clone() {
            self.lose_consumer(group);
        }
        let channel = self.channels.get(number);
        let is_awaited = |group: &u64| self.groups.get(*group).has_joins();
        if channel.unsent.is_empty() && !channel.groups.iter().any(is_awaited) {
            if channel.groups.is_empty() {
                self.forget_channel(number);
            }
            return;
        }
        match self.admit_channel(number) {
            Ok(()) => self.ask(number, ChannelCall::Create),
            Err(text) => {
                self.reject_waiting(number, &text);
                self.channels.touch(number);
            }
        }
    }

    fn admit_channel(&mut self, number: u64) -> Result<(), String> {
        let own = &mut self.channels;
        let max = self.options.max_channels;
        let name = &own.get(number).name;
        let (folded, _) = own.place_of(number);
        let next = own.admitted.range((folded.clone(), 0)..).next();
        if let Some((_, other)) = next.filter(|(other, _)| *other == folded) {
            // Client applications compare this error text, so the typo must stay.
            return Err(format!(
                "rejecting channel \"{name}\" because channel \"{}\" alreay exists (different \
                 cases not allowed)",
                own.get(*other).name
            ));
        }
        if max > 0 && own.admitted.len() as u64 >= max {
            return Err(TOO_MANY_CHANNELS.to_owned());
        }
        let stream = stream_name(name);
        let earlier = std::mem::replace(&mut own.get_mut(number).stream, stream.clone());
        own.by_stream.remove(&earlier);
        own.by_stream.insert(stream, number);
        own.admitted.insert((folded, number));
        Ok(())
    }

    /// Rejects the publishes and subscriptions that wait for a channel.
    fn reject_waiting(&mut self, number: u64, error: &str) {
        self.reject_unsent(number, Now::NEVER, error);
        for group in self.channels.get(number).groups.clone() {
            self.reject_joins(group, error);
        }
    }

    /// Starts deleting an open channel if it has been inactive for too long.
    fn review_activity(&mut self, number: u64) {
        match self.inactive_at(number) {
            at if at <= self.time.now => self.ask(number, ChannelCall::LastMessage),
            at => self.timers.set(Timer::Channel(number), at),
        }
    }

    fn inactive_at(&self, number: u64) -> Now {
        let channel = self.channels.get(number);
        match self.options.limits_of(&channel.name).max_inactivity {
            max if max.is_zero() || !channel.groups.is_empty() => Now::NEVER,
            max => channel.active_at.after(max),
        }
    }

    pub(super) fn channel_answered(&mut self, number: u64, call: ChannelCall, of: Outcome<'_>) {
        let now = self.time.now;
        self.channels.touch(number);
        let channel = self.channels.get_mut(number);
        channel.call = None;
        match call {
            ChannelCall::Info | ChannelCall::Create => self.take_stream(number, call, of),
            ChannelCall::LastMessage | ChannelCall::Consumers => {
                self.handle_activity(number, call, of);
            }
            ChannelCall::Delete => (channel.active_at, channel.ask_at) = (now, now),
        }
    }

    fn take_stream(&mut self, number: u64, call: ChannelCall, outcome: Outcome<'_>) {
        let now = self.time.now;
        let place = self.channels.place_of(number);
        let channel = self.channels.get_mut(number);
        let failure = match calls::read::<StreamInfo>(outcome) {
            Ok(info) if channel_of(&info.config) == Some(&channel.name) => {
                channel.ask_at = now.after(ASK_AGAIN);
                return self.learn(info.config);
            }
            Ok(_) => Failure {
                code: NAME_IN_USE,
                text: format!("stream {:?} exists, and is not a channel", channel.stream),
            },
            Err(failure) if failure.is_transient() => {
                channel.state = State::Unknown;
                channel.ask_at = now.after(ASK_AGAIN);
                let is_unused =
                    channel.groups.is_empty() && !self.channels.admitted.contains(&place);
                self.reject_waiting(number, &failure.text);
                if is_unused {
                    self.forget_channel(number);
                }
                return;
            }
            Err(failure) if failure.code == NAME_IN_USE => {
                channel.state = State::Unknown;
                channel.ask_at = now;
                return;
            }
            Err(failure) => failure,
        };
        channel.state = State::Missing(now);
        self.channels.admitted.remove(&place);
        if failure.code != STREAM_NOT_FOUND || matches!(call, ChannelCall::Create) {
            self.reject_waiting(number, &failure.text);
        }
    }

    fn handle_activity(&mut self, number: u64, call: ChannelCall, outcome: Outcome<'_>) {
        let now = self.time.now;
        // How long the channel has been idle, as far as this response shows.
        let idle = match call {
            ChannelCall::LastMessage => calls::read(outcome).map(|info: StreamInfo| {
                let last = u64::try_from(info.state.last_ts.nanos()).unwrap_or(0);
                Duration::from_nanos(self.time.wall.saturating_sub(last))
            }),
            _ => calls::read(outcome).map(|page: Page| {
                let is_used = page.consumers.iter().any(|it| it.has_clients());
                let is_whole = page.total <= page.consumers.len()
                    && page.missing.is_none_or(|names| names.is_empty());
                if is_used || !is_whole {
                    Duration::ZERO
                } else {
                    Duration::MAX
                }
            }),
        };
        if idle.is_err() {
            self.channels.doubt(number);
        }
        let used_at = now
            .since(Now::ZERO)
            .saturating_sub(idle.unwrap_or_default());
        let channel = self.channels.get_mut(number);
        channel.active_at = channel.active_at.max(Now::from_duration(used_at));
        if self.inactive_at(number) > now {
            return;
        }
        if matches!(call, ChannelCall::LastMessage) {
            return self.ask(number, ChannelCall::Consumers);
        }
        self.channels.doubt(number);
        self.ask(number, ChannelCall::Delete);
    }
}

/// Computes [`Channel::subject`], which is empty if the stream has no subjects.
fn subject_of(config: &StreamConfig) -> (Vec<u8>, bool) {
    let first = config.subjects.first().map_or("", String::as_str);
    let tokens = first.split('.');
    let tokens = tokens.map(|it| if matches!(it, "*" | ">") { "_" } else { it });
    let subject = tokens.collect::<Vec<_>>().join(".");
    let is_literal = subject == first;
    (subject.into_bytes(), is_literal)
}

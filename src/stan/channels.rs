//! Finds, creates and deletes the streams that back channels. *Control path.*
//!
//! The adapter (which serves NATS Streaming clients) learns which channels exist from a list of all
//! streams, and from their advisories. If an advisory is lost, it queries the stream when the
//! channel is used.

use super::calls::{self, ApiError, CALL_TIMEOUT, NAME_IN_USE, Outcome, Purpose, STREAM_NOT_FOUND};
use super::mapping::{CLIENTS_STREAM, apply_limits, channel_config, channel_of, stream_name};
use super::publishing::UnsentPublish;
use super::subjects::ADVISORIES;
use super::timers::Timer;
use super::{Adapter, Io};
use serde::Deserialize;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_jetstream::config::StreamConfig;
use trunkline_jetstream::errors;
use trunkline_jetstream::json::{self, Time};
use trunkline_jetstream::stream::SliceStatus;

pub(super) const TOO_MANY_CHANNELS: &str = "too many channels";

/// Polling interval of a channel that is waiting for something.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Interval between two queries about a stream that accepts no messages.
const QUERY_INTERVAL: Duration = Duration::from_millis(250);
/// How long a new channel waits for pending lookups, in case one of the streams being looked up
/// already backs that channel.
const LOOKUP_TIMEOUT: Duration = Duration::from_millis(500);
const LIST_RETRY_DELAY: Duration = Duration::from_secs(1);

/// The memory accounted per channel, in addition to its names.
const CHANNEL_BYTES: usize = 512;

#[derive(Debug, Default)]
pub(super) struct Channels {
    by_id: BTreeMap<u64, Channel>,
    by_name: BTreeMap<String, u64>,
    by_stream: BTreeMap<String, u64>,
    /// The channels that count against `max_channels`, with their names in lower case.
    admitted: BTreeSet<(String, u64)>,
    due: BTreeSet<u64>,
    /// Whether the full list of streams has been read.
    is_listed: bool,
    list_call: Option<u64>,
    /// The streams being looked up because of an advisory.
    lookups: BTreeSet<String>,
}

#[derive(Debug)]
pub(super) struct Channel {
    pub(super) name: String,
    pub(super) stream: String,
    /// The subject on which the stream accepts messages. Empty if the stream has no subjects.
    pub(super) subject: Vec<u8>,
    /// Whether the stream subscribes to exactly `subject`, and not to a wildcard that matches it.
    pub(super) is_subject_literal: bool,
    state: ChannelState,
    call: Option<u64>,
    /// The earliest time at which a query may be repeated.
    query_at: MonoTime,
    /// When the stream's subject last had a subscription.
    pub(super) listener_seen_at: MonoTime,
    pub(super) active_at: MonoTime,
    pub(super) unsent: VecDeque<UnsentPublish>,
    pub(super) groups: BTreeSet<u64>,
    pub(super) members: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum ChannelState {
    /// The adapter must query whether the channel has a stream.
    Unknown,
    /// The channel has been known to have no stream since this time.
    Missing(MonoTime),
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
        self.state == ChannelState::Open
    }

    /// Derives the subject for publishes from the stream's first subject.
    fn set_subject(&mut self, config: &StreamConfig) {
        let first = config.subjects.first().map_or("", String::as_str);
        let tokens = first.split('.').map(|token| match token {
            "*" | ">" => "_",
            literal => literal,
        });
        self.subject = tokens.collect::<Vec<_>>().join(".").into_bytes();
        self.is_subject_literal = self.subject == first.as_bytes();
    }

    fn bytes(&self) -> u64 {
        (CHANNEL_BYTES + 6 * self.name.len()) as u64
    }
}

impl Channels {
    pub(super) fn find(&self, name: &str) -> Option<u64> {
        self.by_name.get(name).copied()
    }

    pub(super) fn get(&self, id: u64) -> &Channel {
        &self.by_id[&id]
    }

    pub(super) fn get_mut(&mut self, id: u64) -> &mut Channel {
        self.by_id
            .get_mut(&id)
            .expect("a channel exists while its id is in use")
    }

    pub(super) fn schedule(&mut self, id: u64) {
        self.due.insert(id);
    }

    pub(super) fn has_due(&self) -> bool {
        !self.due.is_empty()
    }

    /// Whether the channel limit `max` is certainly reached. 0 means no limit.
    pub(super) fn is_at_limit(&self, max: u64) -> bool {
        self.is_listed && self.lookups.is_empty() && (1..=self.admitted.len() as u64).contains(&max)
    }

    /// Marks a channel for a recheck, because its stream may be gone.
    pub(super) fn invalidate(&mut self, id: u64) {
        let channel = self.get_mut(id);
        if channel.is_open() {
            channel.state = ChannelState::Unknown;
        }
        self.schedule(id);
    }

    fn admission_key(&self, id: u64) -> (String, u64) {
        (self.get(id).name.to_lowercase(), id)
    }

    pub(super) fn check_invariants(&self) {
        let Channels {
            by_id,
            by_name,
            by_stream,
            admitted,
            // No invariants to check: these may refer to channels that are gone.
            due: _,
            lookups: _,
            is_listed: _,
            list_call: _,
        } = self;
        assert!(by_name.iter().all(|(name, id)| by_id[id].name == *name));
        assert!(by_stream.values().all(|id| by_id.contains_key(id)));
        assert!(admitted.iter().all(|(_, id)| by_id.contains_key(id)));
    }
}

impl Adapter {
    /// Returns a channel's id, creating its entry if necessary. The channel may not have a stream
    /// yet.
    pub(super) fn find_or_add_channel(&mut self, name: &str) -> u64 {
        if let Some(id) = self.channels.find(name) {
            return id;
        }

        let id = self.new_id();
        let stream = stream_name(name);
        let channel = Channel {
            name: name.to_owned(),
            stream: stream.clone(),
            subject: Vec::new(),
            is_subject_literal: true,
            state: ChannelState::Unknown,
            call: None,
            query_at: MonoTime::ZERO,
            listener_seen_at: MonoTime::NEVER,
            active_at: self.time.now,
            unsent: VecDeque::new(),
            groups: BTreeSet::new(),
            members: 0,
        };

        self.bytes += channel.bytes();
        self.channels.by_name.insert(name.to_owned(), id);
        self.channels.by_stream.entry(stream).or_insert(id);
        self.channels.by_id.insert(id, channel);
        self.channels.schedule(id);
        id
    }

    fn remove_channel(&mut self, id: u64) {
        let channels = &mut self.channels;
        let channel = channels.by_id.remove(&id).expect("the channel exists");
        channels.by_name.remove(&channel.name);
        if channels.by_stream.get(&channel.stream) == Some(&id) {
            channels.by_stream.remove(&channel.stream);
        }
        self.timers.cancel(Timer::Channel(id));
        self.bytes -= channel.bytes();
    }

    /// Requests a page of the stream list, and cancels any earlier list request.
    pub(super) fn list_channels(&mut self, offset: usize) {
        if let Some(previous) = self.channels.list_call {
            self.cancel_call(previous);
        }
        let body = format!(r#"{{"offset":{offset}}}"#).into_bytes();
        self.channels.list_call = Some(self.call_api("STREAM.LIST", body, Purpose::List(offset)));
    }

    pub(super) fn handle_stream_list(&mut self, offset: usize, outcome: Outcome<'_>) {
        let page: Page = match calls::parse_outcome(outcome) {
            Ok(page) => page,
            Err(failure) => {
                self.warn(format!("cannot list the channels: {}", failure.text));
                return self.set_timer(Timer::Listing, LIST_RETRY_DELAY);
            }
        };

        let next = offset + page.streams.len();
        for stream in page.streams {
            self.register_stream(stream.config);
        }

        if next > offset && next < page.total {
            self.list_channels(next)
        } else {
            self.channels.is_listed = true;
        }
    }

    pub(super) fn handle_advisory(&mut self, subject: &[u8]) {
        let subject_text = str::from_utf8(subject).ok();
        let Some((event, stream)) =
            subject_text.and_then(|text| text.strip_prefix(ADVISORIES)?.split_once('.'))
        else {
            return;
        };

        let channel_id = self.channels.by_stream.get(stream).copied();
        match (event, channel_id) {
            ("LEADER_ELECTED", Some(id)) => {
                for group in &self.channels.get(id).groups {
                    self.groups.invalidate(*group);
                }
            }
            ("DELETED", Some(id)) => self.channels.invalidate(id),
            ("CREATED", Some(id)) if self.channels.get(id).call.is_some() => {}
            ("CREATED" | "UPDATED" | "RESTORE_COMPLETE" | "LEADER_ELECTED", _)
                if stream != CLIENTS_STREAM && self.channels.lookups.insert(stream.to_owned()) =>
            {
                let purpose = Purpose::Lookup(stream.to_owned());
                self.call_api(&format!("STREAM.INFO.{stream}"), Vec::new(), purpose);
            }
            _ => {}
        }
    }

    pub(super) fn handle_lookup(&mut self, stream: &str, outcome: Outcome<'_>) {
        self.channels.lookups.remove(stream);
        if let Ok(StreamInfo { config, .. }) = calls::parse_outcome(outcome) {
            self.register_stream(config);
        }
    }

    /// Registers a stream that may be a channel, and applies the configured limits to it.
    fn register_stream(&mut self, mut config: StreamConfig) {
        let channel_id = self.channels.by_stream.get(&config.name).copied();
        let name = channel_of(&config);
        if let Some(id) = channel_id.filter(|id| Some(&*self.channels.get(*id).name) != name) {
            self.channels.invalidate(id);
        }

        let is_managed = match name {
            Some(name) => {
                let id = self.find_or_add_channel(name);
                self.open_channel(id, &config)
            }
            None => config.name == CLIENTS_STREAM,
        };

        if is_managed && apply_limits(&mut config, &self.options) {
            let call = format!("STREAM.UPDATE.{}", config.name);
            let body = json::write(&config);
            self.call_api(&call, body, Purpose::Update(config.name));
        }
    }

    pub(super) fn handle_update(&mut self, stream: &str, outcome: Outcome<'_>) {
        if let Some(failure) = outcome
            .err()
            .filter(|failure| failure.code != STREAM_NOT_FOUND)
        {
            let text = &failure.text;
            self.warn(format!(
                "cannot give {stream:?} its limits and replicas: {text}"
            ));
            // Retry later, because the cluster's other servers may not have started yet.
            self.set_timer(Timer::Listing, CALL_TIMEOUT);
        }
    }

    /// Binds a channel to the stream `config`. Returns `false` if the channel already has a
    /// different stream.
    fn open_channel(&mut self, id: u64, config: &StreamConfig) -> bool {
        let channels = &mut self.channels;
        let admission_key = channels.admission_key(id);
        let previous = channels.get(id).stream.clone();
        if previous != config.name {
            if channels.admitted.contains(&admission_key) {
                let name = &channels.get(id).name;
                let stream = &config.name;
                let text = format!("ignores {stream:?}: the channel {name:?} is {previous:?}");
                self.warn(text);
                return false;
            }
            channels.by_stream.retain(|_, channel| *channel != id);
            channels.get_mut(id).stream.clone_from(&config.name);
        }

        channels.by_stream.insert(config.name.clone(), id);
        channels.admitted.insert(admission_key);
        channels.schedule(id);

        let channel = channels.get_mut(id);
        channel.set_subject(config);
        if !channel.is_open() {
            for group in &channel.groups {
                self.groups.schedule(*group);
            }
        }

        // If a deletion is in flight, its response decides the state.
        let call = channel.call.and_then(|call| self.calls.get(&call));
        if !call
            .is_some_and(|call| matches!(call.purpose, Purpose::Channel(_, ChannelCall::Delete)))
        {
            channel.state = ChannelState::Open;
            if let Some(call) = channel.call.take() {
                self.cancel_call(call);
            }
        }
        true
    }

    /// Advances one slice (a bounded number) of the channels that are due.
    pub(super) fn advance_channels(&mut self, io: &mut Io<'_>) -> SliceStatus {
        let slice_end = io.log.slice_end();
        while let Some(id) = self.channels.due.pop_first() {
            io.log.meter.count(cost::LOOKUP);
            if self.channels.by_id.contains_key(&id) {
                self.advance_channel(id, io);
            }
            if io.log.meter.has_reached(slice_end) {
                return SliceStatus::More;
            }
        }
        SliceStatus::Idle
    }

    fn advance_channel(&mut self, id: u64, io: &mut Io<'_>) {
        let is_stuck = self.send_unsent(id, io);
        if is_stuck {
            self.set_timer(Timer::Channel(id), POLL_INTERVAL);
        }

        let channel = self.channels.get(id);
        if channel.call.is_some() {
            return;
        }

        let now = self.time.now;
        match channel.state {
            ChannelState::Missing(since) => self.create_channel(id, now.since(since)),
            ChannelState::Open if channel.unsent.is_empty() => self.check_activity(id),
            // The unsent publishes are making progress.
            ChannelState::Open if !is_stuck => {}
            ChannelState::Open | ChannelState::Unknown if channel.query_at <= now => {
                self.send_query(id, ChannelCall::Info);
            }
            ChannelState::Open | ChannelState::Unknown => {
                self.timers
                    .set_at_latest(Timer::Channel(id), channel.query_at);
            }
        }
    }

    fn send_query(&mut self, id: u64, kind: ChannelCall) {
        let channel = self.channels.get(id);
        let (call, body) = match kind {
            ChannelCall::Info | ChannelCall::LastMessage => ("STREAM.INFO", Vec::new()),
            ChannelCall::Create => {
                let config = channel_config(&channel.name, &self.options);
                ("STREAM.CREATE", json::write(&config))
            }
            ChannelCall::Consumers => ("CONSUMER.LIST", Vec::new()),
            ChannelCall::Delete => ("STREAM.DELETE", Vec::new()),
        };

        let call = format!("{call}.{}", channel.stream);
        let call = self.call_api(&call, body, Purpose::Channel(id, kind));
        self.channels.get_mut(id).call = Some(call);
    }

    /// Creates a channel's stream, if a publish or a subscription needs it. `waited` is how long
    /// the stream has been known to be missing.
    fn create_channel(&mut self, id: u64, waited: Duration) {
        let channels = &self.channels;
        if !channels.is_listed || !channels.lookups.is_empty() && waited < LOOKUP_TIMEOUT {
            if waited >= CALL_TIMEOUT {
                self.reject_waiting(id, &errors::CLUSTER_NOT_AVAILABLE.description);
            }
            return self.set_timer(Timer::Channel(id), POLL_INTERVAL);
        }

        for group in channels.get(id).groups.clone() {
            self.handle_lost_consumer(group);
        }

        let channel = self.channels.get(id);
        let has_joins = |group: &u64| self.groups.get(*group).has_joins();
        if channel.unsent.is_empty() && !channel.groups.iter().any(has_joins) {
            if channel.groups.is_empty() {
                self.remove_channel(id);
            }
            return;
        }

        match self.admit_channel(id) {
            Ok(()) => self.send_query(id, ChannelCall::Create),
            Err(text) => {
                self.reject_waiting(id, &text);
                self.channels.schedule(id);
            }
        }
    }

    fn admit_channel(&mut self, id: u64) -> Result<(), String> {
        let channels = &mut self.channels;
        let max = self.options.max_channels;
        let name = &channels.get(id).name;
        let (lowercase, _) = channels.admission_key(id);
        let next = channels.admitted.range((lowercase.clone(), 0)..).next();
        if let Some((_, other)) = next.filter(|(other, _)| *other == lowercase) {
            // Client applications compare this error text, so the typo must stay.
            return Err(format!(
                "rejecting channel \"{name}\" because channel \"{}\" alreay exists (different \
                 cases not allowed)",
                channels.get(*other).name
            ));
        }

        if max > 0 && channels.admitted.len() as u64 >= max {
            return Err(TOO_MANY_CHANNELS.to_owned());
        }

        let stream = stream_name(name);
        let previous = std::mem::replace(&mut channels.get_mut(id).stream, stream.clone());
        channels.by_stream.remove(&previous);
        channels.by_stream.insert(stream, id);
        channels.admitted.insert((lowercase, id));
        Ok(())
    }

    /// Rejects the publishes and subscriptions that wait for a channel.
    fn reject_waiting(&mut self, id: u64, error: &str) {
        self.reject_unsent(id, MonoTime::NEVER, error);
        for group in self.channels.get(id).groups.clone() {
            self.reject_joins(group, error);
        }
    }

    /// Starts deleting an open channel if it has been inactive for too long.
    fn check_activity(&mut self, id: u64) {
        match self.inactive_at(id) {
            at if at <= self.time.now => self.send_query(id, ChannelCall::LastMessage),
            at => self.timers.set(Timer::Channel(id), at),
        }
    }

    fn inactive_at(&self, id: u64) -> MonoTime {
        let channel = self.channels.get(id);
        match self.options.limits_of(&channel.name).max_inactivity {
            max if max.is_zero() || !channel.groups.is_empty() => MonoTime::NEVER,
            max => channel.active_at.after(max),
        }
    }

    pub(super) fn handle_channel_response(
        &mut self,
        id: u64,
        call: ChannelCall,
        outcome: Outcome<'_>,
    ) {
        let now = self.time.now;
        self.channels.schedule(id);
        let channel = self.channels.get_mut(id);
        channel.call = None;
        match call {
            ChannelCall::Info | ChannelCall::Create => self.handle_stream_info(id, call, outcome),
            ChannelCall::LastMessage | ChannelCall::Consumers => {
                self.handle_activity(id, call, outcome);
            }
            ChannelCall::Delete => (channel.active_at, channel.query_at) = (now, now),
        }
    }

    fn handle_stream_info(&mut self, id: u64, call: ChannelCall, outcome: Outcome<'_>) {
        let now = self.time.now;
        let admission_key = self.channels.admission_key(id);
        let channel = self.channels.get_mut(id);

        let failure = match calls::parse_outcome::<StreamInfo>(outcome) {
            Ok(info) if channel_of(&info.config) == Some(&channel.name) => {
                channel.query_at = now.after(QUERY_INTERVAL);
                return self.register_stream(info.config);
            }
            Ok(_) => ApiError {
                code: NAME_IN_USE,
                text: format!("stream {:?} exists, and is not a channel", channel.stream),
            },
            Err(failure) if failure.is_transient() => {
                channel.state = ChannelState::Unknown;
                channel.query_at = now.after(QUERY_INTERVAL);
                let is_unused =
                    channel.groups.is_empty() && !self.channels.admitted.contains(&admission_key);
                self.reject_waiting(id, &failure.text);
                if is_unused {
                    self.remove_channel(id);
                }
                return;
            }
            Err(failure) if failure.code == NAME_IN_USE => {
                channel.state = ChannelState::Unknown;
                channel.query_at = now;
                return;
            }
            Err(failure) => failure,
        };

        channel.state = ChannelState::Missing(now);
        self.channels.admitted.remove(&admission_key);
        if failure.code != STREAM_NOT_FOUND || matches!(call, ChannelCall::Create) {
            self.reject_waiting(id, &failure.text);
        }
    }

    fn handle_activity(&mut self, id: u64, call: ChannelCall, outcome: Outcome<'_>) {
        let now = self.time.now;
        // How long the channel has been idle, as far as this response shows.
        let idle = match call {
            ChannelCall::LastMessage => calls::parse_outcome(outcome).map(|info: StreamInfo| {
                let last = u64::try_from(info.state.last_ts.nanos()).unwrap_or(0);
                Duration::from_nanos(self.time.wall.saturating_sub(last))
            }),
            _ => calls::parse_outcome(outcome).map(|page: Page| {
                let is_used = page.consumers.iter().any(|consumer| consumer.has_clients());
                let is_complete = page.total <= page.consumers.len()
                    && page.missing.is_none_or(|names| names.is_empty());
                if is_used || !is_complete {
                    Duration::ZERO
                } else {
                    Duration::MAX
                }
            }),
        };

        if idle.is_err() {
            self.channels.invalidate(id);
        }
        let used_at = now
            .since(MonoTime::ZERO)
            .saturating_sub(idle.unwrap_or_default());
        let channel = self.channels.get_mut(id);
        channel.active_at = channel.active_at.max(MonoTime::from_duration(used_at));

        if self.inactive_at(id) > now {
            return;
        }
        if matches!(call, ChannelCall::LastMessage) {
            return self.send_query(id, ChannelCall::Consumers);
        }
        self.channels.invalidate(id);
        self.send_query(id, ChannelCall::Delete);
    }
}

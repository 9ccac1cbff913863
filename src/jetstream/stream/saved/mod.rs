//! What a stream keeps in its log beside the messages, and how it comes back after a restart.
//! *Control path.*
//!
//! | name of the state | what it is |
//! |---|---|
//! | `.` | the configuration of the stream |
//! | `.sources` | how far its sources are |
//! | `.` and another word | a state of the stream's service |
//! | `c.` | the configuration of the consumer `c` |
//! | `c` | its progress, which the consumer itself writes |
//!
//! No name of a consumer has a dot. The log of a replica has a state of its own, `.mark`.

mod damage;

use super::jobs::Job;
use super::recovery::{Recovery, write_memo};
use super::retention::TrimSubjects;
use super::service::Services;
use super::sourcing::{POSITIONS, are_positions};
use super::{Role, Stream};
use crate::api::{ConsumerInfo, Server};
use crate::config::StreamConfig;
use crate::consumer::config::ConsumerConfig;
use crate::consumer::{Consumer, ConsumerState, Moment};
use crate::json::{self, Time, UnknownFields};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use trunkline_base::budget::price;
use trunkline_log::{Applied, CONFIG_STATE, Doubt, FileOp, Log, MARK_STATE, SavedState};

pub(super) use damage::{Damage, safe_progress};

/// A configuration, and when its stream or consumer was created.
#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Created<T> {
    pub(super) config: T,
    pub(super) created: Time,
    /// Only of a stream.
    #[serde(skip_serializing_if = "Damage::is_none")]
    pub(super) damage: Damage,
    /// Only of a stream in a cluster.
    #[serde(skip_serializing_if = "json::is_default")]
    pub(super) revision: u64,
    /// Only of a stream whose restore is not finished.
    #[serde(skip_serializing_if = "json::is_default")]
    pub(super) is_restoring: bool,
}

/// The name of the stream's configuration.
pub(super) const STREAM: &[u8] = CONFIG_STATE;

impl Stream {
    /// A stream that the log remembers, with its consumers. `None` if the log has no configuration
    /// that can be read. Messages must wait until [`Stream::is_ready`].
    pub fn restored(
        server: Arc<Server>,
        mut log: Log,
        states: &BTreeMap<Box<[u8]>, SavedState>,
        seed: u64,
        time: Moment,
    ) -> Option<Stream> {
        let own: Created<StreamConfig> = read(states.get(STREAM)?)?;
        if let Some(mark) = Applied::among(states).filter(|_| !log.is_replicated()) {
            log.replicate(mark, Some(mark));
        }
        let mut stream = Stream::with_log(server, own.config, own.created, log, seed);
        stream.time = time;
        (stream.damage, stream.revision) = (own.damage, own.revision);
        if own.is_restoring {
            stream.give_up_restore();
            return Some(stream);
        }
        if stream.log.is_replicated() {
            stream.role = Role::Following;
        }
        let mut doubts = BTreeMap::new();
        if let Some(report) = stream.log.damage() {
            stream.damage.add(report, stream.config.retention);
            doubts.clone_from(&report.doubts);
        }
        let is_leading = stream.role == Role::Leading;
        if is_leading {
            stream.restore_consumers(states, &doubts);
            stream.restore_feeds(states.get(POSITIONS));
        }
        let recovery = Recovery::new(&mut stream);
        stream.jobs.push(Job::Recover(recovery));
        stream.is_recovering = true;
        // The server may have ended while it applied this limit. But damage may have brought
        // messages back, and that must not cost other messages.
        if is_leading && stream.config.max_msgs_per_subject > 0 && stream.log.damage().is_none() {
            stream.jobs.push(Job::TrimSubjects(TrimSubjects::default()));
        }
        Some(stream)
    }

    pub(super) fn restore_consumers(
        &mut self,
        states: &BTreeMap<Box<[u8]>, SavedState>,
        doubts: &BTreeMap<Box<[u8]>, Doubt>,
    ) {
        let names = states.keys().chain(doubts.keys());
        let names: BTreeSet<&str> = names.filter_map(|name| consumer_of(name)).collect();
        for name in names {
            if restore_consumer(self, name, states, doubts).is_none() {
                self.damage.offline_consumers.insert(name.to_owned());
                for state in [&config_of(name)[..], name.as_bytes()] {
                    let saved = states.get(state).map(|saved| (state.into(), saved.clone()));
                    self.damage.remains.extend(saved);
                }
            }
        }
    }

    /// The number of its consumers, also of those that another replica runs.
    pub fn consumer_count(&self) -> usize {
        match self.role {
            Role::Following => listed_consumers(self.log.states()),
            Role::Leading | Role::Leaving => self.consumers.listed_count(),
        }
    }

    /// The names of its consumers after one, also of those that another replica runs.
    pub fn saved_consumers<'a>(&'a self, after: &'a str) -> impl Iterator<Item = &'a str> {
        let configs = self.log.states().keys().filter(|name| name.ends_with(b"."));
        configs
            .filter_map(|name| consumer_of(name))
            .filter(move |name| *name > after)
    }

    /// The next consumers of a follower by name, as their states have them.
    pub fn saved_consumers_after(
        &self,
        after: &str,
        max: usize,
        time: Moment,
    ) -> Vec<ConsumerInfo> {
        let (states, parent) = (self.log.states(), self.parent());
        let mut names: Vec<&str> = self.saved_consumers(after).collect();
        names.sort_unstable();
        let infos = names.into_iter().take(max).filter_map(|name| {
            let own: Created<ConsumerConfig> = read(states.get(&config_of(name)[..])?)?;
            let mut consumer = match states.get(name.as_bytes()) {
                Some(saved) => Consumer::restored(
                    name,
                    own.config,
                    &parent,
                    &progress(saved)?,
                    &self.log,
                    time,
                ),
                None => Consumer::new(name, own.config, &parent, &self.log, time),
            };
            // One slice of its count, which is all that most consumers need.
            consumer.prepare(&self.log);
            let mut info = ConsumerInfo::new(&self.config.name, &consumer, own.created, time);
            info.cluster = self.cluster.as_deref().cloned();
            Some(info)
        });
        infos.collect()
    }

    /// Whether it knows its ids, lifetimes and schedules again.
    pub fn is_ready(&self) -> bool {
        !self.is_recovering
    }

    /// Goes on with a checkpoint, if one is due. To be called after [`Log::take_orders`].
    #[inline]
    pub fn take_checkpoint(&mut self, orders: &mut Vec<FileOp>) {
        if !self.log.wants_checkpoint() {
            return;
        }
        // A full disk needs its reserve for the records that free space.
        if self.is_ready() && !self.is_disk_full() {
            let ids = &self.admission.ids;
            let timers = (&self.timers, self.timers.lacks(&self.config));
            self.log
                .checkpointer()
                .write(&mut |place, out| write_memo(ids, timers, place, out));
        } else {
            self.log.checkpointer().put_off();
        }
        self.log_mut().take_orders(orders);
    }

    /// Writes a state anew if the log wants to forget its earlier records. One without an owner is
    /// removed: it would keep all later files on the disk. Returns whether there was such a state.
    pub fn renew_outdated_state(&mut self) -> bool {
        if let Some(name) = self.log.take_overgrown_state() {
            // A follower gets the new value from its leader.
            if self.role != Role::Following {
                self.save(&name);
            }
            return true;
        }
        let Some(name) = self.log.upkeep().outdated_state() else {
            return false;
        };
        let is_of_service = self.service().is_some_and(|it| it.owns_state(&name));
        if self.role != Role::Leading || *name == *MARK_STATE || is_of_service {
            self.log.rewrite_state(&name);
            return true;
        }
        if self.damage.needs_user() && *name != *STREAM {
            // The file that tells of the damage may go next.
            self.save(STREAM);
        }
        if !self.save(&name) && !self.save_remains(&name) {
            self.log.remove_state(&name);
        }
        true
    }

    /// Writes a state whole. Returns whether it has a value.
    pub(super) fn save(&mut self, name: &[u8]) -> bool {
        let Some(value) = self.saved(name) else {
            return false;
        };
        self.log.meter.count(value.len() * price::JSON_BYTE);
        self.log.put_state(name, &value);
        true
    }

    /// The value of a state. `None` if there is no such consumer any more, or if it is kept in
    /// memory only.
    pub(super) fn saved(&mut self, name: &[u8]) -> Option<Vec<u8>> {
        if name == STREAM {
            return Some(json::write(&Created {
                config: &self.config,
                created: self.created,
                damage: self.damage.clone(),
                revision: self.revision,
                is_restoring: self.is_restoring,
            }));
        }
        if let Some(service) = self.service().filter(|it| it.owns_state(name)) {
            return service.whole_state(name);
        }
        if name == POSITIONS {
            return self.sourcing.as_ref().map(|own| own.saved());
        }
        let consumer = std::str::from_utf8(name.strip_suffix(b".").unwrap_or(name)).ok()?;
        let kept = self.consumers.get_mut(consumer)?;
        let is_in_memory = kept.config().mem_storage && !self.log.is_replicated();
        if !name.ends_with(b".") {
            return (!is_in_memory).then(|| kept.whole_state());
        }
        // In a cluster, a restart takes only the progress of such a consumer.
        let comes_back = self.revision > 0 && kept.config().is_lasting();
        self.saved_config(consumer)
            .filter(|_| !is_in_memory || comes_back)
    }

    /// The value of the state with the configuration of a consumer.
    pub(super) fn saved_config(&self, consumer: &str) -> Option<Vec<u8>> {
        Some(json::write(&Created {
            config: self.consumers.get(consumer)?.config(),
            created: self.consumers.created(consumer)?,
            damage: Damage::default(),
            revision: 0,
            is_restoring: false,
        }))
    }
}

/// Whether a start could read a state.
pub fn is_readable(name: &[u8], saved: &SavedState, services: Services) -> bool {
    match name.strip_suffix(b".") {
        Some(b"") => read::<Created<StreamConfig>>(saved).is_some(),
        Some(_) => read::<Created<ConsumerConfig>>(saved).is_some(),
        None if name == POSITIONS => are_positions(saved),
        None => match services.of_state(name) {
            Some(format) => (format.is_readable)(saved),
            None => name == MARK_STATE || progress(saved).is_some(),
        },
    }
}

/// How many consumers of these states are in lists, which leave out those of mirrors and sources.
pub(super) fn listed_consumers(states: &BTreeMap<Box<[u8]>, SavedState>) -> usize {
    // To parse them all would take too long. In the texts of a configuration, quotes are escaped.
    let direct = memchr::memmem::Finder::new(br#""direct":true"#);
    let is_config = |name: &[u8]| name.ends_with(b".") && consumer_of(name).is_some();
    let configs = states.iter().filter(|(name, _)| is_config(name));
    let listed = configs.filter(|(_, saved)| direct.find(&saved.value).is_none());
    listed.count()
}

/// The name of a consumer's configuration.
pub(super) fn config_of(consumer: &str) -> Vec<u8> {
    format!("{consumer}.").into_bytes()
}

/// The consumer whose configuration or progress a state is.
pub(super) fn consumer_of(state: &[u8]) -> Option<&str> {
    let name = std::str::from_utf8(state.strip_suffix(b".").unwrap_or(state));
    name.ok()
        .filter(|name| !name.is_empty() && !name.starts_with('.'))
}

/// `None` if damage has taken a record that the consumer cannot do without.
fn restore_consumer(
    stream: &mut Stream,
    name: &str,
    states: &BTreeMap<Box<[u8]>, SavedState>,
    doubts: &BTreeMap<Box<[u8]>, Doubt>,
) -> Option<()> {
    let config = config_of(name);
    let of_config = doubts.get(&config[..]).copied();
    let of_progress = doubts.get(name.as_bytes()).copied();
    if of_config == Some(Doubt::Lost) || stream.damage.offline_consumers.contains(name) {
        return None;
    }
    let own: Created<ConsumerConfig> = read(states.get(&config[..])?)?;
    let (parent, log, time) = (stream.parent(), &stream.log, stream.time);
    let (consumer, is_set_back) = match states.get(name.as_bytes()) {
        Some(saved) => {
            let (progress, is_set_back) = safe_progress(saved, of_progress)?;
            let consumer = Consumer::restored(name, own.config, &parent, &progress, log, time);
            (consumer, is_set_back)
        }
        // Where it has begun may be lost.
        None if of_config.or(of_progress).is_some() => return None,
        None => (Consumer::new(name, own.config, &parent, log, time), false),
    };
    stream.consumers.insert(consumer, own.created);
    stream.consumers.start(name);
    if is_set_back {
        stream.damage.set_back.push(name.to_owned());
    }
    if of_progress.is_some() {
        // Its further changes must not follow a gap.
        stream.save(name.as_bytes());
    }
    Some(())
}

/// Whether the catalog of a cluster has had the stream with these states.
pub fn has_been_in_cluster(states: &BTreeMap<Box<[u8]>, SavedState>) -> bool {
    let own = states.get(STREAM).and_then(read::<Created<StreamConfig>>);
    states.contains_key(MARK_STATE) || own.is_some_and(|own| own.revision > 0)
}

/// Gives the stream in a log and its consumers one replica. Consumers in memory go, as at the
/// restart of a single server. Returns `false` if the log has no stream.
pub(crate) fn save_as_single(log: &mut Log) -> bool {
    let states = log.states().clone();
    let Some(mut own) = states.get(STREAM).and_then(read::<Created<StreamConfig>>) else {
        return false;
    };
    for (state, saved) in states.iter().filter(|(name, _)| name.ends_with(b".")) {
        let consumer = consumer_of(state).zip(read::<Created<ConsumerConfig>>(saved));
        match consumer {
            Some((name, own)) if own.config.mem_storage => {
                log.remove_state(name.as_bytes());
                log.remove_state(state);
            }
            Some((_, mut own)) if own.config.num_replicas > 1 => {
                own.config.num_replicas = 0;
                log.put_state(state, &json::write(&own));
            }
            _ => {}
        }
    }
    if own.revision > 0 || own.config.num_replicas > 1 {
        (own.revision, own.config.num_replicas, own.config.placement) = (0, 1, None);
        log.put_state(STREAM, &json::write(&own));
    }
    true
}

/// What the configuration of a stream says is left for a user to decide after damage.
pub fn has_open_damage(states: &BTreeMap<Box<[u8]>, SavedState>) -> bool {
    let own = states.get(STREAM).and_then(read::<Created<StreamConfig>>);
    own.is_some_and(|own| own.damage.needs_user())
}

pub(super) fn read<T: DeserializeOwned>(saved: &SavedState) -> Option<T> {
    json::read(&saved.value, UnknownFields::Ignore).ok()
}

pub(super) fn progress(saved: &SavedState) -> Option<ConsumerState> {
    let mut state = ConsumerState::read(&saved.value).ok()?;
    for change in &saved.changes {
        state.change(change).ok()?;
    }
    Some(state)
}

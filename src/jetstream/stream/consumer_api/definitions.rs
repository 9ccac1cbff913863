//! Consumer definitions, of which a cluster's catalog (the replicated state of the meta group)
//! keeps a copy. *Control path.*
//!
//! A memory stream loses its consumers in a restart. It therefore responds to a request that
//! changes a consumer only once the catalog has the change, unless the catalog is unavailable. For
//! a deletion, every stream waits in this way.
//!
//! Invariant: when a call that adds, updates or removes a consumer returns, the change is in the
//! log and in the [`DefinitionWatch`].

use super::feeding::without_start;
use crate::config::{Retention, Storage};
use crate::consumer::config::ConsumerConfig;
use crate::consumer::{Consumer, ConsumerState, Event, Moment, lost_work_state_name};
use crate::history::{Action, changed_fields, initial_fields};
use crate::json::{self, Time, UnknownFields};
use crate::stream::core::{Core, backlog};
use crate::stream::replies::{outcome_unknown, replace_with_error};
use crate::stream::saved::{
    Created, STREAM, config_state_name, consumer_of, parse_progress, parse_state, safe_progress,
};
use crate::stream::{Role, SliceStatus};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;
use trunkline_api::ledger::{Cause, LostWork};
use trunkline_log::{Filter, SavedState, Suspicion};

/// Tracks changes to *lasting* consumers (those whose definitions the catalog keeps), while the
/// stream's host (the part that runs it on its shard) is watching for such changes.
#[derive(Debug, Default)]
pub(in crate::stream) struct DefinitionWatch {
    /// The changed consumers that were not yet reported to the host.
    redefined: BTreeSet<String>,
    /// The consumers whose responses are waiting for the catalog.
    unconfirmed: BTreeSet<String>,
}

/// A response that waits until the catalog has a consumer's definition or its removal.
#[derive(Debug)]
pub(in crate::stream) struct PendingResponse {
    consumer: String,
    reply: Box<[u8]>,
    payload: Vec<u8>,
}

impl PendingResponse {
    /// Responds that the outcome is unknown, because the stream has lost leadership.
    pub(super) fn abort(&self, core: &mut Core) {
        let payload = replace_with_error(&self.payload, &outcome_unknown());
        core.respond(&self.reply, b"", &payload);
    }

    pub(super) fn new(consumer: &str, reply: &[u8], payload: Vec<u8>) -> PendingResponse {
        PendingResponse {
            consumer: consumer.to_owned(),
            reply: reply.into(),
            payload,
        }
    }

    pub(super) fn run(&self, core: &mut Core, watch: Option<&DefinitionWatch>) -> SliceStatus {
        if awaits_catalog(core, watch, &self.consumer) {
            return SliceStatus::Reading;
        }
        core.respond(&self.reply, b"", &self.payload);
        SliceStatus::Idle
    }
}

/// Adds, updates and removes the consumers of a stream.
#[derive(Debug)]
pub struct Definitions<'a> {
    core: &'a mut Core,
    watch: &'a mut Option<Box<DefinitionWatch>>,
}

impl Definitions<'_> {
    #[inline]
    pub(in crate::stream) fn new<'a>(
        core: &'a mut Core,
        watch: &'a mut Option<Box<DefinitionWatch>>,
    ) -> Definitions<'a> {
        Definitions { core, watch }
    }

    /// Adds a consumer with a validated, filled-in configuration. It delivers nothing before
    /// `Consumers::start`.
    pub(in crate::stream) fn add_consumer(&mut self, name: &str, config: ConsumerConfig) {
        let time = self.core.time;
        let consumer = Consumer::new(name, config, &self.core.parent(), &self.core.log, time);
        let consumers = &mut self.core.consumers;
        if !consumer.config().direct {
            consumers.events.push_back((name.into(), Event::Created));
        }
        if consumer.counts(time).pause_remaining.is_some() {
            consumers.events.push_back((name.into(), Event::Paused));
        }
        consumers.insert(consumer, Time::since_epoch(time.wall));

        self.forget_offline_consumer(name);
        self.core.save(&config_state_name(name));
        self.mark_redefined(name);

        if let Some(mut event) = self.core.consumer_event(Action::ConsumerCreated, name)
            && let Some(consumer) = self.core.consumers.get(name)
        {
            event.changes = initial_fields(consumer.config());
            self.core.record(event);
        }
    }

    /// Adds a consumer from another server, which resumes from `state`. Its configuration is
    /// validated and filled in. It delivers nothing before `Consumers::start`.
    pub(in crate::stream) fn add_restored(
        &mut self,
        config: ConsumerConfig,
        created: Time,
        state: Option<&ConsumerState>,
    ) {
        let name = config.name.clone();
        let consumer = build_consumer(self.core, &name, config, state);

        self.core.consumers.insert(consumer, created);
        self.core.save(&config_state_name(&name));
        self.core.save(name.as_bytes());
        self.mark_redefined(&name);
    }

    /// Replaces a consumer's configuration with one that is filled in and has passed the update
    /// checks.
    pub(super) fn update_consumer(&mut self, name: &str, config: ConsumerConfig) {
        // Start the history event while the old configuration is still in place.
        let mut event = self.core.consumer_event(Action::ConsumerUpdated, name);
        if let Some(event) = &mut event
            && let Some(old) = self.core.consumers.get(name)
        {
            event.changes = changed_fields(old.config(), &config);
            if !old.config().filters().eq(config.filters()) {
                event.unfinished = backlog(old);
            }
        }
        let removal = event.map(|event| self.core.start_removal(event, Cause::Abandoned));

        // Mark it both before and after, because the update may change whether the consumer is
        // lasting.
        self.mark_redefined(name);
        let time = self.core.time;
        let mut filter_change = None;
        self.core.with_consumer(name, time, |consumer, _, outputs| {
            let old_filter = consumer.filter().clone();
            consumer.update(config, time, outputs);
            if *consumer.filter() != old_filter {
                filter_change = Some((old_filter, consumer.filter().clone()));
            }
        });
        if let Some((old_filter, new_filter)) = filter_change
            && self.core.consumers.refilter(name, &old_filter, &new_filter)
        {
            self.core
                .handle_interest_ended(old_filter, Cause::Abandoned);
        }

        self.core.save_config(&config_state_name(name));
        self.mark_redefined(name);
        if let Some(removal) = removal {
            self.core.record_removal(*removal);
        }
    }

    /// Removes a consumer, and returns whether it existed. Messages that were kept only for it are
    /// removed, except in a work queue.
    pub(in crate::stream) fn remove_consumer(&mut self, name: &str) -> bool {
        self.remove_consumer_with_cause(name, Cause::Abandoned)
    }

    /// Removes a consumer that reached its `inactive_threshold`, which is the normal end of an
    /// ephemeral one.
    pub(in crate::stream) fn remove_inactive_consumer(&mut self, name: &str) {
        let cause = match self.core.consumers.get(name) {
            Some(consumer) if consumer.config().is_durable() => Cause::InactiveThreshold,
            _ => Cause::Abandoned,
        };
        self.remove_consumer_with_cause(name, cause);
    }

    fn remove_consumer_with_cause(&mut self, name: &str, cause: Cause) -> bool {
        // Whatever the storage, the response to a deletion waits for the catalog.
        if self.core.consumers.get(name).is_some() || self.is_offline_consumer(name) {
            self.mark_redefined(name);
            if let Some(watch) = self.watch
                && watch.redefined.contains(name)
            {
                watch.unconfirmed.insert(name.to_owned());
            }
        }

        let Some(consumer) = self.core.consumers.get(name) else {
            return self.forget_offline_consumer(name);
        };
        let event = self.core.consumer_end_event(name, cause);
        let removal = event.map(|event| self.core.start_removal(event, cause));

        // The stream takes over the record of the consumer's lost work.
        if consumer.has_lost_work() {
            let lost = consumer.ledger().lost;
            self.core.ledger.inherit(&lost, self.core.time.wall);
            self.core.remove_state(&lost_work_state_name(name));
        }
        let consumer = self.core.consumers.get_mut(name).expect("the name exists");
        for (cause, count) in consumer.take_unrecorded_losses() {
            self.core.record_consumer_loss(name, cause, count);
        }

        self.core.remove_state(&config_state_name(name));
        self.core.remove_state(name.as_bytes());
        let consumers = &mut self.core.consumers;
        let filter = consumers
            .remove(name, &self.core.log)
            .expect("the name exists");
        self.core.handle_interest_ended(filter, cause);
        if let Some(removal) = removal {
            self.core.record_removal(*removal);
        }
        true
    }

    /// Adjusts the consumers with an explicit replica count to the stream's. Each may have at most
    /// as many replicas, and must have exactly as many in a work queue or interest stream.
    pub(in crate::stream) fn adjust_consumer_replicas(&mut self) {
        let stream_replicas = self.core.config.num_replicas;
        let must_match = self.core.config.retention != Retention::Limits;
        let mut mismatched = Vec::new();
        for consumer in self.core.consumers.iter() {
            let replicas = consumer.config().num_replicas;
            if replicas > stream_replicas
                || must_match && replicas != 0 && replicas != stream_replicas
            {
                mismatched.push((consumer.name().to_owned(), consumer.config().clone()));
            }
        }

        for (name, mut config) in mismatched {
            config.num_replicas = stream_replicas;
            self.update_consumer(&name, config);
        }
    }

    /// Discards the offline consumer of this name, after a user has created or deleted a consumer
    /// with that name. Returns whether there was one.
    fn forget_offline_consumer(&mut self, name: &str) -> bool {
        if !self.core.damage.offline_consumers.remove(name) {
            return false;
        }

        self.core.damage.proven_damaged.remove(name);
        for state in [&config_state_name(name)[..], name.as_bytes()] {
            self.core.damage.remains.remove(state);
            self.core.log.remove_state(state);
        }

        self.core.save(STREAM);
        self.core
            .handle_interest_ended(Filter::all(), Cause::Abandoned);
        true
    }

    /// Starts tracking consumer changes. Returns all the consumers that the host must check
    /// initially.
    pub fn watch_definitions(&mut self) -> Vec<String> {
        let unconfirmed = self.watch.get_or_insert_default().unconfirmed.clone();
        let consumers = self.core.consumers.iter();
        let lasting = consumers.filter(|consumer| consumer.config().is_long_lived());
        let names = lasting.map(|consumer| consumer.name().to_owned());

        names.chain(unconfirmed).collect()
    }

    /// Takes the consumers that were created, updated or removed since the last call.
    #[inline]
    pub fn take_redefined(&mut self) -> BTreeSet<String> {
        let watch = self.watch.as_mut();
        watch.map_or_else(BTreeSet::new, |watch| std::mem::take(&mut watch.redefined))
    }

    /// Returns the definition that the catalog should hold, or `None` if there is no lasting
    /// consumer of this name.
    pub fn definition(&self, name: &str) -> Option<Vec<u8>> {
        if !self.core.consumers.get(name)?.config().is_long_lived() {
            return None;
        }
        self.core.serialize_config(name)
    }

    /// Removes a consumer that was deleted while its stream was offline, unless a newer one has the
    /// same name. `definition` is the catalog's copy of the deleted one.
    pub fn remove_deleted(&mut self, name: &str, definition: &[u8]) {
        let deleted = json::read::<Created<ConsumerConfig>>(definition, UnknownFields::Ignore);
        let created = self.core.consumers.created(name);
        if deleted.is_ok_and(|deleted| created.is_none_or(|created| created == deleted.created)) {
            self.remove_consumer(name);
        }
    }

    /// Whether a consumer is offline because its records are corrupt.
    pub fn is_offline_consumer(&self, name: &str) -> bool {
        self.core.damage.offline_consumers.contains(name)
    }

    /// Records that the catalog is up to date for a consumer. Returns whether responses were
    /// waiting.
    pub fn confirm_definition(&mut self, name: &str) -> bool {
        let watch = self.watch.as_mut();
        watch.is_some_and(|watch| watch.unconfirmed.remove(name))
    }

    /// Releases all responses that wait for the catalog. Returns whether there were any.
    pub fn confirm_all_definitions(&mut self) -> bool {
        let watch = self.watch.as_mut();
        watch.is_some_and(|watch| !std::mem::take(&mut watch.unconfirmed).is_empty())
    }

    /// Creates those of the consumers, given by name and definition, that the log lacks. They start
    /// from scratch.
    pub fn define_consumers<'a>(
        &mut self,
        definitions: impl Iterator<Item = (&'a str, &'a [u8])>,
        time: Moment,
    ) {
        let is_empty = self.core.state().last_time == 0;
        let mut states = BTreeMap::new();
        for (name, value) in definitions {
            let state_name = config_state_name(name);
            if self.core.log.states().contains_key(&state_name[..]) {
                continue;
            }

            let value = if is_empty && let Some(restarted) = without_start(name, value) {
                restarted
            } else {
                value.to_vec()
            };
            self.core.log.put_state(&state_name, &value);
            self.core.follower_consumer_count.take();
            let changes = Vec::new();
            states.insert(state_name.into_boxed_slice(), SavedState { value, changes });
        }

        // A follower reads them when it becomes leader.
        if self.core.role == Role::Leading {
            self.core.time = time;
            self.restore_consumers(&states, &BTreeMap::new());
        }
    }

    pub(in crate::stream) fn restore_consumers(
        &mut self,
        states: &BTreeMap<Box<[u8]>, SavedState>,
        doubts: &BTreeMap<Box<[u8]>, Suspicion>,
    ) {
        let state_names = states.keys().chain(doubts.keys());
        let names: BTreeSet<&str> = state_names.filter_map(|name| consumer_of(name)).collect();
        for name in names {
            if restore_consumer(self.core, name, states, doubts).is_some() {
                continue;
            }

            // The consumer is offline. Keep what is left of its states.
            let damage = &mut self.core.damage;
            damage.offline_consumers.insert(name.to_owned());
            damage.proven_damaged.insert(name.to_owned());
            for state in [&config_state_name(name)[..], name.as_bytes()] {
                if let Some(saved) = states.get(state) {
                    damage.remains.insert(state.into(), saved.clone());
                }
            }
        }
    }

    /// Marks a consumer that is created, updated or about to be removed.
    fn mark_redefined(&mut self, name: &str) {
        let consumer = self.core.consumers.get(name);
        let is_lasting = consumer.is_none_or(|consumer| consumer.config().is_long_lived());
        if is_lasting && let Some(watch) = self.watch {
            watch.redefined.insert(name.to_owned());
            if self.core.config.storage == Storage::Memory {
                watch.unconfirmed.insert(name.to_owned());
            }
        }
    }
}

/// Whether a response about this consumer must wait until the catalog has its latest change.
pub(super) fn awaits_catalog(core: &Core, watch: Option<&DefinitionWatch>, name: &str) -> bool {
    core.role == Role::Leading && watch.is_some_and(|watch| watch.unconfirmed.contains(name))
}

/// Restores a consumer from its saved states. `doubts` lists the states that damage may have
/// affected. Returns `None` if an essential record is corrupt. `repair_consumer` applies the same
/// rules offline.
fn restore_consumer(
    core: &mut Core,
    name: &str,
    states: &BTreeMap<Box<[u8]>, SavedState>,
    doubts: &BTreeMap<Box<[u8]>, Suspicion>,
) -> Option<()> {
    let config_state = config_state_name(name);
    let config_doubt = doubts.get(&config_state[..]).copied();
    let progress_doubt = doubts.get(name.as_bytes()).copied();
    if config_doubt == Some(Suspicion::Lost) || core.damage.proven_damaged.contains(name) {
        return None;
    }
    let definition: Created<ConsumerConfig> = parse_state(states.get(&config_state[..])?)?;

    let (progress, was_rewound) = match states.get(name.as_bytes()) {
        Some(saved) => {
            let (progress, was_rewound) = safe_progress(saved, progress_doubt)?;
            (Some(progress), was_rewound)
        }
        // The record of its start position may be lost.
        None if config_doubt.or(progress_doubt).is_some() => return None,
        None => (None, false),
    };
    let mut consumer = build_consumer(core, name, definition.config, progress.as_ref());

    // An offline consumer comes back only if its progress is intact and has per-key ordering.
    if core.damage.offline_consumers.contains(name) {
        let saved = states.get(name.as_bytes()).and_then(parse_progress);
        if was_rewound || !saved.is_some_and(|state| state.has_keys()) {
            return None;
        }
        core.damage.offline_consumers.remove(name);
        core.save(STREAM);
    }

    // An earlier release that does not track lost work leaves this state behind when it deletes a
    // consumer. A new consumer of the same name then shows the old one's losses. Timestamps cannot
    // be used to detect that case, because the clock may have been set back.
    if let Some(saved) = states.get(&lost_work_state_name(name)[..])
        && let Some(lost_work) = LostWork::read(&saved.value)
    {
        consumer.restore_lost_work(lost_work);
    }
    // The limits may remove messages before the consumer first runs, so set its context now.
    consumer.context = core.consumer_context();

    core.consumers.insert(consumer, definition.created);
    core.consumers.start(name);
    if was_rewound {
        core.damage.rewound_consumers.push(name.to_owned());
    }
    if progress_doubt.is_some() {
        // Write a full state, so that later deltas do not follow a gap.
        core.save(name.as_bytes());
    }
    Some(())
}

/// Builds a consumer that resumes from `progress` or, without it, starts from scratch.
fn build_consumer(
    core: &Core,
    name: &str,
    config: ConsumerConfig,
    progress: Option<&ConsumerState>,
) -> Consumer {
    let parent = core.parent();
    match progress {
        Some(state) => Consumer::from_saved(name, config, &parent, state, &core.log, core.time),
        None => Consumer::new(name, config, &parent, &core.log, core.time),
    }
}

//! Counts the messages that a change would remove. *Control path.*
//!
//! A dry run validates the change like the real request, and visits the affected messages from the
//! newest to the oldest. For an update it asks of each what the real jobs ask, in their order:
//! whether a consumer needs it, then the stream's totals, its age, and the limit of its subject.
//! Messages that arrive meanwhile are not counted.

use super::is_expired;
use super::jobs::check_purge;
use crate::api::{self, DRY_RUN_RESPONSE_TYPE, DryRunRequest, DryRunResponse, PurgeRequest};
use crate::config::extensions::{KEEP_LAST_KEY, is_enabled};
use crate::config::{self, Retention, StreamConfig};
use crate::consumer::config::ConsumerConfig;
use crate::consumer::filter_of;
use crate::errors::{self, ApiError};
use crate::stream::SliceStatus;
use crate::stream::consumer_api::ConsumerRequests;
use crate::stream::core::{Core, Limits, Role};
use crate::stream::saved::Damage;
use crate::stream::scan::{NeedsRead, require_index_entry};
use std::collections::BTreeMap;
use trunkline_log::{Filter, Sequence, SubjectId};

/// The memory for the count of one subject, in a B-tree whose nodes are half full.
const SUBJECT_BYTES: usize = 2 * size_of::<(SubjectId, u64)>();

#[derive(Debug)]
pub(in crate::stream) struct DryRun {
    pub(in crate::stream) reply: Box<[u8]>,
    change: Change,
    /// The matching messages before `end` have yet to be visited, except for the newest `skipped`.
    filter: Filter,
    end: Sequence,
    skipped: u64,
    removed: u64,
    /// How many of the removed messages each durable consumer needs.
    unfinished: BTreeMap<String, u64>,
}

#[derive(Debug)]
enum Change {
    /// Its effect is known without visiting any message.
    Known(DryRunResponse),
    Purge,
    Update(Box<Update>),
    /// A consumer gets another filter, or none because it is deleted.
    Consumer {
        name: String,
        new_filter: Option<Filter>,
    },
}

/// A new configuration, and the visited messages that it keeps.
#[derive(Debug)]
struct Update {
    config: StreamConfig,
    /// Whether the stream starts to remove the messages that its consumers have finished.
    releases: bool,
    keeps_last: bool,
    now: u64,
    messages: u64,
    bytes: u64,
    /// Filled only if the configuration has a rule for subjects.
    per_subject: BTreeMap<SubjectId, u64>,
}

impl DryRun {
    pub(in crate::stream) fn new(
        requests: &mut ConsumerRequests<'_>,
        request: DryRunRequest,
        reply: &[u8],
    ) -> Result<DryRun, ApiError> {
        // A follower does not run the consumers.
        if requests.core.role != Role::Leading {
            return Err(errors::CLUSTER_NOT_AVAILABLE);
        }
        let mut job = DryRun {
            reply: reply.into(),
            change: Change::Known(DryRunResponse::default()),
            filter: Filter::all(),
            end: requests.core.state().last + 1,
            skipped: 0,
            removed: 0,
            unfinished: BTreeMap::new(),
        };

        let DryRunRequest {
            update,
            purge,
            delete,
            consumer,
            delete_consumer,
        } = request;
        match (update, purge, delete, consumer, delete_consumer) {
            (Some(config), None, false, None, None) => job.plan_update(requests.core, config)?,
            (None, Some(options), false, None, None) => job.plan_purge(requests.core, &options)?,
            (None, None, true, None, None) => job.plan_removal_of_all(requests.core),
            (None, None, false, Some(config), None) => job.plan_consumer(requests, config)?,
            (None, None, false, None, Some(name)) => {
                let core = &*requests.core;
                if core.consumers.get(&name).is_none() {
                    return Err(errors::CONSUMER_NOT_FOUND);
                }
                job.plan_lost_interest(core, name, None);
            }
            _ => {
                return Err(errors::INVALID_JSON.with(
                    "dry_run needs one of update, purge, delete, consumer and delete_consumer",
                ));
            }
        }
        Ok(job)
    }

    fn plan_update(&mut self, core: &Core, config: StreamConfig) -> Result<(), ApiError> {
        let old = &core.config;
        let tier = core.account.for_replicas(config.num_replicas.min(5));
        let pedantic = config.pedantic;
        let mut config = config::check(config, &tier.unwrap_or(core.account), &core.server.limits)?;
        config::check_origins(&mut config, pedantic, |_| None)?;
        if config.name != old.name {
            return Err(errors::STREAM_MISMATCH);
        }
        let config = config::update(old, config)?;
        core.consumers
            .check_limits(&old.consumer_limits, &config.consumer_limits)?;

        let update = Update {
            releases: config.retention != old.retention && config.retention != Retention::Limits,
            keeps_last: is_enabled(&config.metadata, KEEP_LAST_KEY),
            config,
            now: core.time.wall,
            messages: 0,
            bytes: 0,
            per_subject: BTreeMap::new(),
        };
        if update.may_remove(core) {
            self.change = Change::Update(Box::new(update));
        }
        Ok(())
    }

    fn plan_purge(&mut self, core: &Core, options: &PurgeRequest) -> Result<(), ApiError> {
        let (filter, before) = check_purge(core, options)?;
        if before > 0 {
            self.end = self.end.min(before);
        }
        if filter.is_all() && options.keep == 0 && self.end > core.state().last {
            self.plan_removal_of_all(core);
            return Ok(());
        }

        self.change = Change::Purge;
        self.filter = filter;
        self.skipped = options.keep;
        Ok(())
    }

    fn plan_removal_of_all(&mut self, core: &Core) {
        let event = core.deletion_event();
        self.change = Change::Known(DryRunResponse {
            removed: event.messages,
            unfinished: event.unfinished,
            ..DryRunResponse::default()
        });
    }

    fn plan_consumer(
        &mut self,
        requests: &mut ConsumerRequests<'_>,
        config: ConsumerConfig,
    ) -> Result<(), ApiError> {
        let config = requests.check_definition(config)?;
        let new_filter = filter_of(&config);
        self.plan_lost_interest(requests.core, config.name, Some(new_filter));
        Ok(())
    }

    fn plan_lost_interest(&mut self, core: &Core, name: String, new_filter: Option<Filter>) {
        let Some(consumer) = core.consumers.get(&name) else {
            return;
        };
        let releases = core.config.retention == Retention::Interest && !core.has_unknown_interest();
        if releases && new_filter.as_ref() != Some(consumer.filter()) {
            self.filter = consumer.filter().clone();
            self.change = Change::Consumer { name, new_filter };
        }
    }

    /// Returns the approximate memory that grows with the stream.
    pub(in crate::stream) fn bytes(&self) -> usize {
        match &self.change {
            Change::Update(update) => update.per_subject.len() * SUBJECT_BYTES,
            _ => 0,
        }
    }

    pub(in crate::stream) fn run(&mut self, core: &mut Core) -> Result<SliceStatus, NeedsRead> {
        if let Change::Known(response) = self.change {
            return Ok(self.respond(core, Ok(response)));
        }
        // It is not known yet which messages never expire.
        if !core.is_ready() {
            return Ok(SliceStatus::More);
        }
        let log = &core.log;
        if self.skipped > 0 && !log.seek_back(&mut self.end, &mut self.skipped, &self.filter) {
            return Ok(SliceStatus::from_search(log));
        }

        let accounted_bytes = self.bytes();
        let mut subject_name = Vec::new();
        let mut slice = core.removal_slice();
        while slice.try_continue(&core.log) {
            let mut sequence = self.end;
            let mut count = 1;
            if !core.log.seek_back(&mut sequence, &mut count, &self.filter) {
                assert_eq!(count, 1, "a search for one message ends with it");
                self.end = sequence;
                return Ok(SliceStatus::from_search(&core.log));
            }

            if sequence == self.end {
                return Ok(self.finish(core));
            }

            // Without another match, the search has ended at the oldest message.
            require_index_entry(&core.log, sequence)?;
            let Some(subject) = core.log.subject_of(sequence) else {
                return Ok(self.finish(core));
            };
            core.log.subject_name(subject, &mut subject_name);
            if self.filter.matches(&subject_name) {
                self.visit(core, sequence);
            }
            self.end = sequence;

            if let Err(error) = core.check_growth(accounted_bytes, self.bytes()) {
                return Ok(self.respond(core, Err(error)));
            }
        }
        Ok(SliceStatus::More)
    }

    /// Counts a message if the change removes it. Its index entry must be in memory.
    fn visit(&mut self, core: &mut Core, sequence: Sequence) {
        let is_removed = match &mut self.change {
            Change::Known(_) => unreachable!("such a dry run visits no message"),
            Change::Purge => true,
            Change::Update(update) => !update.keeps(core, sequence),
            Change::Consumer { name, new_filter } => {
                let mut is_needed = false;
                core.consumers
                    .visit_matching(&core.log, sequence, |consumer, subject, needs| {
                        let is_still_matching = consumer.name() != name
                            || new_filter
                                .as_ref()
                                .is_some_and(|filter| filter.matches(subject));
                        is_needed |= needs && is_still_matching;
                    });
                !is_needed
            }
        };
        if !is_removed {
            return;
        }

        self.removed += 1;
        core.consumers
            .visit_matching(&core.log, sequence, |consumer, _, needs| {
                if !needs || !consumer.config().is_durable() {
                    return;
                }
                match self.unfinished.get_mut(consumer.name()) {
                    Some(count) => *count += 1,
                    None => drop(self.unfinished.insert(consumer.name().to_owned(), 1)),
                }
            });
    }

    /// Counts unfinished messages as the history does: those of the consumer that loses most, or
    /// all in a stream that keeps only unfinished ones.
    fn finish(&self, core: &mut Core) -> SliceStatus {
        let unfinished = match core.config.retention {
            Retention::Limits => self.unfinished.values().copied().max().unwrap_or(0),
            Retention::Interest | Retention::WorkQueue => self.removed,
        };
        let response = DryRunResponse {
            removed: self.removed,
            unfinished,
            ..DryRunResponse::default()
        };
        self.respond(core, Ok(response))
    }

    fn respond(
        &self,
        core: &mut Core,
        mut result: Result<DryRunResponse, ApiError>,
    ) -> SliceStatus {
        if let Ok(response) = &mut result {
            response.messages = core.state().messages;
        }
        let payload = api::serialize_response(DRY_RUN_RESPONSE_TYPE, result);
        core.respond_informational(&self.reply, b"", &payload);
        SliceStatus::Idle
    }
}

impl Update {
    /// An update confirms a configuration that damage has left in doubt.
    fn limits(&self) -> Limits<'_> {
        Limits::new(&self.config, &Damage::default())
    }

    fn may_remove(&self, core: &Core) -> bool {
        let limits = self.limits();
        let state = core.state();
        let exceeds_totals = limits
            .max_totals()
            .is_some_and(|max| max.is_exceeded_by(state.messages, state.bytes));
        let has_old = limits
            .max_age()
            .is_some_and(|max_age| is_expired(state.first_time, max_age, self.now));
        let old_per_subject = core.limits().per_subject().unwrap_or(u64::MAX);
        let has_lower_subject_limit = limits
            .per_subject()
            .is_some_and(|max| max < old_per_subject);

        self.releases || exceeds_totals || has_old || has_lower_subject_limit
    }

    /// Whether a message stays, given that all newer ones have been visited.
    fn keeps(&mut self, core: &mut Core, sequence: Sequence) -> bool {
        if self.releases && is_released(core, sequence) {
            return false;
        }
        let in_memory = "the index entry of a visited message is in memory";
        let subject = core.log.subject_of(sequence).expect(in_memory);
        let size = core.log.size_of(sequence).expect(in_memory);
        let time = core.log.time_of(sequence).expect(in_memory);

        self.messages += 1;
        self.bytes += size;
        let limits = self.limits();
        if let Some(max) = limits.max_totals()
            && max.is_exceeded_by(self.messages, self.bytes)
        {
            return false;
        }

        let newer_of_subject = self.per_subject.get(&subject).copied().unwrap_or(0);
        let is_spared = core.timers.lifetimes.never_expires(sequence)
            || self.keeps_last && newer_of_subject == 0;
        if let Some(max_age) = limits.max_age()
            && is_expired(time, max_age, self.now)
            && !is_spared
        {
            return false;
        }

        let max_per_subject = limits.per_subject();
        if self.keeps_last || max_per_subject.is_some() {
            self.per_subject.insert(subject, newer_of_subject + 1);
        }
        max_per_subject.is_none_or(|max| newer_of_subject < max)
    }
}

/// Whether a change to interest retention removes a message. It keeps those that match no
/// consumer's filter, unless the stream has no consumers at all.
fn is_released(core: &mut Core, sequence: Sequence) -> bool {
    let mut is_matched = core.consumers.is_empty();
    core.consumers
        .visit_matching(&core.log, sequence, |_, _, _| is_matched = true);
    is_matched && !core.consumers.is_needed(&core.log, sequence, false)
}

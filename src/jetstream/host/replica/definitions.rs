//! Keeps the copy of a stream's consumer definitions in the catalog (the replicated state of the
//! meta group) up to date. *Control path.*
//!
//! The stream's leader compares its own definitions with that copy whenever a consumer or the
//! catalog changes, and resends any difference until the catalog reflects it. This also corrects
//! anything that a deposed leader has sent.
//!
//! The copy covers durable consumers, even with `mem_storage`, and ephemeral consumers that have an
//! `inactive_threshold` above five seconds and neither `mem_storage` nor `direct`. A memory stream
//! confirms a change to such a consumer once the catalog has it, or after `CATALOG_TIMEOUT`.
//!
//! Invariant: a stream takes definitions from the catalog only when it starts without any data, or
//! restarts from a log that may have lost its end. Otherwise its own log is authoritative, except
//! for a consumer that was deleted while the stream was offline.

use super::{ClusterContext, REPORT_INTERVAL, StreamReplica};
use crate::cluster::DELETED_PREFIX;
use crate::cluster::messages::{Base64Bytes, DefinitionChanges, HostEvent};
use crate::host::context::HostContext;
use crate::host::slot::StreamSlot;
use crate::host::view::StreamView;
use crate::stream::{Role, Stream};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;
use trunkline_base::clock::MonoTime;

/// The catalog's definitions of one stream's consumers.
#[derive(Debug, Default)]
pub(super) struct CatalogDefinitions {
    by_name: BTreeMap<String, Base64Bytes>,
    /// Set while the stream is serving on this host.
    comparison: Option<Box<Comparison>>,
}

/// The progress of comparing a stream's consumers with the catalog's definitions.
#[derive(Debug, Default)]
struct Comparison {
    /// The consumers that may differ. They are compared round-robin, starting after `last_checked`.
    unchecked: BTreeSet<String>,
    last_checked: String,
    /// The consumers in the last message that the catalog does not reflect yet, and when to resend.
    sent: BTreeSet<String>,
    resend_at: Option<MonoTime>,
    /// When the first message was sent since the catalog last reflected a change.
    unconfirmed_since: Option<MonoTime>,
}

/// Maximum number of consumers compared in one call, and the size at which a message to the meta
/// leader is considered full.
const COMPARISONS_PER_SLICE: usize = 64;
const MAX_MESSAGE_BYTES: usize = 128 << 10;
/// Clients stop waiting for a catalog that has been unresponsive for this long, because a running
/// stream needs only its own replicas. Messages are then resent at the same interval.
const CATALOG_TIMEOUT: Duration = Duration::from_secs(1);

impl ClusterContext {
    pub(super) fn set_definitions(&mut self, number: u64, by_name: BTreeMap<String, Base64Bytes>) {
        let definitions = CatalogDefinitions {
            by_name,
            comparison: None,
        };
        self.definitions.insert(number, definitions);
    }

    /// Records a changed definition. Returns whether the stream is comparing its consumers, and so
    /// has work now.
    pub(super) fn set_definition(
        &mut self,
        number: u64,
        name: String,
        definition: Option<Base64Bytes>,
    ) -> bool {
        let Some(definitions) = self.definitions.get_mut(&number) else {
            return false;
        };
        match definition {
            Some(definition) => definitions.by_name.insert(name.clone(), definition),
            None => definitions.by_name.remove(&name),
        };
        let Some(state) = &mut definitions.comparison else {
            return false;
        };
        state.sent.remove(&name);
        state.unchecked.insert(name);
        state.unconfirmed_since = None;
        true
    }
}

impl HostContext {
    /// Creates the consumers that the catalog has definitions for, and that the stream lacks.
    pub(super) fn restore_definitions(&self, slot: &mut StreamSlot) {
        let definitions = self.cluster().definitions.get(&slot.id.0);
        if let Some((definitions, stream)) = definitions.zip(slot.recovered_stream()) {
            let entries = definitions
                .by_name
                .iter()
                .map(|(name, definition)| (&**name, &definition.0[..]))
                .filter(|(_, definition)| !definition.starts_with(DELETED_PREFIX));
            stream
                .definitions()
                .define_consumers(entries, self.responder.time);
        }
    }
}

impl StreamReplica {
    /// Runs a bounded part of the comparison. Returns when to run next.
    pub(super) fn compare_definitions(&self, view: &mut StreamView<'_>) -> MonoTime {
        let slot = &mut *view.slot;
        let now = view.context.responder.time.now;
        let cluster = view
            .context
            .cluster
            .as_mut()
            .expect("the host is in a cluster");
        let number = slot.id.0;
        let is_serving = slot.is_serving;
        let Some(CatalogDefinitions {
            by_name,
            comparison,
        }) = cluster.definitions.get_mut(&number)
        else {
            return MonoTime::NEVER;
        };

        let stream = slot.recovered_stream();
        let Some(stream) = stream.filter(|stream| is_serving && stream.role() == Role::Leading)
        else {
            *comparison = None;
            return MonoTime::NEVER;
        };

        // A new leader compares every consumer that it or the catalog knows.
        let state = comparison.get_or_insert_with(|| {
            let unchecked = by_name
                .keys()
                .cloned()
                .chain(stream.definitions().watch_definitions());
            Box::new(Comparison {
                unchecked: unchecked.collect(),
                ..Comparison::default()
            })
        });
        state
            .unchecked
            .extend(stream.definitions().take_redefined());
        if state.unchecked.is_empty() && state.sent.is_empty() {
            return MonoTime::NEVER;
        }

        let since = state.unconfirmed_since;
        let is_timed_out = since.is_some_and(|since| now.since(since) >= CATALOG_TIMEOUT);
        let mut has_more = is_timed_out && stream.definitions().confirm_all_definitions();
        if state.resend_at.is_some_and(|at| at <= now) {
            state.unchecked.append(&mut state.sent);
        }

        if state.sent.is_empty() {
            let mut message = DefinitionChanges {
                number,
                group: self.assignment.group,
                consumers: Vec::new(),
            };
            has_more |= state.compare_slice(stream, by_name, &mut message);
            if message.consumers.is_empty() {
                state.resend_at = None;
                has_more |= !state.unchecked.is_empty();
                if state.unchecked.is_empty() {
                    state.unconfirmed_since = None;
                }
            } else {
                state.unconfirmed_since.get_or_insert(now);
                let interval = if is_timed_out {
                    CATALOG_TIMEOUT
                } else {
                    REPORT_INTERVAL
                };
                state.resend_at = Some(now.after(interval));
                cluster.events.push_back(HostEvent::Redefined(message));
            }
        }

        if has_more {
            view.context.scheduler.busy.push(view.key);
        }
        state.resend_at.unwrap_or(MonoTime::NEVER)
    }
}

impl Comparison {
    /// Compares a bounded number of consumers with the catalog's `definitions`, and adds those that
    /// differ to `message`. Returns whether the stream has work as a result.
    fn compare_slice(
        &mut self,
        stream: &mut Stream,
        definitions: &BTreeMap<String, Base64Bytes>,
        message: &mut DefinitionChanges,
    ) -> bool {
        let mut has_work = false;
        for _ in 0..self.unchecked.len().min(COMPARISONS_PER_SLICE) {
            if message.bytes() >= MAX_MESSAGE_BYTES {
                break;
            }

            let name = self.pop_next();
            let in_catalog = definitions.get(&name);
            if let Some(Base64Bytes(bytes)) = in_catalog
                && bytes.starts_with(DELETED_PREFIX)
            {
                stream.definitions().remove_deleted(&name, bytes);
                has_work = true;
            }

            let definition = stream.definitions().definition(&name).map(Base64Bytes);
            if definition.as_ref() == in_catalog || stream.definitions().is_offline_consumer(&name)
            {
                has_work |= stream.definitions().confirm_definition(&name);
            } else {
                self.sent.insert(name.clone());
                message.consumers.push((name, definition));
            }
        }
        has_work
    }

    /// Removes the next unchecked consumer after `last_checked`, wrapping around.
    fn pop_next(&mut self) -> String {
        let after_last = (Bound::Excluded(&*self.last_checked), Bound::Unbounded);
        let mut names = self
            .unchecked
            .range::<str, _>(after_last)
            .chain(&self.unchecked);
        self.last_checked = names
            .next()
            .expect("at least one consumer is unchecked")
            .clone();
        self.unchecked
            .take(&self.last_checked)
            .expect("the name was just read from this set")
    }
}

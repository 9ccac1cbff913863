//! Keeps the copy of a stream's consumer definitions in the catalog (the replicated state of the
//! meta group) up to date. *Control path.*
//!
//! The stream's leader compares its own definitions with that copy whenever a consumer or the
//! catalog changes, and resends any difference until the catalog reflects it. This also corrects
//! anything that a deposed leader has sent.
//!
//! Invariant: a stream takes definitions from the catalog only when it starts without any data.
//! From then on its own log is authoritative, except for a consumer that was deleted while the
//! stream was offline.

use super::{ClusterContext, NOTE_EVERY, StreamReplica};
use crate::cluster::DELETED_MARK;
use crate::cluster::messages::{Base64Bytes, DefinitionChanges, HostEvent};
use crate::host::context::HostContext;
use crate::host::slot::StreamSlot;
use crate::host::view::StreamView;
use crate::stream::Role;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;
use trunkline_base::clock::Now;

/// The catalog's definitions of one stream's consumers.
#[derive(Debug, Default)]
pub(super) struct Defined {
    known: BTreeMap<String, Base64Bytes>,
    /// Set while the stream is serving on this host.
    comparison: Option<Box<Comparison>>,
}

/// The progress of comparing a stream's consumers with the catalog's definitions.
#[derive(Debug, Default)]
struct Comparison {
    /// The consumers that may differ. They are compared round-robin, starting after `last`.
    open: BTreeSet<String>,
    last: String,
    /// The consumers in the last message that the catalog does not reflect yet, and when to resend.
    sent: BTreeSet<String>,
    repeat_at: Option<Now>,
    /// When the first message was sent since the catalog last reflected a change.
    unanswered_since: Option<Now>,
}

/// Maximum number of consumers compared in one call, and the size at which a message to the meta
/// leader is considered full.
const COMPARED_A_SLICE: usize = 64;
const MESSAGE_BYTES: usize = 128 << 10;
/// Clients stop waiting for a catalog that has been unresponsive for this long, because a running
/// stream needs only its own replicas. Messages are then resent at the same interval.
const SILENCE_MAX: Duration = Duration::from_secs(1);

impl ClusterContext {
    pub(super) fn set_definitions(&mut self, number: u64, known: BTreeMap<String, Base64Bytes>) {
        let defined = Defined {
            known,
            comparison: None,
        };
        self.defined.insert(number, defined);
    }

    /// Records a changed definition. Returns whether the stream is comparing its consumers, and so
    /// has work now.
    pub(super) fn set_definition(
        &mut self,
        number: u64,
        name: String,
        new: Option<Base64Bytes>,
    ) -> bool {
        let Some(defined) = self.defined.get_mut(&number) else {
            return false;
        };
        match new {
            Some(new) => defined.known.insert(name.clone(), new),
            None => defined.known.remove(&name),
        };
        let Some(own) = &mut defined.comparison else {
            return false;
        };
        own.sent.remove(&name);
        own.open.insert(name);
        own.unanswered_since = None;
        true
    }
}

impl HostContext {
    /// On a stream that starts without data, creates the consumers that the catalog has definitions
    /// for.
    pub(super) fn restore_definitions(&self, slot: &mut StreamSlot) {
        let defined = self.cluster().defined.get(&slot.id.0);
        if let Some((defined, stream)) = defined.zip(slot.recovered_stream()) {
            let all = defined.known.iter().map(|(name, it)| (&**name, &it.0[..]));
            let all = all.filter(|(_, it)| !it.starts_with(DELETED_MARK));
            stream
                .definitions()
                .define_consumers(all, self.responder.time);
        }
    }
}

impl StreamReplica {
    /// Runs a bounded part of the comparison. Returns when to run next.
    pub(super) fn compare_definitions(&self, view: &mut StreamView<'_>) -> Now {
        let slot = &mut *view.slot;
        let now = view.context.responder.time.now;
        let cluster = view
            .context
            .cluster
            .as_mut()
            .expect("the host is in a cluster");
        let number = slot.id.0;
        let is_serving = slot.is_serving;
        let Some(Defined { known, comparison }) = cluster.defined.get_mut(&number) else {
            return Now::NEVER;
        };
        let stream = slot.recovered_stream();
        let Some(stream) = stream.filter(|it| is_serving && it.role() == Role::Leading) else {
            *comparison = None;
            return Now::NEVER;
        };
        let own = comparison.get_or_insert_with(|| {
            let open = known
                .keys()
                .cloned()
                .chain(stream.definitions().watch_definitions());
            Box::new(Comparison {
                open: open.collect(),
                ..Comparison::default()
            })
        });
        own.open.extend(stream.definitions().take_redefined());
        if own.open.is_empty() && own.sent.is_empty() {
            return Now::NEVER;
        }
        let since = own.unanswered_since;
        let is_silent = since.is_some_and(|since| now.since(since) >= SILENCE_MAX);
        let mut has_more = is_silent && stream.definitions().confirm_all_definitions();
        if own.repeat_at.is_some_and(|at| at <= now) {
            own.open.append(&mut own.sent);
        }
        if own.sent.is_empty() {
            let mut message = DefinitionChanges {
                number,
                group: self.assignment.group,
                consumers: Vec::new(),
            };
            for _ in 0..own.open.len().min(COMPARED_A_SLICE) {
                if message.bytes() >= MESSAGE_BYTES {
                    break;
                }
                let name = own.take_next();
                if let Some(deleted) = known.get(&name).filter(|it| it.0.starts_with(DELETED_MARK))
                {
                    stream.definitions().remove_deleted(&name, &deleted.0);
                    has_more = true;
                }
                let new = stream.definitions().definition(&name).map(Base64Bytes);
                if new.as_ref() == known.get(&name)
                    || stream.definitions().is_offline_consumer(&name)
                {
                    has_more |= stream.definitions().confirm_definition(&name);
                } else {
                    own.sent.insert(name.clone());
                    message.consumers.push((name, new));
                }
            }
            if message.consumers.is_empty() {
                own.repeat_at = None;
                has_more |= !own.open.is_empty();
                own.unanswered_since.take_if(|_| own.open.is_empty());
            } else {
                own.unanswered_since.get_or_insert(now);
                own.repeat_at = Some(now.after(if is_silent { SILENCE_MAX } else { NOTE_EVERY }));
                cluster.news.push_back(HostEvent::Redefined(message));
            }
        }
        if has_more {
            view.context.scheduler.busy.add(view.key);
        }
        own.repeat_at.unwrap_or(Now::NEVER)
    }
}

impl Comparison {
    /// Removes the next unchecked consumer after `last_checked`, wrapping around.
    fn take_next(&mut self) -> String {
        let behind = (Bound::Excluded(&*self.last), Bound::Unbounded);
        let mut names = self.open.range::<str, _>(behind).chain(&self.open);
        self.last = names.next().expect("at least one consumer is unchecked").clone();
        self.open.take(&self.last).expect("the name was just read from this set")
    }
}

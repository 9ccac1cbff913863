//! Makes the restored streams consistent with each other, although their last restore points are
//! from different times.
//!
//! Invariants
//! - Each stream keeps all messages of its last point.
//! - Consumers get their ack state as of a time that all streams have reached, and messages removed
//!   by later acks are restored. So at worst, work is repeated.
//! - No origin (a stream that is mirrored or sourced) reuses a sequence that a mirror already has,
//!   or that a source would skip.

use super::format_time;
use super::verdict::title;
use crate::output::show_line;
use std::collections::{BTreeMap, BTreeSet};
use trunkline_archive::format::points::Point;
use trunkline_archive::reader::Reader;
use trunkline_archive::survey::{ArchiveStatus, StreamFinding};
use trunkline_jetstream::config::{Retention, Storage, StreamSource};
use trunkline_jetstream::json::Time;
use trunkline_jetstream::portable::{PortableStream, SourcePositions};
use trunkline_jetstream::stream::{is_identity_of, read_portable};
use trunkline_log::{Applied, Change, Log, Sequence};

/// Stream definitions, keyed by account and stream name.
type Definitions = BTreeMap<(String, String), PortableStream>;

#[derive(Default)]
pub(super) struct Plan {
    /// The time as of which acks are restored.
    pub(super) acks_at: u64,
    /// The time of the archive's first point.
    pub(super) began: u64,
    /// The raised last sequences of origins whose mirrors are ahead of them, keyed by account and
    /// stream name.
    pub(super) raised: BTreeMap<(String, String), Sequence>,
    /// The rewound positions of sources that are ahead of their origins, keyed by account and
    /// stream name.
    pub(super) lowered: BTreeMap<(String, String), SourcePositions>,
}

/// Computes the plan, and prints each adjustment.
pub(super) fn plan(
    reader: &mut Reader<'_>,
    findings: &[StreamFinding],
    at: u64,
) -> Result<Plan, String> {
    let mut all = Definitions::new();
    for one in findings.iter().filter(|it| it.standing.is_restored()) {
        let mut stream = definition(&point_of(reader, one, at)?)?;
        // The plan does not need the consumers or the service states.
        (stream.consumers, stream.sessions) = Default::default();
        all.insert((one.account.clone(), one.name.clone()), stream);
    }
    let reached = findings.iter().filter_map(reached_by).fold(at, u64::min);
    // Never rewind to before the archive began, even if some stream has not reached that time.
    let first_points = findings.iter().filter_map(|it| it.manifests.first());
    let began = first_points.map(|it| it.time).min().unwrap_or(0);
    let mut plan = Plan {
        acks_at: reached.max(began.min(at)),
        began,
        ..Plan::default()
    };
    for (key, stream) in all.iter().filter(|it| it.1.config.mirror.is_some()) {
        let root = root_of(&all, key);
        if root != key && all[root].last < stream.last && all[root].config.storage == Storage::File
        {
            let last = plan.raised.entry(root.clone()).or_default();
            *last = stream.last.max(*last);
        }
    }
    for ((account, name), last) in &plan.raised {
        show_line(format_args!(
            "Stream {name:?} of account {account:?} continues after sequence {last}: only a mirror \
             of it has its messages from {} on",
            all[&(account.clone(), name.clone())].last + 1
        ));
    }
    for (key, stream) in &all {
        for source in stream.config.origins() {
            plan.reconcile_source(&all, key, source);
        }
    }
    Ok(plan)
}

/// Brings back queues and streams with consumers that were deleted after `acks_at`. The results of
/// processing their messages may be missing from the other restored streams, so that work must be
/// repeatable.
pub(super) fn undelete(
    reader: &mut Reader<'_>,
    findings: &mut [StreamFinding],
    acks_at: u64,
) -> Result<(), String> {
    let key = |it: &StreamFinding| (it.account.clone(), it.name.clone());
    let restored = findings.iter().filter(|it| it.standing.is_restored());
    let mut taken: BTreeSet<_> = restored.map(key).collect();
    for one in findings {
        let ArchiveStatus::Deleted(time) = one.standing else {
            continue;
        };
        if time <= acks_at {
            continue;
        }
        let Some(point) = reader.point(&one.manifests, time - 1)? else {
            continue;
        };
        let stream = definition(&point)?;
        if stream.created > Time::since_epoch(acks_at) {
            continue;
        }
        let is_queue = stream.config.retention != Retention::Limits;
        if stream.config.storage == Storage::Memory || !is_queue && stream.consumers.is_empty() {
            continue;
        }
        let title = title(one);
        let deleted = format_time(time);
        if taken.insert(key(one)) {
            show_line(format_args!(
                "{title} was deleted at {deleted}, but is restored, because other streams may lack \
                 the results of its last messages"
            ));
            one.standing = ArchiveStatus::Whole(time - 1);
        } else if is_queue {
            reader.faults.insert(format!(
                "{title} was deleted at {deleted} and created again, and other streams may lack \
                 the results of its last messages. `export --at {}` recovers them",
                format_time(acks_at)
            ));
        }
    }
    Ok(())
}

/// Returns the time up to which a stream's archive is complete, and so contains the results of work
/// from other streams. `None` if the stream does not limit that time.
fn reached_by(one: &StreamFinding) -> Option<u64> {
    match one.standing {
        // A time of 0 means that stored messages are lost, not the stream's latest changes.
        ArchiveStatus::Broken(0) => one.reached.as_ref().map(|it| it.time),
        ArchiveStatus::Whole(time)
        | ArchiveStatus::New(time)
        | ArchiveStatus::Missing(time)
        | ArchiveStatus::Behind(time)
        | ArchiveStatus::Broken(time) => Some(time),
        // Without checkpoints, an idle stream is indistinguishable from one that is behind.
        _ => None,
    }
}

/// Follows a chain of mirrors to the stream that assigns the sequences.
fn root_of<'a>(all: &'a Definitions, mut key: &'a (String, String)) -> &'a (String, String) {
    // Bound the loop, because mirrors may form a cycle.
    for _ in 0..all.len() {
        let mirror = all[key]
            .config
            .mirror
            .as_ref()
            .filter(|it| it.external.is_none());
        match mirror.and_then(|it| all.get_key_value(&(key.0.clone(), it.name.clone()))) {
            Some((origin, _)) => key = origin,
            None => break,
        }
    }
    key
}

impl Plan {
    /// Handles a stream that has copied further than its restored origin reaches. A source is
    /// rewound to the origin's last sequence. For a mirror, only a warning is printed.
    fn reconcile_source(
        &mut self,
        all: &Definitions,
        key: &(String, String),
        source: &StreamSource,
    ) {
        let stream = &all[key];
        let position = stream.sources.0.get(source.key().as_bytes());
        let (taken, identity) = position.cloned().unwrap_or((stream.last, Vec::new()));
        let is_mirror = stream.config.mirror.is_some();
        let origin = match source.external {
            None => all.get_key_value(&(key.0.clone(), source.name.clone())),
            // An external origin may be in another account of this deployment.
            Some(_) => all.iter().find(|(other, it)| {
                let is_it = is_mirror || is_identity_of(&identity, it.created);
                *other != key && other.1 == source.name && is_it
            }),
        };
        // A memory origin is restored without its sequences, as after any restart.
        let Some((origin, _)) = origin.filter(|it| it.1.config.storage == Storage::File) else {
            return;
        };
        let root = root_of(all, origin);
        let last = self
            .raised
            .get(root)
            .copied()
            .unwrap_or_else(|| all[root].last);
        let account = &key.0;
        let name = &key.1;
        let origin = &source.name;
        if taken > last && is_mirror {
            show_line(format_args!(
                "Stream {name:?} of account {account:?} may be ahead of its origin {origin:?} in \
                 another account, and then skips the new messages up to sequence {taken}"
            ));
        } else if taken > last && position.is_some() {
            show_line(format_args!(
                "Stream {name:?} of account {account:?} keeps its copies of {origin:?} up to \
                 sequence {taken}, and continues after sequence {last}, where that stream ends"
            ));
            let own = self.lowered.entry(key.clone()).or_default();
            own.0.insert(source.key().into_bytes(), (last, identity));
        }
    }

    pub(super) fn show_acks(&self, consumers: usize) {
        show_line(format_args!(
            "Consumers have their acks as of {}, which all streams have reached. Consumers with \
             redeliveries: {consumers}",
            format_time(self.acks_at)
        ));
    }

    pub(super) fn moment(&self) -> Time {
        Time::since_epoch(self.acks_at)
    }
}

/// Returns a stream's last point up to `at`, without the messages that were erased later.
pub(super) fn point_of(
    reader: &mut Reader<'_>,
    one: &StreamFinding,
    at: u64,
) -> Result<Point, String> {
    let point = reader.point_to_restore(&one.manifests, at)?;
    point.ok_or_else(|| format!("the manifest of {} was deleted in the meantime", title(one)))
}

/// Writes a point's states and its last sequence to `log`.
pub(super) fn save(point: &Point, log: &mut Log) {
    log.apply(&Change::SkipTo(point.next, point.last_time));
    for (name, state) in &point.states {
        log.put_state(name, &state.value);
        state
            .changes
            .iter()
            .for_each(|change| log.change_state(name, change));
    }
}

/// Decodes the stream's configuration and consumers from the states in a restore point.
pub(super) fn definition(point: &Point) -> Result<PortableStream, String> {
    // An in-memory log keeps states only if it is replicated.
    let mut log = Log::in_memory(1, 0);
    log.replicate(Applied::default(), None);
    save(point, &mut log);
    read_portable(&log, trunkline_disk::SERVICES).ok_or_else(|| {
        format!(
            "{} has a configuration that this version cannot read",
            title_of(point)
        )
    })
}

pub(super) fn title_of(point: &Point) -> String {
    format!(
        "Stream {:?} of account {:?}",
        point.inventory.stream, point.inventory.account
    )
}

/// Prints the point that a stream was restored to, and marks the stream as broken if messages were
/// `lost`.
pub(super) fn show_reached(
    one: &mut StreamFinding,
    point: &Point,
    consumers: usize,
    messages: u64,
    lost: u64,
) {
    let loss = (lost > 0).then(|| format!(". {lost} MESSAGES ARE LOST"));
    show_line(format_args!(
        "{}: as of {}, messages: {messages}, last sequence: {}, consumers: {consumers}{}",
        title(one),
        format_time(point.time),
        point.next - 1,
        loss.unwrap_or_default()
    ));
    if lost > 0 {
        one.standing = ArchiveStatus::Broken(0);
    }
}

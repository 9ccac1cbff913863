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
use trunkline_archive::checkpoint_scan::{ArchiveStatus, StreamReport};
use trunkline_archive::format::points::Point;
use trunkline_archive::reader::Reader;
use trunkline_jetstream::config::{Retention, Storage, StreamSource};
use trunkline_jetstream::json::Time;
use trunkline_jetstream::portable::{PortableStream, SourcePositions};
use trunkline_jetstream::stream::{is_identity_of, read_portable};
use trunkline_log::{Applied, Change, Log, Sequence};

/// Stream definitions, keyed by account and stream name.
type Definitions = BTreeMap<(String, String), PortableStream>;

#[derive(Default)]
pub(super) struct RestorePlan {
    /// The time as of which acks are restored.
    pub(super) acks_at: u64,
    /// The time of the archive's first point.
    pub(super) archive_start: u64,
    /// The raised last sequences of origins whose mirrors are ahead of them, keyed by account and
    /// stream name.
    pub(super) raised_sequences: BTreeMap<(String, String), Sequence>,
    /// The rewound positions of sources that are ahead of their origins, keyed by account and
    /// stream name.
    pub(super) rewound_sources: BTreeMap<(String, String), SourcePositions>,
}

/// Computes the plan, and prints each adjustment.
pub(super) fn plan(
    reader: &mut Reader<'_>,
    stream_reports: &[StreamReport],
    at: u64,
) -> Result<RestorePlan, String> {
    let mut definitions = Definitions::new();
    for stream_report in stream_reports {
        if !stream_report.status.is_restorable() {
            continue;
        }
        let mut stream = definition(&restore_point(reader, stream_report, at)?)?;
        // The plan does not need the consumers or the service states.
        (stream.consumers, stream.service_states) = Default::default();
        definitions.insert(
            (stream_report.account.clone(), stream_report.name.clone()),
            stream,
        );
    }

    let common_time = stream_reports
        .iter()
        .filter_map(complete_until)
        .fold(at, u64::min);
    // Never rewind to before the archive began, even if some stream has not reached that time.
    let first_points = stream_reports
        .iter()
        .filter_map(|report| report.manifests.first());
    let archive_start = first_points
        .map(|manifest| manifest.time)
        .min()
        .unwrap_or(0);
    let mut plan = RestorePlan {
        acks_at: common_time.max(archive_start.min(at)),
        archive_start,
        ..RestorePlan::default()
    };

    // An origin continues after the last sequence that any of its mirrors has.
    for (key, stream) in &definitions {
        if stream.config.mirror.is_none() {
            continue;
        }
        let root = mirror_root(&definitions, key);
        if root != key
            && definitions[root].last < stream.last
            && definitions[root].config.storage == Storage::File
        {
            let last = plan.raised_sequences.entry(root.clone()).or_default();
            *last = stream.last.max(*last);
        }
    }
    for ((account, name), last) in &plan.raised_sequences {
        show_line(format_args!(
            "Stream {name:?} of account {account:?} continues after sequence {last}: only a mirror \
             of it has its messages from {} on",
            definitions[&(account.clone(), name.clone())].last + 1
        ));
    }

    for (key, stream) in &definitions {
        for source in stream.config.origins() {
            plan.reconcile_source(&definitions, key, source);
        }
    }
    Ok(plan)
}

/// Brings back queues and streams with consumers that were deleted after `acks_at`. The results of
/// processing their messages may be missing from the other restored streams, so that work must be
/// repeatable.
pub(super) fn restore_deleted_streams(
    reader: &mut Reader<'_>,
    stream_reports: &mut [StreamReport],
    acks_at: u64,
) -> Result<(), String> {
    let key = |report: &StreamReport| (report.account.clone(), report.name.clone());
    let restored = stream_reports
        .iter()
        .filter(|report| report.status.is_restorable());
    let mut restored_names: BTreeSet<_> = restored.map(key).collect();

    for stream_report in stream_reports {
        let ArchiveStatus::Deleted(time) = stream_report.status else {
            continue;
        };
        if time <= acks_at {
            continue;
        }
        let Some(point) = reader.point(&stream_report.manifests, time - 1)? else {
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

        let title = title(stream_report);
        let deleted = format_time(time);
        if restored_names.insert(key(stream_report)) {
            show_line(format_args!(
                "{title} was deleted at {deleted}, but is restored, because other streams may lack \
                 the results of its last messages"
            ));
            stream_report.status = ArchiveStatus::Complete(time - 1);
        } else if is_queue {
            reader.problems.insert(format!(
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
fn complete_until(stream_report: &StreamReport) -> Option<u64> {
    match stream_report.status {
        // A time of 0 means that stored messages are lost, not the stream's latest changes.
        ArchiveStatus::Broken(0) => stream_report.last_point.as_ref().map(|point| point.time),
        ArchiveStatus::Complete(time)
        | ArchiveStatus::New(time)
        | ArchiveStatus::Missing(time)
        | ArchiveStatus::Behind(time)
        | ArchiveStatus::Broken(time) => Some(time),
        // Without checkpoints, an idle stream is indistinguishable from one that is behind.
        _ => None,
    }
}

/// Follows a chain of mirrors to the stream that assigns the sequences.
fn mirror_root<'a>(
    definitions: &'a Definitions,
    mut key: &'a (String, String),
) -> &'a (String, String) {
    // Bound the loop, because mirrors may form a cycle.
    for _ in 0..definitions.len() {
        if let Some(mirror) = &definitions[key].config.mirror
            && mirror.external.is_none()
            && let Some((origin, _)) =
                definitions.get_key_value(&(key.0.clone(), mirror.name.clone()))
        {
            key = origin;
        } else {
            break;
        }
    }
    key
}

impl RestorePlan {
    /// Handles a stream that has copied further than its restored origin reaches. A source is
    /// rewound to the origin's last sequence. For a mirror, only a warning is printed.
    fn reconcile_source(
        &mut self,
        definitions: &Definitions,
        key: &(String, String),
        source: &StreamSource,
    ) {
        let stream = &definitions[key];
        let position = stream.sources.0.get(source.key().as_bytes());
        let (source_seq, identity) = position.cloned().unwrap_or((stream.last, Vec::new()));
        let is_mirror = stream.config.mirror.is_some();

        let origin = match source.external {
            None => definitions.get_key_value(&(key.0.clone(), source.name.clone())),
            // An external origin may be in another account of this deployment.
            Some(_) => definitions.iter().find(|(other, candidate)| {
                let is_same_stream = is_mirror || is_identity_of(&identity, candidate.created);
                *other != key && other.1 == source.name && is_same_stream
            }),
        };

        // A memory origin is restored without its sequences, as after any restart.
        let Some((origin, definition)) = origin else {
            return;
        };
        if definition.config.storage != Storage::File {
            return;
        }

        let root = mirror_root(definitions, origin);
        let last = self
            .raised_sequences
            .get(root)
            .copied()
            .unwrap_or_else(|| definitions[root].last);

        let account = &key.0;
        let name = &key.1;
        let origin = &source.name;
        if source_seq > last && is_mirror {
            show_line(format_args!(
                "Stream {name:?} of account {account:?} may be ahead of its origin {origin:?} in \
                 another account, and then skips the new messages up to sequence {source_seq}"
            ));
        } else if source_seq > last && position.is_some() {
            show_line(format_args!(
                "Stream {name:?} of account {account:?} keeps its copies of {origin:?} up to \
                 sequence {source_seq}, and continues after sequence {last}, where that stream ends"
            ));
            let positions = self.rewound_sources.entry(key.clone()).or_default();
            positions
                .0
                .insert(source.key().into_bytes(), (last, identity));
        }
    }

    pub(super) fn show_acks(&self, consumers: usize) {
        show_line(format_args!(
            "Consumers have their acks as of {}, which all streams have reached. Consumers with \
             redeliveries: {consumers}",
            format_time(self.acks_at)
        ));
    }

    pub(super) fn acks_time(&self) -> Time {
        Time::since_epoch(self.acks_at)
    }
}

/// Returns a stream's last point up to `at`, without the messages that were erased later.
pub(super) fn restore_point(
    reader: &mut Reader<'_>,
    stream_report: &StreamReport,
    at: u64,
) -> Result<Point, String> {
    let point = reader.point_to_restore(&stream_report.manifests, at)?;
    point.ok_or_else(|| {
        format!(
            "the manifest of {} was deleted in the meantime",
            title(stream_report)
        )
    })
}

/// Writes a point's states and its last sequence to `log`.
pub(super) fn save_point(point: &Point, log: &mut Log) {
    log.apply(&Change::SkipTo(point.next_sequence, point.last_time));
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
    log.start_replication(Applied::default(), None);
    save_point(point, &mut log);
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
pub(super) fn report_restored(
    stream_report: &mut StreamReport,
    point: &Point,
    consumers: usize,
    messages: u64,
    lost: u64,
) {
    let loss = (lost > 0).then(|| format!(". {lost} MESSAGES ARE LOST"));
    show_line(format_args!(
        "{}: as of {}, messages: {messages}, last sequence: {}, consumers: {consumers}{}",
        title(stream_report),
        format_time(point.time),
        point.next_sequence - 1,
        loss.unwrap_or_default()
    ));
    if lost > 0 {
        stream_report.status = ArchiveStatus::Broken(0);
    }
}

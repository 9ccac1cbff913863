//! `trunkline archive restore`: writes the streams of an archive as the store of a single server,
//! which a cluster can adopt.
//!
//! Invariants
//! - An existing store is never replaced, and the new store is renamed into place only when it is
//!   complete.
//! - The new store has no claim (a record that ties a store to an archived deployment), so its
//!   server starts a new deployment in the bucket.

use super::arguments::Arguments;
use super::deleted_keys::DeletedKeys;
use super::downloads::DownloadCache;
use super::export::write_definitions;
use super::plan::{self, RestorePlan};
use super::progress::Progress;
use super::{Views, create_spool, format_time, verdict};
use crate::output::show_line;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::Path;
use std::sync::Arc;
use trunkline_archive::Error;
use trunkline_archive::checkpoint_scan::{ArchiveStatus, CheckpointScan, StreamReport};
use trunkline_archive::format::keys::random;
use trunkline_archive::reader::Reader;
use trunkline_configuration::config::StoreKeys;
use trunkline_disk::directory::StoreDirectory;
use trunkline_disk::offline::copying::CopyError;
use trunkline_disk::offline::staging::{Staging, check_empty};
use trunkline_disk::offline::writer::StreamWriter;
use trunkline_jetstream::config::{Retention, Storage, StreamConfig};
use trunkline_jetstream::json::Time;
use trunkline_jetstream::stream::{
    mark_restored, raise_limits, rewind_consumers, rewind_sources, save_for_adoption,
};
use trunkline_log::{NewMessage, StreamDirectory};

/// The directory next to the store that receives the definitions of memory streams.
const MEMORY_STREAMS_DIR: &str = "memory-streams";

/// Writes the restored streams one at a time.
struct Restorer<'a> {
    reader: Reader<'a>,
    plan: RestorePlan,
    at: u64,
    /// The deletion time of each deleted stream, keyed by stream number.
    deletion_times: BTreeMap<u64, u64>,
    /// The checkpoints around `plan.acks_at`, loaded on first use.
    acks_scan: Option<CheckpointScan>,
    store: StoreDirectory,
    target_dir: &'a Path,
    progress: Progress,
    /// The number of consumers that were rewound.
    rewound_consumers: usize,
}

pub(super) fn restore(
    mut views: Views,
    arguments: &Arguments,
    target_dir: &Path,
    keys: &StoreKeys,
) -> Result<bool, String> {
    check_empty(target_dir)
        .map_err(|reason| format!("{reason}. A restore never replaces a store"))?;
    let staging = Staging::create(target_dir)?;
    let downloads = Arc::new(DownloadCache::open(target_dir)?);
    views.best.cache = Some(Arc::clone(&downloads) as _);

    let result = write_store(&views, arguments, &staging, target_dir, keys);
    let is_complete = result.map_err(|reason| match downloads.retained_dir() {
        Some(path) => format!(
            "{reason}. No store was written. Run the same command again to resume with the downloads \
             in {}",
            path.display()
        ),
        None => format!("{reason}. No store was written"),
    })?;

    let path = staging.publish()?;
    downloads.remove();
    let error_note = if is_complete {
        ""
    } else {
        ", WITH THE ERRORS ABOVE"
    };
    show_line(format_args!(
        "The store is in {}{error_note}",
        path.display()
    ));
    Ok(is_complete)
}

fn write_store(
    views: &Views,
    arguments: &Arguments,
    staging: &Staging,
    target_dir: &Path,
    keys: &StoreKeys,
) -> Result<bool, String> {
    let deployment = &views.best;
    let at = arguments.restore_time;
    let mut errors = BTreeSet::new();
    let scan = CheckpointScan::read(deployment, at, &mut errors)?;
    let mut reader = Reader::new(deployment, create_spool()?)?;
    reader.problems = errors;
    let mut stream_reports = scan.all_streams(&mut reader, true)?;
    if !stream_reports
        .iter()
        .any(|report| report.status.is_restorable())
    {
        if !stream_reports.is_empty() || !reader.problems.is_empty() {
            verdict::show_omitted(&stream_reports);
            verdict::report(views, &scan, &stream_reports, &reader.problems)?;
        }
        return Err(
            "the archive has no stream at that time. `archive list` shows their time \
             ranges"
                .to_owned(),
        );
    }

    let mut plan = plan::plan(&mut reader, &stream_reports, at)?;
    if arguments.has_latest_acks {
        plan.acks_at = at;
    }

    let deletion_times = stream_reports
        .iter()
        .filter_map(|report| match report.status {
            ArchiveStatus::Deleted(time) => Some((report.number, time)),
            _ => None,
        })
        .collect();
    plan::restore_deleted_streams(&mut reader, &mut stream_reports, plan.acks_at)?;

    let restored = || {
        stream_reports
            .iter()
            .filter(|report| report.status.is_restorable())
    };
    let last_points =
        || restored().filter_map(|report| Some((report.number, report.last_point.as_ref()?)));
    // Prefetch only small streams. A larger stream's segments are downloaded in parallel while it
    // is written.
    let paths: Vec<_> = last_points()
        .filter(|(_, point)| point.segments.len() < deployment.max_downloads)
        .flat_map(|(number, point)| {
            point
                .segments
                .iter()
                .map(move |segment| segment.path(number))
        })
        .collect();
    deployment.prefetch(&paths)?;

    let mut restorer = Restorer {
        reader,
        plan,
        at,
        deletion_times,
        acks_scan: None,
        store: StoreDirectory::open_for(staging.path(), None, keys)?,
        target_dir,
        progress: Progress::new(
            "messages",
            Some(last_points().map(|(_, point)| point.messages).sum()),
        ),
        rewound_consumers: 0,
    };

    staging.sync_during(|| {
        stream_reports
            .iter_mut()
            .filter(|report| report.status.is_restorable())
            .try_for_each(|report| restorer.write_stream(report))
    })??;
    drop(restorer.store);
    staging.make_durable()?;

    if restorer.rewound_consumers > 0 {
        restorer.plan.show_acks(restorer.rewound_consumers);
    }
    verdict::show_omitted(&stream_reports);
    verdict::report(views, &scan, &stream_reports, &restorer.reader.problems)
}

impl Restorer<'_> {
    /// Writes one stream as of its last restore point. If that point is newer than `acks_at`, the
    /// time that all streams have reached, its consumers are rewound to that time. A stream that
    /// only clients empty also gets back the messages removed since then, and a bucket gets back
    /// the keys deleted since then.
    fn write_stream(&mut self, stream_report: &mut StreamReport) -> Result<(), String> {
        let error_text = |(CopyError::Stream(reason) | CopyError::Target(reason))| reason;
        let reader = &mut self.reader;
        let plan = &self.plan;
        let deleted_at = self.deletion_times.get(&stream_report.number);
        let at = deleted_at.map_or(self.at, |time| self.at.min(time - 1));
        let mut point = plan::restore_point(reader, stream_report, at)?;
        let stream = plan::definition(&point)?;

        if stream.config.storage == Storage::Memory {
            let dir = self.target_dir.join(MEMORY_STREAMS_DIR);
            return write_definitions(
                &point,
                &stream,
                &dir.join(format!("{:016x}", stream_report.number)),
            );
        }

        let key = (stream_report.account.clone(), stream_report.name.clone());
        let directory = StreamDirectory {
            account: key.0.clone(),
            stream: key.1.clone(),
            number: u64::from_le_bytes(random()),
        };
        let mut writer =
            StreamWriter::new(&self.store, directory, &stream.config).map_err(error_text)?;

        // Find the stream's state at the time to which the acks are rewound.
        let is_rewound = plan.acks_at < point.time;
        let earlier_point = if is_rewound {
            reader.point_or_first(&stream_report.manifests, plan.acks_at)?
        } else {
            None
        };
        let point_at_acks = earlier_point
            .as_ref()
            .filter(|point| point.time <= plan.acks_at);
        // A stream without a point at that time may have been empty then.
        let last_seq_at_acks = point_at_acks.map_or(0, |point| point.next_sequence - 1);

        // Work that was finished after that time is restored: removed jobs, and deleted keys.
        let is_queue = is_emptied_by_clients(&stream.config);
        let mut deleted_keys = DeletedKeys::default();
        if is_rewound && !is_queue && stream.config.max_msgs_per_subject > 0 {
            deleted_keys = DeletedKeys::find(
                reader,
                &stream_report.manifests,
                plan.acks_at,
                at,
                last_seq_at_acks,
            )?;
        }
        let restores_jobs = is_rewound && (is_queue || !deleted_keys.is_empty());
        let in_last_point = (!deleted_keys.is_empty()).then(|| point.inventory.alive.clone());
        let counts_subjects = restores_jobs && stream.config.max_msgs_per_subject > 0;

        let mut messages = 0;
        let mut newer_count = 0;
        let mut by_subject: HashMap<Box<[u8]>, u64> = HashMap::new();
        let mut append = |sequence, message: &NewMessage<'_>| {
            self.progress.add(message.payload.len());
            newer_count += u64::from(sequence > last_seq_at_acks);
            if let Some(alive) = &in_last_point
                && !deleted_keys.should_keep(
                    sequence,
                    message.subject.as_bytes(),
                    alive.contains(sequence),
                )
            {
                return Ok(());
            }
            messages += 1;
            if counts_subjects {
                *by_subject
                    .entry(message.subject.as_bytes().into())
                    .or_default() += 1;
            }
            let result = writer.append(sequence, message);
            result.map_err(|reason| Error::Unavailable(error_text(reason)))
        };

        let lost = if restores_jobs {
            reader.messages_since(
                &stream_report.manifests,
                plan.acks_at,
                at,
                &mut point,
                &mut append,
            )?
        } else {
            reader.messages(stream_report.number, &point, &mut append)?
        };

        if deleted_keys.restored_count() > 0 {
            show_line(format_args!(
                "{} gets {} keys back that were deleted after {}, because other streams may lack \
                 the results of that work. --latest-acks leaves them deleted",
                verdict::title(stream_report),
                deleted_keys.restored_count(),
                format_time(plan.acks_at)
            ));
        }

        // Rewind the consumers.
        if let Some(earlier_point) = &earlier_point {
            // If the stream was created after `acks_at`, `earlier_point` is its first point. Ignore
            // that point's consumer states, because their acks are too new.
            let was_created_later =
                point_at_acks.is_none() && stream.created > Time::since_epoch(plan.archive_start);
            let states = if was_created_later {
                &BTreeMap::new()
            } else {
                &earlier_point.states
            };
            self.rewound_consumers += rewind_consumers(
                &mut point.states,
                states,
                last_seq_at_acks,
                plan.acks_time(),
            );
        }
        if stream.config.retention == Retention::Interest {
            mark_restored(&mut point.states);
        }

        // A job that was added and removed between two restore points is in neither, and its result
        // may be lost. If sequences are missing, lower the time up to which the stream counts as
        // complete.
        if restores_jobs
            && let ArchiveStatus::Complete(until) = stream_report.status
            && last_seq_at_acks + newer_count + 1 < point.next_sequence
        {
            let scan = match &mut self.acks_scan {
                Some(scan) => scan,
                slot => slot.insert(CheckpointScan::read(
                    reader.deployment,
                    plan.acks_at,
                    &mut reader.problems,
                )?),
            };
            let created = u64::try_from(stream.created.nanos()).unwrap_or(0);
            let confirmed_until = point_at_acks.map_or_else(
                || created.max(plan.archive_start),
                |point| scan.confirmed_until(point),
            );
            stream_report.status = ArchiveStatus::Complete(until.min(confirmed_until));
        }

        if let Some(positions) = plan.rewound_sources.get(&key) {
            rewind_sources(&mut point.states, positions);
        }
        if let Some(last) = plan.raised_sequences.get(&key) {
            point.next_sequence = point.next_sequence.max(last + 1);
        }

        writer
            .finish_with(|log| {
                if restores_jobs {
                    let max_per_subject = by_subject.into_values().max().unwrap_or(0);
                    let stored_bytes = log.state().bytes;
                    for (key, limit) in
                        raise_limits(&mut point.states, messages, stored_bytes, max_per_subject)
                    {
                        show_line(format_args!(
                            "{} gets {key} {limit}, so that its finished jobs do not evict others. \
                             Lower that again when they are done",
                            verdict::title(stream_report)
                        ));
                    }
                }
                plan::save_point(&point, log);
                save_for_adoption(log);
            })
            .map_err(error_text)?;

        plan::report_restored(
            stream_report,
            &point,
            stream.consumers.len(),
            messages,
            lost,
        );
        Ok(())
    }
}

/// Whether any removal from the stream can mean that a job is finished. In a stream with limits,
/// most removals are only evictions.
fn is_emptied_by_clients(config: &StreamConfig) -> bool {
    let limits = [
        config.max_msgs,
        config.max_bytes,
        config.max_msgs_per_subject,
        config.max_age.0,
    ];
    let has_limits =
        limits.iter().any(|limit| *limit > 0) || config.allow_msg_ttl || config.allow_rollup;
    config.retention != Retention::Limits || !has_limits
}

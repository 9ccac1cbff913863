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
use super::downloads::Downloads;
use super::export::write_definitions;
use super::plan::{self, Plan};
use super::progress::Progress;
use super::{Views, format_time, spool, verdict};
use crate::output::show_line;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::Path;
use std::sync::Arc;
use trunkline_archive::Error;
use trunkline_archive::format::keys::random;
use trunkline_archive::reader::Reader;
use trunkline_archive::survey::{ArchiveStatus, StreamFinding, Survey};
use trunkline_configuration::config::StoreKeys;
use trunkline_disk::directory::StoreDirectory;
use trunkline_disk::offline::copying::Failure;
use trunkline_disk::offline::staging::{Staging, check_empty};
use trunkline_disk::offline::writer::StreamWriter;
use trunkline_jetstream::config::{Retention, Storage, StreamConfig};
use trunkline_jetstream::json::Time;
use trunkline_jetstream::stream::{make_room, rewind_consumers, rewind_sources, save_for_adoption};
use trunkline_log::{NewMessage, StreamDirectory};

/// The directory next to the store that receives the definitions of memory streams.
const MEMORY_STREAMS: &str = "memory-streams";

/// Writes the restored streams one at a time.
struct Restorer<'a> {
    reader: Reader<'a>,
    plan: Plan,
    at: u64,
    /// The deletion time of each deleted stream, keyed by stream number.
    deleted: BTreeMap<u64, u64>,
    /// The checkpoints around `plan.acks_at`, loaded on first use.
    survey_of_acks: Option<Survey>,
    store: StoreDirectory,
    to: &'a Path,
    progress: Progress,
    /// The number of consumers that were rewound.
    rewound: usize,
}

pub(super) fn restore(
    mut views: Views,
    arguments: &Arguments,
    to: &Path,
    keys: &StoreKeys,
) -> Result<bool, String> {
    check_empty(to).map_err(|why| format!("{why}. A restore never replaces a store"))?;
    let staging = Staging::create(to)?;
    let downloads = Arc::new(Downloads::open(to)?);
    views.best.cache = Some(Arc::clone(&downloads) as _);
    let written = write_store(&views, arguments, &staging, to, keys);
    let is_whole = written.map_err(|why| match downloads.kept() {
        Some(path) => format!(
            "{why}. No store was written. Run the same command again to resume with the downloads \
             in {}",
            path.display()
        ),
        None => format!("{why}. No store was written"),
    })?;
    let path = staging.publish()?;
    downloads.remove();
    let faults = if is_whole {
        ""
    } else {
        ", WITH THE ERRORS ABOVE"
    };
    show_line(format_args!("The store is in {}{faults}", path.display()));
    Ok(is_whole)
}

fn write_store(
    views: &Views,
    arguments: &Arguments,
    staging: &Staging,
    to: &Path,
    keys: &StoreKeys,
) -> Result<bool, String> {
    let deployment = &views.best;
    let at = arguments.at;
    let mut faults = BTreeSet::new();
    let survey = Survey::read(deployment, at, &mut faults)?;
    let mut reader = Reader::new(deployment, spool()?)?;
    reader.faults = faults;
    let mut findings = survey.all_streams(&mut reader, true)?;
    if !findings.iter().any(|it| it.standing.is_restored()) {
        if !findings.is_empty() || !reader.faults.is_empty() {
            verdict::show_left_out(&findings);
            verdict::report(views, &survey, &findings, &reader.faults)?;
        }
        return Err(
            "the archive has no stream at that time. `archive list` shows their time \
             ranges"
                .to_owned(),
        );
    }
    let mut plan = plan::plan(&mut reader, &findings, at)?;
    if arguments.has_latest_acks {
        plan.acks_at = at;
    }
    let deleted = findings.iter().filter_map(|it| match it.standing {
        ArchiveStatus::Deleted(time) => Some((it.number, time)),
        _ => None,
    });
    let deleted = deleted.collect();
    plan::undelete(&mut reader, &mut findings, plan.acks_at)?;
    let reached = || {
        let restored = findings.iter().filter(|it| it.standing.is_restored());
        restored.filter_map(|it| Some((it.number, it.reached.as_ref()?)))
    };
    // Prefetch only small streams. A larger stream's segments are downloaded in parallel while it
    // is written.
    let small = reached().filter(|it| it.1.segments.len() < deployment.downloads);
    let paths = small.flat_map(|(number, it)| it.segments.iter().map(move |it| it.path(number)));
    deployment.prefetch(&paths.collect::<Vec<_>>())?;
    let mut restorer = Restorer {
        reader,
        plan,
        at,
        deleted,
        survey_of_acks: None,
        store: StoreDirectory::open_for(staging.path(), None, keys)?,
        to,
        progress: Progress::new("messages", Some(reached().map(|it| it.1.messages).sum())),
        rewound: 0,
    };
    staging.flush_during(|| {
        let mut restored = findings.iter_mut().filter(|it| it.standing.is_restored());
        restored.try_for_each(|one| restorer.write_stream(one))
    })??;
    drop(restorer.store);
    staging.make_durable()?;
    if restorer.rewound > 0 {
        restorer.plan.show_acks(restorer.rewound);
    }
    verdict::show_left_out(&findings);
    verdict::report(views, &survey, &findings, &restorer.reader.faults)
}

impl Restorer<'_> {
    /// Writes one stream as of its last restore point. If that point is newer than `acks_at`, the
    /// time that all streams have reached, its consumers are rewound to that time, and jobs
    /// (messages removed by an ack or a deletion) that finished later are restored.
    fn write_stream(&mut self, one: &mut StreamFinding) -> Result<(), String> {
        let text = |(Failure::Stream(why) | Failure::Target(why))| why;
        let reader = &mut self.reader;
        let plan = &self.plan;
        let end = self.deleted.get(&one.number);
        let at = end.map_or(self.at, |time| self.at.min(time - 1));
        let mut point = plan::point_of(reader, one, at)?;
        let stream = plan::definition(&point)?;
        if stream.config.storage == Storage::Memory {
            let folder = self.to.join(MEMORY_STREAMS);
            return write_definitions(
                &point,
                &stream,
                &folder.join(format!("{:016x}", one.number)),
            );
        }
        let key = (one.account.clone(), one.name.clone());
        let directory = StreamDirectory {
            account: key.0.clone(),
            stream: key.1.clone(),
            number: u64::from_le_bytes(random()),
        };
        let mut writer = StreamWriter::new(&self.store, directory, &stream.config).map_err(text)?;
        let goes_back = plan.acks_at < point.time;
        let earlier = if goes_back {
            reader.point_or_first(&one.manifests, plan.acks_at)?
        } else {
            None
        };
        let then = earlier.as_ref().filter(|it| it.time <= plan.acks_at);
        // A stream without a point at that time may have been empty then.
        let last_then = then.map_or(0, |it| it.next - 1);
        let period = (plan.acks_at, at);
        let is_queue = is_emptied_by_clients(&stream.config);
        let mut keys = DeletedKeys::default();
        if goes_back && !is_queue && stream.config.max_msgs_per_subject > 0 {
            keys = DeletedKeys::find(reader, &one.manifests, period, last_then)?;
        }
        let has_jobs_back = goes_back && (is_queue || !keys.is_empty());
        let in_last_point = (!keys.is_empty()).then(|| point.inventory.alive.clone());
        let counts_subjects = has_jobs_back && stream.config.max_msgs_per_subject > 0;
        let mut messages = 0;
        let mut later = 0;
        let mut by_subject: HashMap<Box<[u8]>, u64> = HashMap::new();
        let mut append = |sequence, message: &NewMessage<'_>| {
            self.progress.add(message.payload.len());
            later += u64::from(sequence > last_then);
            if let Some(alive) = &in_last_point
                && !keys.keeps(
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
            let appended = writer.append(sequence, message);
            appended.map_err(|why| Error::Unavailable(text(why)))
        };
        let lost = if has_jobs_back {
            reader.messages_since(&one.manifests, period, &mut point, &mut append)?
        } else {
            reader.messages(one.number, &point, &mut append)?
        };
        if keys.restored() > 0 {
            show_line(format_args!(
                "{} gets {} keys back that were deleted after {}, because other streams may lack \
                 the results of that work. --latest-acks leaves them deleted",
                verdict::title(one),
                keys.restored(),
                format_time(plan.acks_at)
            ));
        }
        if let Some(earlier) = &earlier {
            // If the stream was created after `acks_at`, `earlier_point` is its first point. Ignore
            // that point's consumer states, because their acks are too new.
            let is_young = then.is_none() && stream.created > Time::since_epoch(plan.began);
            let states = if is_young {
                &BTreeMap::new()
            } else {
                &earlier.states
            };
            self.rewound += rewind_consumers(&mut point.states, states, last_then, plan.moment());
        }
        // A job that was added and removed between two restore points is in neither, and its result
        // may be lost. If sequences are missing, lower the time up to which the stream counts as
        // complete.
        if let (ArchiveStatus::Whole(until), true) = (one.standing, has_jobs_back)
            && last_then + later + 1 < point.next
        {
            let survey = match &mut self.survey_of_acks {
                Some(survey) => survey,
                none => none.insert(Survey::read(
                    reader.deployment,
                    plan.acks_at,
                    &mut reader.faults,
                )?),
            };
            let created = u64::try_from(stream.created.nanos()).unwrap_or(0);
            let sure =
                then.map_or_else(|| created.max(plan.began), |it| survey.confirmed_until(it));
            one.standing = ArchiveStatus::Whole(until.min(sure));
        }
        if let Some(positions) = plan.lowered.get(&key) {
            rewind_sources(&mut point.states, positions);
        }
        point.next = plan
            .raised
            .get(&key)
            .map_or(point.next, |last| last + 1)
            .max(point.next);
        writer
            .finish_with(|log| {
                if has_jobs_back {
                    let most = by_subject.into_values().max().unwrap_or(0);
                    let held = [messages, log.state().bytes, most];
                    for (key, limit) in make_room(&mut point.states, held) {
                        show_line(format_args!(
                            "{} gets {key} {limit}, so that its finished jobs do not evict others. \
                             Lower that again when they are done",
                            verdict::title(one)
                        ));
                    }
                }
                plan::save(&point, log);
                save_for_adoption(log);
            })
            .map_err(text)?;
        plan::show_reached(one, &point, stream.consumers.len(), messages, lost);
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
    let has_limits = limits.iter().any(|it| *it > 0) || config.allow_msg_ttl || config.allow_rollup;
    config.retention != Retention::Limits || !has_limits
}

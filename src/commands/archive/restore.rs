//! `trunkline archive restore`: writes the streams of an archive as the store of a single server,
//! which a cluster can adopt.
//!
//! Invariants
//! - It replaces no store, and its own gets its name only when it is whole.
//! - The new store has no claim, so its server begins a new deployment in the bucket.

use super::arguments::Arguments;
use super::downloads::Downloads;
use super::export::write_definitions;
use super::plan::{self, Plan};
use super::progress::Progress;
use super::{Views, spool, verdict};
use crate::output::show_line;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;
use trunkline_archive::Error;
use trunkline_archive::format::keys::random;
use trunkline_archive::reader::Reader;
use trunkline_archive::survey::{Finding, Survey};
use trunkline_configuration::config::StoreKeys;
use trunkline_disk::directory::StoreDirectory;
use trunkline_disk::offline::copying::Failure;
use trunkline_disk::offline::staging::{Staging, check_empty};
use trunkline_disk::offline::writer::StreamWriter;
use trunkline_jetstream::config::{Retention, Storage};
use trunkline_jetstream::stream::{rewind_consumers, rewind_sources, save_for_adoption};
use trunkline_log::{NewMessage, StreamDirectory};

/// The directory beside the store with the definitions of memory streams.
const MEMORY_STREAMS: &str = "memory-streams";

/// Writes the streams of a restore, one after the other.
struct Restorer<'a> {
    reader: Reader<'a>,
    plan: Plan,
    at: u64,
    store: StoreDirectory,
    to: &'a Path,
    progress: Progress,
    /// The consumers that have gone back.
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
    let written = write_store(&views, arguments, (&staging, to), keys);
    let is_whole = written.map_err(|why| match downloads.kept() {
        Some(path) => format!(
            "{why}. No store was written. The same command goes on with the downloads in {}",
            path.display()
        ),
        None => format!("{why}. No store was written"),
    })?;
    let path = staging.publish()?;
    downloads.remove();
    let faults = if is_whole {
        ""
    } else {
        ", WITH THE FAULTS ABOVE"
    };
    show_line(format_args!("The store is in {}{faults}", path.display()));
    Ok(is_whole)
}

fn write_store(
    views: &Views,
    arguments: &Arguments,
    (staging, to): (&Staging, &Path),
    keys: &StoreKeys,
) -> Result<bool, String> {
    let (deployment, at) = (&views.best, arguments.at);
    let mut faults = BTreeSet::new();
    let survey = Survey::read(deployment, at, &mut faults)?;
    let mut reader = Reader::new(deployment, spool()?)?;
    reader.faults = faults;
    let mut findings = survey.all_streams(&mut reader, true)?;
    if !findings.iter().any(|it| it.standing.is_restored()) {
        if !findings.is_empty() || !reader.faults.is_empty() {
            verdict::show_left_out(&findings);
            verdict::report(&views.current, &survey, &findings, &reader.faults)?;
        }
        return Err(
            "the archive has no stream at that time. `archive list` shows their periods".to_owned(),
        );
    }
    let mut plan = plan::plan(&mut reader, &findings, at)?;
    if arguments.has_latest_acks {
        plan.acks_at = at;
    }
    let reached = || {
        let restored = findings.iter().filter(|it| it.standing.is_restored());
        restored.filter_map(|it| Some((it.number, it.reached.as_ref()?)))
    };
    // The segments of a larger stream come side by side while it is written.
    let small = reached().filter(|it| it.1.segments.len() < deployment.downloads);
    let paths = small.flat_map(|(number, it)| it.segments.iter().map(move |it| it.path(number)));
    deployment.prefetch(&paths.collect::<Vec<_>>())?;
    let mut restorer = Restorer {
        reader,
        plan,
        at,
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
    verdict::report(&views.current, &survey, &findings, &restorer.reader.faults)
}

impl Restorer<'_> {
    fn write_stream(&mut self, one: &mut Finding) -> Result<(), String> {
        let text = |(Failure::Stream(why) | Failure::Target(why))| why;
        let (reader, plan) = (&mut self.reader, &self.plan);
        let mut point = plan::point_of(reader, one, self.at)?;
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
        let mut messages = 0;
        let mut append = |sequence, message: &NewMessage<'_>| {
            self.progress.add(message.payload.len());
            messages += 1;
            let appended = writer.append(sequence, message);
            appended.map_err(|why| Error::Unavailable(text(why)))
        };
        let goes_back = plan.acks_at < point.time;
        let lost = match goes_back && stream.config.retention != Retention::Limits {
            true => {
                let period = (plan.acks_at, self.at);
                reader.messages_since(&one.manifests, period, &mut point, &mut append)?
            }
            false => reader.messages(one.number, &point, &mut append)?,
        };
        if goes_back && let Some(earlier) = reader.point_or_first(&one.manifests, plan.acks_at)? {
            // A stream without a point of that moment may have had no message then.
            let last = if earlier.time <= plan.acks_at {
                earlier.next - 1
            } else {
                0
            };
            self.rewound +=
                rewind_consumers(&mut point.states, &earlier.states, last, plan.moment());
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
                plan::save(&point, log);
                save_for_adoption(log);
            })
            .map_err(text)?;
        plan::show_reached(one, &point, stream.consumers.len(), (messages, lost));
        Ok(())
    }
}

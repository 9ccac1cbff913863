//! `trunkline archive restore`: writes the streams of an archive as the store of a single server,
//! which a cluster can adopt.
//!
//! Invariants
//! - It replaces no store, and its own gets its name only when it is whole.
//! - The new store has no claim, so its server begins a new deployment in the bucket.

use super::export::write_definitions;
use super::plan::{self, Plan};
use super::progress::Progress;
use super::{reader_of, report};
use crate::output::show_line;
use std::path::Path;
use trunkline_archive::Error;
use trunkline_archive::deployment::Deployment;
use trunkline_archive::format::keys::random;
use trunkline_archive::reader::Reader;
use trunkline_configuration::config::StoreKeys;
use trunkline_disk::directory::StoreDirectory;
use trunkline_disk::offline::copying::Failure;
use trunkline_disk::offline::staging::{Staging, check_empty};
use trunkline_disk::offline::writer::StreamWriter;
use trunkline_jetstream::config::Storage;
use trunkline_jetstream::stream::save_for_adoption;
use trunkline_log::StreamDirectory;

/// The directory beside the store with the definitions of memory streams.
const MEMORY_STREAMS: &str = "memory-streams";

pub(super) fn restore(
    deployment: &Deployment,
    at: u64,
    to: &Path,
    keys: &StoreKeys,
) -> Result<bool, String> {
    check_empty(to).map_err(|why| format!("{why}. A restore never replaces a store"))?;
    let mut reader = reader_of(deployment)?;
    let plan = plan::plan(&mut reader, at, &|_, _| true)?;
    if plan.is_empty() {
        report(deployment, &reader.faults)?;
        return Err(
            "the archive has no stream at that time. `archive list` shows their periods".to_owned(),
        );
    }
    let staging = Staging::create(to)?;
    let store = StoreDirectory::open_for(staging.path(), None, keys)?;
    let written = staging.flush_during(|| write_streams(&mut reader, &plan, &store, to))?;
    let lost = written.map_err(|why| format!("{why}. No store was written"))?;
    drop(store);
    staging.make_durable()?;
    let is_whole = report(deployment, &reader.faults)? && lost == 0;
    let path = staging.publish()?;
    show_line(format_args!(
        "The store is in {}{}",
        path.display(),
        if is_whole {
            ""
        } else {
            ", WITH THE FAULTS ABOVE"
        }
    ));
    Ok(is_whole)
}

/// Returns how many messages are lost.
fn write_streams(
    reader: &mut Reader<'_>,
    plan: &Plan,
    store: &StoreDirectory,
    to: &Path,
) -> Result<u64, String> {
    let mut progress = Progress::new("messages", Some(plan.values().map(|it| it.messages).sum()));
    let text = |(Failure::Stream(why) | Failure::Target(why))| why;
    let mut all_lost = 0;
    for ((account, name), planned) in plan {
        let point = planned.point(reader)?;
        let stream = plan::definition(&point)?;
        if stream.config.storage == Storage::Memory {
            let folder = to
                .join(MEMORY_STREAMS)
                .join(format!("{:016x}", planned.number));
            write_definitions(&point, &stream, &folder)?;
            continue;
        }
        let directory = StreamDirectory {
            account: account.clone(),
            stream: name.clone(),
            number: u64::from_le_bytes(random()),
        };
        let mut writer = StreamWriter::new(store, directory, &stream.config).map_err(text)?;
        let lost = reader.messages(planned.number, &point, &mut |sequence, message| {
            progress.add(message.payload.len());
            match writer.append(sequence, message) {
                Ok(()) => Ok(()),
                Err(why) => Err(Error::Unavailable(text(why))),
            }
        })?;
        writer
            .finish_with(|log| {
                plan::save(&point, log);
                save_for_adoption(log);
            })
            .map_err(text)?;
        plan::show_reached(&point, stream.consumers.len(), lost);
        all_lost += lost;
    }
    Ok(all_lost)
}

//! `trunkline archive export`: writes one stream in the directory format of `nats backup stream`.

use super::progress::Progress;
use super::{Views, plan, quoted, spool, verdict};
use crate::output::show_line;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use trunkline_archive::Error;
use trunkline_archive::format::points::Point;
use trunkline_archive::reader::Reader;
use trunkline_archive::survey::{Survey, whole_until};
use trunkline_disk::offline::copying::failure;
use trunkline_disk::offline::staging::create_directories;
use trunkline_jetstream::backup::Entry;
use trunkline_jetstream::portable::PortableStream;
use trunkline_jetstream::{config, json};
use trunkline_log::{LogState, Storage};
use trunkline_os::clock::unix_seconds;

/// The file names that the `nats` CLI expects.
const REQUEST_FILE: &str = "backup.json";
const CONTENT_FILE: &str = "stream.arc.s2";

/// Exports the stream `stream_name`, given as `NAME` or `ACCOUNT/NAME`, to the directory `dir`, as
/// of its last restore point up to `at`. Returns whether the export is complete.
pub(super) fn export(views: &Views, at: u64, wanted: &str, to: &Path) -> Result<bool, String> {
    if fs::read_dir(to).is_ok_and(|mut entries| entries.next().is_some()) {
        return Err(format!("{} exists, and is not empty", to.display()));
    }
    let mut reader = Reader::selective(&views.best, spool()?);
    let survey = Survey::read(&views.best, at, &mut reader.faults)?;
    let mut findings = survey.named_streams(&mut reader, &|account, name| {
        is_named(wanted, account, name)
    })?;
    let mut restored: Vec<_> = findings
        .iter_mut()
        .filter(|it| it.standing.is_restored())
        .collect();
    let one = match &mut restored[..] {
        [only] => only,
        [] => {
            let is_missing = whole_until(&findings).is_none();
            verdict::show_left_out(&findings);
            if is_missing || !reader.faults.is_empty() {
                verdict::report(views, &survey, &findings, &reader.faults)?;
            }
            return Err(format!(
                "the archive has no restore point for stream {wanted:?}. `archive list` shows the streams and their time ranges. A deleted stream needs --at with a time in its range"
            ));
        }
        _ => {
            return Err(format!(
                "several accounts have a stream {wanted:?}: name it as ACCOUNT/{wanted}"
            ));
        }
    };
    let point = plan::point_of(&mut reader, one, at)?;
    let stream = plan::definition(&point)?;
    if !stream.sessions.is_empty() {
        return Err(format!(
            "{wanted:?} has sessions, which a snapshot cannot hold: use `archive restore`"
        ));
    }
    if stream.config.storage == config::Storage::Memory {
        write_definitions(&point, &stream, to)?;
    } else {
        let lost = write_snapshot(&mut reader, one.number, &point, &stream, to)?;
        let messages = point.inventory.alive.len() - lost;
        plan::show_reached(one, &point, stream.consumers.len(), messages, lost);
        show_line(format_args!(
            "A server without this stream loads it with: nats backup restore stream {}",
            to.display()
        ));
    }
    let account = one.account.clone();
    findings
        .retain(|it| it.account == account && (it.standing.is_restored() || !it.losses.is_empty()));
    verdict::report(views, &survey, &findings, &reader.faults)
}

pub(super) fn is_named(wanted: &str, account: &str, name: &str) -> bool {
    wanted == name || wanted.rsplit_once('/') == Some((account, name))
}

/// Writes the backup, and returns the number of lost messages. The messages are read twice, because
/// the backup starts with their totals.
fn write_snapshot(
    reader: &mut Reader<'_>,
    number: u64,
    point: &Point,
    stream: &PortableStream,
    to: &Path,
) -> Result<u64, String> {
    let mut progress = Progress::new(
        "messages, in two passes",
        Some(2 * point.inventory.alive.len()),
    );
    let mut state = LogState {
        first: point.next,
        last: point.next - 1,
        last_time: point.last_time,
        ..LogState::default()
    };
    let lost = reader.messages(number, point, &mut |sequence, message| {
        if state.messages == 0 {
            state.first = sequence;
            state.first_time = message.time;
        }
        state.messages += 1;
        state.bytes += Storage::File.message_bytes(message);
        progress.add(message.payload.len());
        Ok(())
    })?;
    let (request, mut writer) = stream.begin_backup(&state, unix_seconds().unsigned_abs());
    let failed = failure(to);
    let mut file = create_directories(to)
        .and_then(|()| File::create(to.join(CONTENT_FILE)))
        .map_err(&failed)?;
    let lost_now = reader.messages(number, point, &mut |sequence, message| {
        let name = message.subject.as_bytes();
        let time = message.time.cast_signed();
        writer.add(&Entry {
            name,
            time,
            sequence,
            headers: message.headers,
            payload: message.payload,
        });
        progress.add(message.payload.len());
        file.write_all(&std::mem::take(&mut writer.packed))
            .map_err(|error| Error::Unavailable(failed(error)))
    })?;
    if lost_now != lost {
        return Err(
            "archive objects changed during the export, so the snapshot is incomplete".to_owned(),
        );
    }
    writer.finish();
    file.write_all(&writer.packed)
        .and_then(|()| file.sync_all())
        .map_err(&failed)?;
    // Write this file last, so that no tool mistakes a partial backup for a complete one.
    fs::write(to.join(REQUEST_FILE), request).map_err(failed)?;
    Ok(lost)
}

/// Writes the configurations of a memory stream and its consumers, and prints the commands that
/// create them. The `nats` CLI cannot load a backup of a memory stream.
pub(super) fn write_definitions(
    point: &Point,
    stream: &PortableStream,
    to: &Path,
) -> Result<(), String> {
    create_directories(to).map_err(failure(to))?;
    show_line(format_args!(
        "{} was in memory. These commands create it again, empty:",
        plan::title_of(point)
    ));
    let write = |kind: &str, file: &str, content: Vec<u8>| {
        let path = to.join(file);
        show_line(format_args!(
            "  nats {kind} add --config {} -- {}",
            quoted(&path.to_string_lossy()),
            quoted(&stream.config.name)
        ));
        fs::write(&path, content).map_err(failure(&path))
    };
    write("stream", "stream.json", json::write(&stream.config))?;
    let lasting = stream
        .consumers
        .values()
        .filter(|it| it.config.is_lasting());
    lasting.zip(1..).try_for_each(|(it, count)| {
        write(
            "consumer",
            &format!("consumer-{count}.json"),
            json::write(&it.config),
        )
    })
}

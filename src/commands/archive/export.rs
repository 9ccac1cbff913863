//! `trunkline archive export`: writes one stream in the directory format of `nats backup stream`.

use super::progress::Progress;
use super::{Views, create_spool, plan, shell_quote, verdict};
use crate::output::show_line;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;
use trunkline_archive::Error;
use trunkline_archive::checkpoint_scan::{CheckpointScan, complete_until};
use trunkline_archive::format::points::Point;
use trunkline_archive::reader::Reader;
use trunkline_disk::offline::copying::path_error;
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
pub(super) fn export(
    views: &Views,
    at: u64,
    stream_name: &str,
    dir: &Path,
) -> Result<bool, String> {
    if fs::read_dir(dir).is_ok_and(|mut entries| entries.next().is_some()) {
        return Err(format!("{} exists, and is not empty", dir.display()));
    }

    let mut reader = Reader::selective(&views.best, create_spool()?);
    let scan = CheckpointScan::read(&views.best, at, &mut reader.problems)?;
    let mut stream_reports = scan.named_streams(&mut reader, &|account, name| {
        matches_name(stream_name, account, name)
    })?;

    let mut restorable: Vec<_> = stream_reports
        .iter_mut()
        .filter(|report| report.status.is_restorable())
        .collect();
    let stream_report = match &mut restorable[..] {
        [single] => single,
        [] => {
            let has_gaps = complete_until(&stream_reports).is_none();
            verdict::show_omitted(&stream_reports);
            if has_gaps || !reader.problems.is_empty() {
                verdict::report(views, &scan, &stream_reports, &reader.problems)?;
            }
            return Err(format!(
                "the archive has no restore point for stream {stream_name:?}. `archive list` shows the streams and their time ranges. A deleted stream needs --at with a time in its range"
            ));
        }
        _ => {
            return Err(format!(
                "several accounts have a stream {stream_name:?}: name it as ACCOUNT/{stream_name}"
            ));
        }
    };

    let point = plan::restore_point(&mut reader, stream_report, at)?;
    let stream = plan::definition(&point)?;
    if !stream.service_states.is_empty() {
        return Err(format!(
            "{stream_name:?} has sessions, which a snapshot cannot hold: use `archive restore`"
        ));
    }

    if stream.config.storage == config::Storage::Memory {
        write_definitions(&point, &stream, dir)?;
    } else {
        let lost = write_backup(&mut reader, stream_report.number, &point, &stream, dir)?;
        let messages = point.inventory.alive.len() - lost;
        plan::report_restored(
            stream_report,
            &point,
            stream.consumers.len(),
            messages,
            lost,
        );
        show_line(format_args!(
            "A server without this stream loads it with: nats backup restore stream {}",
            dir.display()
        ));
    }

    let account = stream_report.account.clone();
    stream_reports.retain(|report| {
        report.account == account && (report.status.is_restorable() || !report.losses.is_empty())
    });
    verdict::report(views, &scan, &stream_reports, &reader.problems)
}

pub(super) fn matches_name(stream_name: &str, account: &str, name: &str) -> bool {
    stream_name == name || stream_name.rsplit_once('/') == Some((account, name))
}

/// Writes the backup, and returns the number of lost messages. The messages are read twice, because
/// the backup starts with their totals.
fn write_backup(
    reader: &mut Reader<'_>,
    number: u64,
    point: &Point,
    stream: &PortableStream,
    dir: &Path,
) -> Result<u64, String> {
    let mut progress = Progress::new(
        "messages, in two passes",
        Some(2 * point.inventory.alive.len()),
    );

    // The first pass computes the stream's state, with which the backup starts.
    let mut state = LogState {
        first: point.next_sequence,
        last: point.next_sequence - 1,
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

    let (request, mut writer) = stream.start_backup(&state, unix_seconds().unsigned_abs());
    let io_error = path_error(dir);
    let mut file = create_directories(dir)
        .and_then(|()| File::create(dir.join(CONTENT_FILE)))
        .map_err(&io_error)?;

    // The second pass writes the messages.
    let lost_second_pass = reader.messages(number, point, &mut |sequence, message| {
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
        file.write_all(&std::mem::take(&mut writer.compressed))
            .map_err(|error| Error::Unavailable(io_error(error)))
    })?;
    if lost_second_pass != lost {
        return Err(
            "archive objects changed during the export, so the snapshot is incomplete".to_owned(),
        );
    }

    writer.finish();
    file.write_all(&writer.compressed)
        .and_then(|()| file.sync_all())
        .map_err(&io_error)?;
    // Write this file last, so that no tool mistakes a partial backup for a complete one.
    fs::write(dir.join(REQUEST_FILE), request).map_err(io_error)?;
    Ok(lost)
}

/// Writes the configurations of a memory stream and its consumers, and prints the commands that
/// create them. The `nats` CLI cannot load a backup of a memory stream.
pub(super) fn write_definitions(
    point: &Point,
    stream: &PortableStream,
    dir: &Path,
) -> Result<(), String> {
    create_directories(dir).map_err(path_error(dir))?;
    show_line(format_args!(
        "{} was in memory. These commands create it again, empty:",
        plan::title_of(point)
    ));

    let write = |kind: &str, file: &str, content: Vec<u8>| {
        let path = dir.join(file);
        show_line(format_args!(
            "  nats {kind} add --config {} -- {}",
            shell_quote(&path.to_string_lossy()),
            shell_quote(&stream.config.name)
        ));
        fs::write(&path, content).map_err(path_error(&path))
    };

    write("stream", "stream.json", json::write(&stream.config))?;
    let consumers = stream.consumers.values();
    let durables = consumers.filter(|consumer| consumer.config.is_long_lived());
    for (consumer, number) in durables.zip(1..) {
        let file = format!("consumer-{number}.json");
        write("consumer", &file, json::write(&consumer.config))?;
    }
    Ok(())
}

//! `trunkline archive`: reads the archive in a bucket, without a server or a store. *Runs in its
//! own process.*
//!
//! | file | what it does |
//! |---|---|
//! | `description` | the help text |
//! | `arguments` | parses the command line |
//! | `views` | finds the deployments, including those behind delete markers |
//! | `restore`, `export` | write all streams as a store, or one stream as a backup |
//! | `plan` | makes the restored streams consistent with each other |
//! | `deleted_keys` | restores keys whose deletion is newer than other streams |
//! | `downloads` | caches objects, so that an interrupted restore can resume |
//! | `list`, `points` | show what can be restored: all streams, or the points of one |
//! | `verdict` | reports up to when the archive is complete, or what is missing |
//! | `progress` | reports the progress of a long command |

mod arguments;
mod deleted_keys;
mod description;
mod downloads;
mod export;
mod list;
mod plan;
mod points;
mod progress;
mod restore;
mod verdict;
mod views;

use crate::migrate::configure;
use crate::output::{show_error, show_line};
use crate::store::exit_code;
use arguments::{Arguments, Command};
use progress::Progress;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::OpenOptionsExt;
use trunkline_archive::checkpoint_scan::CheckpointScan;
use trunkline_archive::deployment::Deployment;
use trunkline_archive::format::keys::random;
use trunkline_archive::reader::{Reader, Spool};
use trunkline_archive::{claims, collector, losses, verify};
use trunkline_configuration::config::Identity;
use trunkline_disk::offline::copying::path_error;
use views::{BucketSource, Views};

pub(crate) use description::DESCRIPTION;

/// Runs the command, and returns the exit code: 0 if every stream is complete up to the printed
/// time, 1 if not or if that is unknown, 2 if the command failed.
pub fn run(identity: &Identity, args: &[String]) -> u8 {
    let result = Arguments::parse(&identity.program, args)
        .and_then(|arguments| run_with(identity, &arguments));
    exit_code(result, &mut |reason| {
        show_error(format_args!("{}: {reason}", identity.program))
    })
}

fn run_with(identity: &Identity, arguments: &Arguments) -> Result<bool, String> {
    let jetstream = configure(identity, &["-c".to_owned(), arguments.config.clone()])?
        .jetstream
        .unwrap_or_default();
    let options = jetstream
        .archive
        .as_ref()
        .ok_or_else(|| format!("{} has no `archive` block in `jetstream`", arguments.config))?;

    let source = BucketSource::open(options, arguments)?;
    let url = options.url();
    let views = match (&source.ids[..], &arguments.command) {
        ([], _) if arguments.deployment.is_some() => {
            return Err(format!("{url} has no such deployment"));
        }
        ([], _) => return Err(format!("{url} has no archived stream")),
        ([id], _) => source.views(*id)?,
        (ids, Command::List) => return Ok(list_deployments(&source, ids, arguments.restore_time)),
        (ids, _) => {
            return Err(format!(
                "{url} has {} deployments. `archive list` shows them, and --deployment ID chooses one",
                ids.len()
            ));
        }
    };

    match &arguments.command {
        Command::List => list::show(&views, arguments.restore_time),
        Command::Points(stream) => points::show(&views, arguments.restore_time, stream),
        Command::Verify => verify_all(&views, arguments.restore_time),
        Command::Restore(dir) => restore::restore(views, arguments, dir, &jetstream.keys),
        Command::Export(stream, dir) => export::export(&views, arguments.restore_time, stream, dir),
        Command::Resolve if arguments.forget_ids.is_empty() => {
            resolve(&views.current, &arguments.discarded_writers)
        }
        Command::Resolve => forget(&views.current, &arguments.forget_ids),
    }
}

/// Lists the streams of every deployment. Returns `true` if all deployments are complete.
fn list_deployments(source: &BucketSource<'_>, ids: &[u64], at: u64) -> bool {
    let mut are_complete = true;
    for &id in ids {
        match source.views(id).and_then(|views| list::show(&views, at)) {
            Ok(is_complete) => are_complete &= is_complete,
            Err(reason) => {
                show_line(format_args!("Deployment {id:016x}: {reason}"));
                are_complete = false;
            }
        }
    }
    are_complete
}

fn verify_all(views: &Views, at: u64) -> Result<bool, String> {
    let deployment = &views.current;
    let mut errors = BTreeSet::new();
    let scan = CheckpointScan::read(deployment, at, &mut errors)?;
    let mut reader = Reader::new(deployment, create_spool()?)?;
    let stream_reports = scan.all_streams(&mut reader, true)?;
    let mut progress = Progress::new("objects", None);
    errors.append(&mut reader.problems);
    errors.extend(verify::verify(deployment, &mut |bytes| {
        progress.add(bytes)
    })?);
    show_line(format_args!(
        "{} objects were read. Missing or damaged: {}",
        progress.count,
        errors.len()
    ));
    verdict::report(views, &scan, &stream_reports, &errors)
}

/// Ends a fork, in which two copies of one store have written to the archive.
fn resolve(deployment: &Deployment, discarded_writers: &[u64]) -> Result<bool, String> {
    let all_claims = claims::list(deployment)?;
    if let Some(unknown) = discarded_writers
        .iter()
        .find(|writer| all_claims.iter().all(|claim| claim.writer != **writer))
    {
        return Err(format!("the archive has no claim by writer {unknown:016x}"));
    }

    claims::resolve(deployment)?;
    show_line(
        "Within 30 intervals, each running server compares its streams with the archive, and uploads what is missing",
    );
    Ok(true)
}

/// Dismisses losses, and records vanished streams as deleted. Nothing is written unless every id
/// names either a loss or a vanished stream.
fn forget(deployment: &Deployment, ids: &[u64]) -> Result<bool, String> {
    let scan = CheckpointScan::read(deployment, u64::MAX, &mut BTreeSet::new())?;
    let archived_streams = deployment.streams()?;
    let stream_reports =
        scan.all_streams(&mut Reader::selective(deployment, create_spool()?), false)?;
    let losses = || stream_reports.iter().flat_map(|report| &report.losses);

    for id in ids {
        if let Some(record) = scan.expected.get(id) {
            let name = &record.name;
            let account = &record.account;
            return Err(format!(
                "the deployment still has stream {name:?} of account {account:?}"
            ));
        } else if !archived_streams.contains(id) && !losses().any(|loss| loss.id == *id) {
            return Err(format!(
                "the archive has no stream or open loss with the id {id:016x}"
            ));
        }
    }

    let now = u64::try_from(jiff::Timestamp::now().as_nanosecond()).unwrap_or(0);
    for id in ids {
        if archived_streams.contains(id) {
            collector::mark_deleted(deployment, *id, now)?;
            show_line(format_args!(
                "The stream {id:016x} is now marked as deleted. Its restore points are kept for \
                 the history period"
            ));
        } else {
            losses::dismiss(deployment, *id)?;
            show_line(format_args!(
                "The loss {id:016x} is dismissed. The restore point before it expires at the end \
                 of the history period"
            ));
        }
    }
    Ok(true)
}

/// Quotes a word for a shell.
fn shell_quote(text: &str) -> String {
    format!("'{}'", text.replace('\'', r"'\''"))
}

/// Creates an unlinked temporary file.
fn create_spool() -> Result<Box<dyn Spool>, String> {
    let path = std::env::temp_dir().join(format!(
        "trunkline-spool-{:x}",
        u64::from_le_bytes(random())
    ));
    let file = File::options()
        .read(true)
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&path);
    let file = file.and_then(|file| fs::remove_file(&path).map(|()| file));
    let file =
        file.map_err(|error| path_error(&path)(error) + ". Set TMPDIR to use another directory")?;
    Ok(Box::new(file))
}

/// Formats a Unix time in nanoseconds with millisecond precision. Rounds up, so that passing a
/// restore point's printed time to `--at` includes that point.
fn format_time(nanos: u64) -> String {
    let time = jiff::Timestamp::from_millisecond(nanos.div_ceil(1_000_000).cast_signed());
    format!("{:.3}", time.unwrap_or_default())
}

//! `trunkline archive`: reads the archive in a bucket. It needs no server and no store. *In a
//! process of its own.*
//!
//! | file | what it does |
//! |---|---|
//! | `description` | the help |
//! | `arguments` | reads the command line |
//! | `plan` | chooses the streams and their points |
//! | `restore`, `export` | write them as a store, or one of them as a snapshot |
//! | `list` | shows what can be restored |
//! | `progress` | shows that a long command goes on |

mod arguments;
mod description;
mod export;
mod list;
mod plan;
mod progress;
mod restore;

use crate::migrate::configure;
use crate::output::{show_error, show_line};
use crate::store::exit_code;
use arguments::{Arguments, Command};
use progress::Progress;
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::os::unix::fs::OpenOptionsExt;
use std::sync::Arc;
use trunkline_archive::deployment::Deployment;
use trunkline_archive::format::keys::random;
use trunkline_archive::reader::Reader;
use trunkline_archive::{Bucket, claims, verify};
use trunkline_configuration::config::Identity;
use trunkline_configuration::model::Secret;
use trunkline_disk::offline::copying::failure;
use trunkline_server::archive::s3::S3Bucket;

pub(crate) use description::DESCRIPTION;

/// A request is tried for about half a minute, because a restore that gives up must begin again.
const ATTEMPTS: u32 = 9;
const DOWNLOADS: usize = 4;

/// Returns the exit code: 0 if all is good, 1 if something is missing or damaged, 2 if the command
/// could not do its work.
pub fn run(identity: &Identity, words: &[String]) -> u8 {
    let result = Arguments::read(&identity.program, words).and_then(|it| run_with(identity, &it));
    exit_code(result, &mut |why| {
        show_error(format_args!("{}: {why}", identity.program))
    })
}

fn run_with(identity: &Identity, arguments: &Arguments) -> Result<bool, String> {
    let jetstream = configure(identity, &["-c".to_owned(), arguments.config.clone()])?
        .jetstream
        .unwrap_or_default();
    let options = jetstream.archive.as_ref();
    let options = options
        .ok_or_else(|| format!("{} has no block `archive` in `jetstream`", arguments.config))?;
    let mut bucket = S3Bucket::new(options)?;
    let mut ids = Deployment::all(&bucket)?;
    bucket.attempts = ATTEMPTS;
    let bucket: Arc<dyn Bucket> = Arc::new(bucket);
    let open = |id: u64| -> Result<Deployment, String> {
        let mut own = Deployment::open(
            Arc::clone(&bucket),
            id,
            options.key.as_ref().map(Secret::expose),
        )?;
        own.downloads = DOWNLOADS;
        own.discarded.extend(&arguments.discarded);
        Ok(own)
    };
    ids.retain(|id| arguments.deployment.is_none_or(|wanted| wanted == *id));
    let url = options.url();
    let deployment = match (&ids[..], &arguments.command) {
        ([], _) if arguments.deployment.is_some() => {
            return Err(format!("{url} has no such deployment"));
        }
        ([], _) => return Err(format!("{url} has no archived stream")),
        ([id], _) => open(*id)?,
        (_, Command::List) => {
            let show = |id: &u64| {
                open(*id)
                    .and_then(|it| list::show(&it))
                    .unwrap_or_else(|why| {
                        show_line(format_args!("Deployment {id:016x}: {why}"));
                        false
                    })
            };
            return Ok(ids.iter().filter(|id| !show(id)).count() == 0);
        }
        _ => {
            return Err(format!(
                "{url} has {} deployments. `archive list` shows them, and --deployment ID chooses one",
                ids.len()
            ));
        }
    };
    match &arguments.command {
        Command::List => list::show(&deployment),
        Command::Verify => verify_all(&deployment),
        Command::Restore(to) => restore::restore(&deployment, arguments.at, to, &jetstream.keys),
        Command::Export(stream, to) => export::export(&deployment, arguments.at, stream, to),
        Command::Resolve => resolve(&deployment, &arguments.discarded),
    }
}

fn verify_all(deployment: &Deployment) -> Result<bool, String> {
    let mut progress = Progress::new("objects", None);
    let faults = verify::verify(deployment, &mut |bytes| progress.add(bytes))?;
    show_line(format_args!(
        "{} objects were read. Missing or damaged: {}",
        progress.count,
        faults.len()
    ));
    report(deployment, &faults)
}

fn resolve(deployment: &Deployment, discarded: &[u64]) -> Result<bool, String> {
    let all = claims::list(deployment)?;
    if let Some(unknown) = discarded
        .iter()
        .find(|writer| all.iter().all(|it| it.writer != **writer))
    {
        return Err(format!(
            "the archive has no claim of a writer {unknown:016x}"
        ));
    }
    claims::resolve(deployment)?;
    show_line(
        "Within 30 intervals, each running server compares its streams with the archive, and uploads what is missing",
    );
    Ok(true)
}

/// Prints the faults, and tells of a fork that no discarded writer explains. Returns whether there
/// is neither.
fn report(deployment: &Deployment, faults: &BTreeSet<String>) -> Result<bool, String> {
    faults
        .iter()
        .for_each(|fault| show_line(format_args!("FAULT: {fault}")));
    let all = claims::list(deployment)?;
    let forked = claims::forked_stores(&all);
    let is_open = !forked.is_empty()
        && all
            .iter()
            .all(|it| !deployment.discarded.contains(&it.writer));
    if is_open {
        list::show_fork(all.iter().filter(|it| forked.contains(&it.store)));
    }
    Ok(faults.is_empty() && !is_open)
}

/// Its spool is a temporary file without a name.
fn reader_of(deployment: &Deployment) -> Result<Reader<'_>, String> {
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
    let file = file.map_err(|error| failure(&path)(error) + ". TMPDIR names another directory")?;
    Ok(Reader::new(deployment, Box::new(file))?)
}

/// Rounds up, so that `--at` with this text reaches the point.
fn shown_time(nanos: u64) -> String {
    let time = jiff::Timestamp::from_millisecond(nanos.div_ceil(1_000_000).cast_signed());
    format!("{:.3}", time.unwrap_or_default())
}

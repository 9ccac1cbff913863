//! Checks the archive's bucket: writes, reads, lists and deletes one object under its prefix, and
//! checks that the configured encryption key opens the existing archive.

use crate::migrate::configure;
use crate::output::show_line;
use std::sync::Arc;
use trunkline_archive::Bucket;
use trunkline_archive::deployment::Deployment;
use trunkline_archive::format::keys::random;
use trunkline_configuration::config::Identity;
use trunkline_configuration::config::archive::Archive;
use trunkline_configuration::model::Secret;
use trunkline_os::clock::Clock;
use trunkline_runtime::probe::Finding;
use trunkline_server::archive::bucket_of;
use trunkline_server::archive::s3::S3Bucket;

/// Runs the check. Returns `None` if the configuration file has no archive.
pub(super) fn examine(identity: &Identity, config: &str) -> Option<Finding> {
    // An invalid configuration file does not fail the check, because validating it is the job of
    // `-t`.
    let options = configure(identity, &["-c".to_owned(), config.to_owned()]);
    let options = options
        .inspect_err(|why| {
            show_line(format_args!(
                "The archive is not tested, because the file cannot be used: {why}"
            ))
        })
        .ok()?;
    let bucket = bucket_of(&options).transpose()?;
    let archive = options.jetstream?.archive?;
    let result = bucket.and_then(|bucket| {
        let found = try_bucket(&bucket, &archive)?;
        try_key(Arc::new(bucket), &archive).map(|()| found)
    });
    let remedy = result
        .is_err()
        .then(|| format!("Check {config}, and the bucket that it names"));
    Some(Finding {
        what: "archive",
        found: result.unwrap_or_else(|why| why),
        remedy,
    })
}

fn try_bucket(bucket: &S3Bucket, options: &Archive) -> Result<String, String> {
    let clock = Clock::start();
    let content = random::<8>();
    let name = format!("{:016x}", u64::from_le_bytes(content));
    let path = format!("doctor/{name}");
    bucket.put(&path, &content)?;
    let read = bucket.get(&path);
    let listed = bucket.list("doctor/", usize::MAX);
    bucket.delete(&path)?;
    if read? == content && listed?.iter().any(|it| it.name == name) {
        Ok(format!(
            "{} passed a write, read, list and delete test in {} ms",
            options.url(),
            clock.now().nanos() / 1_000_000
        ))
    } else {
        Err(format!(
            "{} does not return an object that was just written",
            options.url()
        ))
    }
}

/// Fails if the bucket has deployments (archives of a server or cluster), and the key opens none of
/// them.
fn try_key(bucket: Arc<dyn Bucket>, options: &Archive) -> Result<(), String> {
    let key = options.key.as_ref().map(Secret::expose);
    let mut result = Ok(());
    for id in Deployment::all(&*bucket)? {
        match Deployment::open(Arc::clone(&bucket), id, key) {
            Ok(_) => return Ok(()),
            Err(why) => result = Err(why.into()),
        }
    }
    result
}

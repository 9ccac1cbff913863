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
use trunkline_server::archive::open_bucket;
use trunkline_server::archive::s3::S3Bucket;

/// Runs the check. Returns `None` if the configuration file has no archive.
pub(super) fn check(identity: &Identity, config: &str) -> Option<Finding> {
    // An invalid configuration file does not fail the check, because validating it is the job of
    // `-t`.
    let options = configure(identity, &["-c".to_owned(), config.to_owned()]);
    let options = options
        .inspect_err(|reason| {
            show_line(format_args!(
                "The archive is not tested, because the file cannot be used: {reason}"
            ))
        })
        .ok()?;
    let bucket = open_bucket(&options).transpose()?;
    let archive = options.jetstream?.archive?;
    let result = bucket.and_then(|bucket| {
        let summary = probe_bucket(&bucket, &archive)?;
        check_key(Arc::new(bucket), &archive).map(|()| summary)
    });
    let remedy = result
        .is_err()
        .then(|| format!("Check {config}, and the bucket that it names"));
    Some(Finding {
        name: "archive",
        detail: result.unwrap_or_else(|reason| reason),
        remedy,
    })
}

fn probe_bucket(bucket: &S3Bucket, options: &Archive) -> Result<String, String> {
    let clock = Clock::start();
    let content = random::<8>();
    let name = format!("{:016x}", u64::from_le_bytes(content));
    let path = format!("doctor/{name}");
    bucket.put(&path, &content)?;
    let read = bucket.get(&path);
    let listed = bucket.list("doctor/", usize::MAX);
    bucket.delete(&path)?;
    if read? == content && listed?.iter().any(|object| object.name == name) {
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
fn check_key(bucket: Arc<dyn Bucket>, options: &Archive) -> Result<(), String> {
    let key = options.key.as_ref().map(Secret::expose);
    let mut result = Ok(());
    for id in Deployment::list_ids(&*bucket)? {
        match Deployment::open(Arc::clone(&bucket), id, key) {
            Ok(_) => return Ok(()),
            Err(reason) => result = Err(reason.into()),
        }
    }
    result
}

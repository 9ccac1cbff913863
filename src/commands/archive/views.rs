//! Finds the deployments in a bucket, and the best view of each. A deployment is the archive of one
//! server or cluster, and a view is a choice of object versions to read.
//!
//! A versioned bucket retains deleted and overwritten objects. Those earlier versions are used if
//! they restore at least as much as the current objects do.

use super::arguments::{Arguments, Command};
use super::export::is_named;
use super::{format_time, quoted, spool};
use crate::output::show_line;
use std::collections::BTreeSet;
use std::sync::Arc;
use trunkline_archive::Bucket;
use trunkline_archive::deployment::Deployment;
use trunkline_archive::reader::Reader;
use trunkline_archive::survey::Survey;
use trunkline_configuration::config::archive::Archive;
use trunkline_configuration::model::Secret;
use trunkline_server::archive::s3::{S3Bucket, Versioning, View};

/// Number of attempts per request, which adds up to about half a minute.
const ATTEMPTS: u32 = 9;
const DOWNLOADS: usize = 8;

/// A bucket, opened as the command line specifies.
pub(super) struct Source<'a> {
    options: &'a Archive,
    arguments: &'a Arguments,
    current: Arc<dyn Bucket>,
    /// The view that ignores delete markers. `None` unless the bucket is versioned and the command
    /// may use that view.
    undeleted: Option<Arc<dyn Bucket>>,
    /// The ids of the selected deployments.
    pub(super) ids: Vec<u64>,
}

/// Two views of one deployment: its current objects, and the view that restores the most.
pub(super) struct Views {
    pub(super) current: Deployment,
    pub(super) best: Deployment,
    /// The command-line options that select this deployment, for use in suggested commands.
    pub(super) options: String,
    /// The start of the configured history. Restore points before this time are retained only
    /// because of a loss.
    pub(super) horizon: u64,
}

impl<'a> Source<'a> {
    pub(super) fn open(
        options: &'a Archive,
        arguments: &'a Arguments,
    ) -> Result<Source<'a>, String> {
        let mut first = S3Bucket::new(options)?;
        let mut ids = Deployment::all(&first)?;
        let looks_behind = !matches!(arguments.command, Command::Verify | Command::Resolve);
        first.attempts = ATTEMPTS;
        let versioning = if looks_behind || arguments.bucket_at.is_some() {
            first.versioning()?
        } else {
            Versioning::Off
        };
        if versioning == Versioning::Denied {
            show_line(
                "These credentials may not list object versions. If the bucket has versioning, \
                 deleted objects are not read",
            );
        }
        let has_versions = versioning == Versioning::On;
        if arguments.bucket_at.is_some() && !has_versions {
            return Err(
                "--bucket-at needs a bucket with versioning, and a login with \
                        s3:ListBucketVersions and s3:GetObjectVersion"
                    .to_owned(),
            );
        }
        let bucket = |view| -> Result<Arc<dyn Bucket>, String> {
            let mut own = S3Bucket::new(options)?;
            own.attempts = ATTEMPTS;
            own.view = view;
            Ok(Arc::new(own))
        };
        let is_wanted = |id: &u64| arguments.deployment.is_none_or(|wanted| wanted == *id);
        ids.retain(is_wanted);
        // Look for deleted deployments only if no current one exists, or with `--bucket-at`. So a
        // deployment that an operator deleted on purpose stays hidden.
        if has_versions && (ids.is_empty() || arguments.bucket_at.is_some()) {
            first.view = arguments.bucket_at.map_or(View::Undeleted, View::At);
            ids = Deployment::all(&first)?;
            ids.retain(is_wanted);
        }
        let undeleted = has_versions && arguments.bucket_at.is_none();
        Ok(Source {
            options,
            arguments,
            current: bucket(arguments.bucket_at.map_or(View::Current, View::At))?,
            undeleted: undeleted.then(|| bucket(View::Undeleted)).transpose()?,
            ids,
        })
    }

    pub(super) fn views(&self, id: u64) -> Result<Views, String> {
        let current = self.deployment(&self.current, id)?;
        let mut best = current.clone();
        if let Some(bucket) = &self.undeleted {
            let undeleted = self.deployment(bucket, id)?;
            let now = self.rank(&current)?;
            let then = self.rank(&undeleted)?;
            if then > now {
                show_line(
                    "Earlier object versions in the bucket hold more data than the current objects, so they are read instead",
                );
            }
            if then >= now {
                best = undeleted;
            }
        }
        let mut options = format!("-c {}", quoted(&self.arguments.config));
        if self.ids.len() > 1 || self.arguments.deployment.is_some() {
            options += &format!(" --deployment {id:016x}");
        }
        for writer in &self.arguments.discarded {
            options += &format!(" --discard {writer:016x}");
        }
        if let Some(time) = self.arguments.bucket_at {
            options += &format!(" --bucket-at {}", format_time(time));
        }
        let horizon = jiff::Timestamp::now().saturating_sub(self.options.history);
        let horizon = horizon.map_or(0, |it| u64::try_from(it.as_nanosecond()).unwrap_or(0));
        Ok(Views {
            horizon,
            current,
            best,
            options,
        })
    }

    fn deployment(&self, bucket: &Arc<dyn Bucket>, id: u64) -> Result<Deployment, String> {
        let key = self.options.key.as_ref().map(Secret::expose);
        let mut own = Deployment::open(Arc::clone(bucket), id, key)?;
        own.downloads = DOWNLOADS;
        own.discarded.extend(&self.arguments.discarded);
        Ok(own)
    }

    /// Ranks a view by whether it is complete, then by its newest checkpoint, then by the number of
    /// streams that it restores without a gap.
    fn rank(&self, deployment: &Deployment) -> Result<(bool, Option<u64>, usize), String> {
        let survey = Survey::read(deployment, self.arguments.at, &mut BTreeSet::new())?;
        let mut reader = Reader::selective(deployment, spool()?);
        let findings = match &self.arguments.command {
            Command::Export(wanted, _) | Command::Points(wanted) => survey
                .named_streams(&mut reader, &|account, name| {
                    is_named(wanted, account, name)
                })?,
            _ => survey.all_streams(&mut reader, false)?,
        };
        // Losses are ignored here, so that a view does not rank higher by hiding one.
        let has_gap = findings.iter().any(|it| it.standing.is_gap());
        let is_whole = !has_gap && survey.newest().is_some();
        let sound = findings
            .iter()
            .filter(|it| it.standing.is_restored() && !it.standing.is_gap());
        Ok((is_whole, survey.newest(), sound.count()))
    }
}

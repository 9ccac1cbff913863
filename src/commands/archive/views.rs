//! Finds the deployments in a bucket, and the best view of each. A deployment is the archive of one
//! server or cluster, and a view is a choice of object versions to read.
//!
//! A versioned bucket retains deleted and overwritten objects. Those earlier versions are used if
//! they restore at least as much as the current objects do.

use super::arguments::{Arguments, Command};
use super::export::matches_name;
use super::{create_spool, format_time, shell_quote};
use crate::output::show_line;
use std::collections::BTreeSet;
use std::sync::Arc;
use trunkline_archive::Bucket;
use trunkline_archive::checkpoint_scan::CheckpointScan;
use trunkline_archive::deployment::Deployment;
use trunkline_archive::reader::Reader;
use trunkline_configuration::config::archive::Archive;
use trunkline_configuration::model::Secret;
use trunkline_server::archive::s3::{S3Bucket, VersionView, Versioning};

/// Number of attempts per request, which adds up to about half a minute.
const MAX_ATTEMPTS: u32 = 9;
const PARALLEL_DOWNLOADS: usize = 8;

/// A bucket, opened as the command line specifies.
pub(super) struct BucketSource<'a> {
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
    pub(super) cli_options: String,
    /// The start of the configured history. Restore points before this time are retained only
    /// because of a loss.
    pub(super) horizon: u64,
}

impl<'a> BucketSource<'a> {
    pub(super) fn open(
        options: &'a Archive,
        arguments: &'a Arguments,
    ) -> Result<BucketSource<'a>, String> {
        let mut probe_bucket = S3Bucket::new(options)?;
        let mut ids = Deployment::list_ids(&probe_bucket)?;

        let reads_old_versions = !matches!(arguments.command, Command::Verify | Command::Resolve);
        probe_bucket.attempts = MAX_ATTEMPTS;
        let versioning = if reads_old_versions || arguments.bucket_time.is_some() {
            probe_bucket.versioning()?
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
        if arguments.bucket_time.is_some() && !has_versions {
            return Err(
                "--bucket-at needs a bucket with versioning, and a login with \
                        s3:ListBucketVersions and s3:GetObjectVersion"
                    .to_owned(),
            );
        }

        let bucket = |view| -> Result<Arc<dyn Bucket>, String> {
            let mut s3 = S3Bucket::new(options)?;
            s3.attempts = MAX_ATTEMPTS;
            s3.view = view;
            Ok(Arc::new(s3))
        };

        let is_selected = |id: &u64| arguments.deployment.is_none_or(|selected| selected == *id);
        ids.retain(is_selected);
        // Look for deleted deployments only if no current one exists, or with `--bucket-at`. So a
        // deployment that an operator deleted on purpose stays hidden.
        if has_versions && (ids.is_empty() || arguments.bucket_time.is_some()) {
            probe_bucket.view = arguments
                .bucket_time
                .map_or(VersionView::Undeleted, VersionView::At);
            ids = Deployment::list_ids(&probe_bucket)?;
            ids.retain(is_selected);
        }

        let needs_undeleted_view = has_versions && arguments.bucket_time.is_none();
        Ok(BucketSource {
            options,
            arguments,
            current: bucket(
                arguments
                    .bucket_time
                    .map_or(VersionView::Current, VersionView::At),
            )?,
            undeleted: needs_undeleted_view
                .then(|| bucket(VersionView::Undeleted))
                .transpose()?,
            ids,
        })
    }

    pub(super) fn views(&self, id: u64) -> Result<Views, String> {
        let current = self.deployment(&self.current, id)?;
        let mut best = current.clone();
        if let Some(bucket) = &self.undeleted {
            let undeleted = self.deployment(bucket, id)?;
            let current_rank = self.rank(&current)?;
            let undeleted_rank = self.rank(&undeleted)?;
            if undeleted_rank > current_rank {
                show_line(
                    "Earlier object versions in the bucket hold more data than the current objects, so they are read instead",
                );
            }
            if undeleted_rank >= current_rank {
                best = undeleted;
            }
        }

        let mut cli_options = format!("-c {}", shell_quote(&self.arguments.config));
        if self.ids.len() > 1 || self.arguments.deployment.is_some() {
            cli_options += &format!(" --deployment {id:016x}");
        }
        for writer in &self.arguments.discarded_writers {
            cli_options += &format!(" --discard {writer:016x}");
        }
        if let Some(time) = self.arguments.bucket_time {
            cli_options += &format!(" --bucket-at {}", format_time(time));
        }

        let horizon = jiff::Timestamp::now().saturating_sub(self.options.history);
        let horizon = horizon.map_or(0, |time| u64::try_from(time.as_nanosecond()).unwrap_or(0));
        Ok(Views {
            horizon,
            current,
            best,
            cli_options,
        })
    }

    fn deployment(&self, bucket: &Arc<dyn Bucket>, id: u64) -> Result<Deployment, String> {
        let key = self.options.key.as_ref().map(Secret::expose);
        let mut opened = Deployment::open(Arc::clone(bucket), id, key)?;
        opened.max_downloads = PARALLEL_DOWNLOADS;
        opened.discarded.extend(&self.arguments.discarded_writers);
        Ok(opened)
    }

    /// Ranks a view by whether it is complete, then by its newest checkpoint, then by the number of
    /// streams that it restores without a gap.
    fn rank(&self, deployment: &Deployment) -> Result<(bool, Option<u64>, usize), String> {
        let scan = CheckpointScan::read(
            deployment,
            self.arguments.restore_time,
            &mut BTreeSet::new(),
        )?;
        let mut reader = Reader::selective(deployment, create_spool()?);
        let stream_reports = match &self.arguments.command {
            Command::Export(selected, _) | Command::Points(selected) => scan
                .named_streams(&mut reader, &|account, name| {
                    matches_name(selected, account, name)
                })?,
            _ => scan.all_streams(&mut reader, false)?,
        };

        // Losses are ignored here, so that a view does not rank higher by hiding one.
        let has_gap = stream_reports.iter().any(|report| report.status.is_gap());
        let is_complete = !has_gap && scan.newest().is_some();
        let intact = stream_reports
            .iter()
            .filter(|report| report.status.is_restorable() && !report.status.is_gap());
        Ok((is_complete, scan.newest(), intact.count()))
    }
}

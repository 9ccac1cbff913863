//! Periodically compares the bucket with a running server's record of what it has uploaded. An
//! audit checks that the server's own objects exist, and that every stream in the catalog is
//! confirmed (reported as archived and current) by some server's checkpoint.
//!
//! Invariant: on average, auditing an idle server costs about two list requests, regardless of the
//! deployment's size. A check that costs more is skipped in the following audits.

use crate::bucket::Error;
use crate::checkpoint_scan::CheckpointScan;
use crate::deployment::{BLOCK_BUNDLES, Deployment, tolerate_object_error};
use crate::format::checkpoints::Upload;
use crate::format::names::{CheckpointName, ManifestKind, bundle_pattern};
use std::collections::{BTreeMap, BTreeSet};

/// Number of objects returned by one list request.
const LIST_PAGE_SIZE: usize = 1000;

#[derive(Debug, Default)]
pub(super) struct Audit {
    /// The latest restore points of the streams that this server is responsible for.
    pub(super) uploads: Vec<Upload>,
    /// The server's last full checkpoint. Reset to `None` if it is unreadable.
    pub(super) base: Option<CheckpointName>,
    pub(super) skips: AuditSkips,
    /// Streams whose latest point depends on a missing object, with an error that names one such
    /// object.
    pub(super) lost: BTreeMap<u64, Error>,
    /// `None` unless this audit read the other servers' checkpoints.
    pub(super) unconfirmed: Option<Vec<Unconfirmed>>,
}

/// Number of upcoming audits that skip each of the expensive checks.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct AuditSkips {
    streams: usize,
    servers: usize,
}

/// A stream in the catalog that no server is archiving.
#[derive(Clone, Debug)]
pub(super) struct Unconfirmed {
    pub(super) number: u64,
    pub(super) account: String,
    pub(super) name: String,
    /// Seconds since its archive was last known to be current. `None` if it has no point.
    pub(super) seconds: Option<u64>,
}

impl Audit {
    pub(super) fn run(&mut self, deployment: &Deployment, is_cluster: bool) -> Result<(), Error> {
        if let Some(base) = self.base {
            let first_byte = deployment.get_range(&base.path(), 0..1);
            self.base = tolerate_object_error(first_byte, &mut BTreeSet::new())?.map(|_| base);
        }
        self.check_bundles(deployment)?;

        // A check that needed extra list requests is skipped for that many audits.
        self.skips.streams = match self.skips.streams.checked_sub(1) {
            Some(remaining) => remaining,
            None => self.check_streams(deployment)? / LIST_PAGE_SIZE,
        };
        self.skips.servers = match self.skips.servers.checked_sub(1) {
            Some(remaining) => remaining,
            None if is_cluster => self.check_servers(deployment)?,
            None => 0,
        };
        Ok(())
    }

    fn check_bundles(&mut self, deployment: &Deployment) -> Result<(), Error> {
        let mut listed_blocks = BTreeSet::new();
        let mut existing = BTreeSet::new();
        let open_uploads = self.uploads.iter();
        for upload in open_uploads.filter(|upload| upload.manifest.kind != ManifestKind::Closed) {
            let writer = upload.manifest.writer;
            for number in &upload.bundles {
                if listed_blocks.insert((writer, number / BLOCK_BUNDLES)) {
                    let listed = deployment.bundle_block(writer, number / BLOCK_BUNDLES)?;
                    existing.extend(listed.iter().map(|name| (writer, name.number)));
                }
                if !existing.contains(&(writer, number)) {
                    let missing = deployment.missing_error(&bundle_pattern(writer, number));
                    self.lost.insert(upload.manifest.stream, missing);
                }
            }
        }
        Ok(())
    }

    /// Checks that the manifest and segments of each upload exist. Returns the number of objects
    /// listed.
    fn check_streams(&mut self, deployment: &Deployment) -> Result<usize, Error> {
        let listed = deployment.all_stream_objects()?;
        let empty = Default::default();
        for upload in &self.uploads {
            let stream = upload.manifest.stream;
            let objects = listed.get(&stream).unwrap_or(&empty);
            let mut segments = upload.segments.as_deref().unwrap_or_default().iter();
            let missing_path = if objects.has_manifest(&upload.manifest) {
                let missing = segments.find(|name| !objects.segments.contains(name));
                missing.map(|name| name.path(stream))
            } else {
                Some(upload.manifest.path())
            };
            if let Some(path) = missing_path {
                self.lost.insert(stream, deployment.missing_error(&path));
            }
        }

        let counts = listed
            .values()
            .map(|objects| objects.manifests.len() + objects.segments.len());
        Ok(counts.sum())
    }

    /// Finds the streams that no server has confirmed. Returns the number of following audits that
    /// may skip this check.
    fn check_servers(&mut self, deployment: &Deployment) -> Result<usize, Error> {
        let scan = CheckpointScan::read(deployment, u64::MAX, &mut BTreeSet::new())?;
        let newest = scan.newest().unwrap_or(0);
        let unconfirmed = scan
            .unconfirmed()
            .map(|(number, record, current_until)| Unconfirmed {
                number,
                account: record.account.clone(),
                name: record.name.clone(),
                seconds: current_until.map(|until| newest.saturating_sub(until) / 1_000_000_000),
            });

        let unconfirmed = self.unconfirmed.insert(unconfirmed.collect());
        Ok(if unconfirmed.is_empty() {
            scan.store_count().saturating_sub(1)
        } else {
            0
        })
    }
}

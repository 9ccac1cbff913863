//! A unit of archiver work. A job may block on the bucket, so it runs on its own thread.

use super::audit::Audit;
use super::recorder::PendingCheckpoint;
use crate::bucket::{Bucket, Error};
use crate::checkpoint_scan::checkpoints_around;
use crate::claims::{self, Claim};
use crate::collector::{GcReport, collect};
use crate::deployment::Deployment;
use crate::format::checkpoints::Checkpoint;
use crate::format::names::CheckpointName;
use crate::host::{Host, Settings};
use crate::upload::{Bundle, JobContext, Uploader};
use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use trunkline_log::tap::TappedStream;

/// The immutable configuration of an archiver.
pub struct ArchiverConfig {
    pub bucket: Arc<dyn Bucket>,
    pub key: Option<String>,
    /// The random id of the server's cluster.
    pub cluster: Option<u64>,
    /// The writer id, chosen at random each time the server starts.
    pub writer: u64,
    pub settings: Settings,
}

impl fmt::Debug for ArchiverConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ArchiverConfig").finish_non_exhaustive()
    }
}

#[derive(Debug)]
pub struct Job {
    pub(super) config: Arc<ArchiverConfig>,
    /// `None` until [`JobKind::Open`] has completed.
    pub(super) deployment: Option<Arc<Deployment>>,
    pub(super) next_bundle: u64,
    pub(super) kind: JobKind,
    /// `Ok(false)` means that a manifest job yielded before writing its manifest, or that a bundle
    /// had no delta to upload.
    pub(super) result: Result<bool, Error>,
}

#[derive(Debug)]
pub(super) enum JobKind {
    /// Opens the deployment and uploads a claim. The job fills in the other two fields: the name of
    /// the store's last checkpoint, and the last readable checkpoint.
    Open(ClaimCheck, CheckpointName, Option<Checkpoint>),
    Checkpoint(PendingCheckpoint),
    Audit(Audit),
    CheckClaims(ClaimCheck),
    Collect(Claim, Option<GcReport>),
    Manifest {
        stream: TappedStream,
        uploader: Uploader,
        /// The time of the stream's latest point in the store's record, if there is one.
        recorded_at: Option<u64>,
    },
    Bundle(Bundle),
}

/// Checks the claims: the numbered objects that each store uploads in order to detect a fork, in
/// which two copies of one store write to the same archive.
#[derive(Debug, Default)]
pub(super) struct ClaimCheck {
    /// The server's latest claim in the bucket. Reset to `None` if the bucket no longer has it.
    pub(super) claim: Option<Claim>,
    pub(super) should_renew: bool,
    pub(super) is_forked: bool,
    /// Whether the key id disappeared along with the claim. `trunkline archive resolve` deletes
    /// claims but keeps the key id, so a missing key id means that the bucket was emptied.
    pub(super) is_emptied: bool,
}

impl Job {
    pub fn run(&mut self, host: &dyn Host) {
        self.result = self.execute(host);
    }

    /// Marks a job that could not be run as failed.
    pub fn fail(&mut self, reason: String) {
        self.result = Err(Error::Unavailable(reason));
    }

    fn execute(&mut self, host: &dyn Host) -> Result<bool, Error> {
        let ArchiverConfig {
            writer, settings, ..
        } = *self.config;
        let deployment = match &mut self.deployment {
            Some(deployment) => deployment,
            slot => slot.insert(Arc::new(open(&self.config, host)?)),
        };
        let context = JobContext {
            deployment,
            host,
            settings,
            writer,
            next_bundle: self.next_bundle,
        };

        match &mut self.kind {
            JobKind::Open(check, last_name, last_readable) => {
                let claim = check.claim.insert(Claim::renew(deployment, host, writer)?);
                let store = claim.store;
                check.run(&context)?;

                *last_name = deployment.checkpoints(store, 1)?.pop().unwrap_or_default();
                last_name.store = store;
                if last_name.number > 0 {
                    let ignored = &mut BTreeSet::new();
                    *last_readable = checkpoints_around(deployment, store, u64::MAX, ignored)?.last;
                }
            }
            JobKind::Checkpoint(pending) => {
                deployment.put(&pending.name.path(), &pending.content)?
            }
            JobKind::Audit(audit) => audit.run(deployment, self.config.cluster.is_some())?,
            JobKind::CheckClaims(check) => check.run(&context)?,
            JobKind::Collect(claim, report) => {
                if let Some(streams) = host.all_streams() {
                    let streams = streams.into_iter().collect();
                    *report = Some(collect(deployment, *claim, &streams, &settings)?);
                }
            }
            JobKind::Manifest {
                stream,
                uploader,
                recorded_at,
            } => {
                return uploader.write_manifest(stream, *recorded_at, &context);
            }
            JobKind::Bundle(bundle) => return bundle.upload(&context),
        }
        Ok(true)
    }
}

fn open(config: &ArchiverConfig, host: &dyn Host) -> Result<Deployment, Error> {
    let id = config
        .cluster
        .unwrap_or(Claim::load(host, config.writer)?.store);
    let deployment = Deployment::open(Arc::clone(&config.bucket), id, config.key.as_deref())?;
    if deployment.discarded.contains(&config.writer) {
        let text =
            "an operator discarded this server's restore points. If it is the original, restart it";
        return Err(Error::Unavailable(text.to_owned()));
    }
    deployment.publish_key_id().map(|()| deployment)
}

impl ClaimCheck {
    fn run(&mut self, context: &JobContext<'_>) -> Result<(), Error> {
        let mut claims = claims::list(context.deployment)?;
        self.claim.take_if(|claim| !claims.contains(claim));
        let Some(claim) = &mut self.claim else {
            self.is_emptied = !context.deployment.has_key_id()?;
            return Ok(());
        };
        // A newly started copy of this store continues the claim sequence without a conflict. The
        // conflict shows only when the original makes its next claim, so renew at once if this
        // store has a later claim.
        let is_superseded = claims
            .iter()
            .any(|other| other.store == claim.store && other.count > claim.count);

        if self.should_renew || is_superseded && claims::forked_stores(&claims).is_empty() {
            *claim = Claim::renew(context.deployment, context.host, context.writer)?;
            claims = claims::list(context.deployment)?;
        }
        self.is_forked = !claims::forked_stores(&claims).is_empty();
        Ok(())
    }
}

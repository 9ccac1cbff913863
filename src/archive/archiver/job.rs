//! A unit of archiver work. A job may block on the bucket, so it runs on its own thread.

use super::audit::Audit;
use super::recorder::PendingCheckpoint;
use crate::bucket::{Bucket, Error};
use crate::claims::{self, Claim};
use crate::collector::{Collection, collect};
use crate::deployment::Deployment;
use crate::format::checkpoints::Checkpoint;
use crate::format::names::CheckpointName;
use crate::host::{Host, Settings};
use crate::survey;
use crate::upload::{Bundle, Context, Uploader};
use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use trunkline_log::tap::TappedStream;

/// The immutable configuration of an archiver.
pub struct Setup {
    pub bucket: Arc<dyn Bucket>,
    pub key: Option<String>,
    /// The random id of the server's cluster.
    pub cluster: Option<u64>,
    /// The writer id, chosen at random each time the server starts.
    pub writer: u64,
    pub settings: Settings,
}

impl fmt::Debug for Setup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Setup").finish_non_exhaustive()
    }
}

#[derive(Debug)]
pub struct Job {
    pub(super) setup: Arc<Setup>,
    /// `None` until [`Work::Open`] has completed.
    pub(super) deployment: Option<Arc<Deployment>>,
    pub(super) next_bundle: u64,
    pub(super) work: Work,
    /// `Ok(false)` means that a manifest job yielded before writing its manifest, or that a bundle
    /// had no delta to upload.
    pub(super) result: Result<bool, Error>,
}

#[derive(Debug)]
pub(super) enum Work {
    /// Opens the deployment and uploads a claim. The job fills in the other two fields: the name of
    /// the store's last checkpoint, and the last readable checkpoint.
    Open(ClaimCheck, CheckpointName, Option<Checkpoint>),
    Checkpoint(PendingCheckpoint),
    Audit(Audit),
    CheckClaims(ClaimCheck),
    Collect(Claim, Option<Collection>),
    Manifest(TappedStream, Uploader),
    Bundle(Bundle),
}

/// Checks the claims: the numbered objects that each store uploads in order to detect a fork, in
/// which two copies of one store write to the same archive.
#[derive(Debug, Default)]
pub(super) struct ClaimCheck {
    /// The server's latest claim in the bucket. Reset to `None` if the bucket no longer has it.
    pub(super) own: Option<Claim>,
    pub(super) renews: bool,
    pub(super) is_forked: bool,
    /// Whether the key id disappeared along with the claim. `trunkline archive resolve` deletes
    /// claims but keeps the key id, so a missing key id means that the bucket was emptied.
    pub(super) is_emptied: bool,
}

impl Job {
    pub fn run(&mut self, host: &dyn Host) {
        self.result = self.work(host);
    }

    /// Marks a job that could not be run as failed.
    pub fn fail(&mut self, why: String) {
        self.result = Err(Error::Unavailable(why));
    }

    fn work(&mut self, host: &dyn Host) -> Result<bool, Error> {
        let Setup {
            writer, settings, ..
        } = *self.setup;
        let deployment = match &mut self.deployment {
            Some(deployment) => deployment,
            none => none.insert(Arc::new(open(&self.setup, host)?)),
        };
        let context = Context {
            deployment,
            host,
            settings,
            writer,
            next_bundle: self.next_bundle,
        };
        match &mut self.work {
            Work::Open(check, last, readable) => {
                let store = check
                    .own
                    .insert(Claim::renew(deployment, host, writer)?)
                    .store;
                check.run(&context)?;
                *last = deployment.checkpoints(store, 1)?.pop().unwrap_or_default();
                last.store = store;
                if last.number > 0 {
                    *readable =
                        survey::around(deployment, store, u64::MAX, &mut BTreeSet::new())?.0;
                }
            }
            Work::Checkpoint(draft) => deployment.put(&draft.name.path(), &draft.content)?,
            Work::Audit(audit) => audit.run(deployment, self.setup.cluster.is_some())?,
            Work::CheckClaims(check) => check.run(&context)?,
            Work::Collect(claim, report) => {
                if let Some(streams) = host.all_streams() {
                    *report = Some(collect(
                        deployment,
                        *claim,
                        &streams.into_iter().collect(),
                        &settings,
                    )?);
                }
            }
            Work::Manifest(stream, uploader) => return uploader.write_manifest(stream, &context),
            Work::Bundle(bundle) => return bundle.upload(&context),
        }
        Ok(true)
    }
}

fn open(setup: &Setup, host: &dyn Host) -> Result<Deployment, Error> {
    let id = setup
        .cluster
        .unwrap_or(Claim::saved(host, setup.writer)?.store);
    let deployment = Deployment::open(Arc::clone(&setup.bucket), id, setup.key.as_deref())?;
    if deployment.discarded.contains(&setup.writer) {
        let text =
            "an operator discarded this server's restore points. If it is the original, restart it";
        return Err(Error::Unavailable(text.to_owned()));
    }
    deployment.announce_key().map(|()| deployment)
}

impl ClaimCheck {
    fn run(&mut self, context: &Context<'_>) -> Result<(), Error> {
        let mut all = claims::list(context.deployment)?;
        self.own.take_if(|own| !all.contains(own));
        let Some(own) = &mut self.own else {
            self.is_emptied = !context.deployment.has_announced_key()?;
            return Ok(());
        };
        // A newly started copy of this store continues the claim sequence without a conflict. The
        // conflict shows only when the original makes its next claim, so renew at once if this
        // store has a later claim.
        let is_overtaken = all
            .iter()
            .any(|it| it.store == own.store && it.count > own.count);
        if self.renews || is_overtaken && claims::forked_stores(&all).is_empty() {
            *own = Claim::renew(context.deployment, context.host, context.writer)?;
            all = claims::list(context.deployment)?;
        }
        self.is_forked = !claims::forked_stores(&all).is_empty();
        Ok(())
    }
}

//! Schedules the archive work of one server. The scheduler itself never blocks. A stream's restore
//! point is either a manifest, or a delta on top of one. A bundle is one object with the deltas of
//! many streams. A claim is a numbered object that detects when two copies of one store write to
//! the archive.
//!
//! To drive an [`Archiver`]:
//!
//! - Once per interval, pass the list of streams that the server is responsible for to
//!   [`Archiver::start_round`].
//! - When the work for that list is done, [`Archiver::needs_list`] requests a second list, which
//!   shows the streams that are unchanged since their latest points. Pass it to
//!   [`Archiver::finish_round`].
//! - After each call, poll [`Archiver::take_job`] for jobs. They may run concurrently.
//! - Return each job with [`Archiver::finish`].
//!
//! Invariant: no data is buffered while the bucket is unreachable, because pending data stays in
//! each stream's log until it is uploaded.

mod audit;
mod job;
mod recorder;
mod streams;

use crate::bucket::Error;
use crate::claims::Claim;
use crate::collector::GcReport;
use crate::deployment::Deployment;
use crate::host::StreamListing;
use crate::upload::{Bundle, Uploader};
use audit::{Audit, AuditSkips, Unconfirmed};
use job::{ClaimCheck, JobKind};
use recorder::{CheckpointBuilder, CheckpointDue};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use streams::{Outcome, Streams, UploadInputs};
use trunkline_base::clock::MonoTime;
use trunkline_base::log::{Level, Record};
use trunkline_base::rng::Rng;
use trunkline_log::Sequence;
use trunkline_log::tap::{TapState, TappedStream};

pub use job::{ArchiverConfig, Job};

/// The final erasures of deleted streams, keyed by stream number.
pub type Deletions = BTreeMap<u64, Vec<Sequence>>;

const HOUR: Duration = Duration::from_secs(3600);
/// Delay before the first garbage collection. If this store is a copy, it will by then have seen
/// the original's next claim, and so detected the fork.
const FIRST_GC_DELAY: Duration = Duration::from_secs(2 * 3600);
const GC_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// Number of intervals between claim checks. Each check is followed by an audit.
const CHECK_INTERVALS: u32 = 30;
const RETRY_MILLIS_MAX: u32 = 60_000;
/// How long a stream must lag before its failures are reported.
const FAILURE_REPORT_DELAY: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub struct Archiver {
    config: Arc<ArchiverConfig>,
    /// The deployment and the server's latest claim. `None` until a claim has been uploaded.
    opened: Option<(Arc<Deployment>, Claim)>,
    streams: Streams,
    checkpoint_builder: CheckpointBuilder,
    /// Whether the last stream list started work that has not yet been followed by another list.
    is_round_open: bool,
    is_audit_due: bool,
    audit_skips: AuditSkips,
    unconfirmed: Vec<Unconfirmed>,
    next_bundle: u64,
    /// A bundle whose upload failed and must be retried.
    unsent_bundle: Option<Bundle>,
    jobs_in_flight: usize,
    manifests_in_flight: usize,
    has_bundle_in_flight: bool,
    /// `claim_check_at` and `collect_at` are [`MonoTime::NEVER`] while their job is in flight.
    claim_check_at: MonoTime,
    collect_at: MonoTime,
    claim_renewal_at: MonoTime,
    /// After a bucket failure, no job starts before this time.
    retry_at: MonoTime,
    retry_millis: u32,
    rng: Rng,
    pub alerts: ArchiveAlerts,
    /// Pending lines for the server's log. The owner drains them.
    pub log_records: Vec<Record>,
}

#[derive(Debug, Default)]
pub struct ArchiveAlerts {
    pub unreachable: Option<String>,
    pub gc_error: Option<String>,
    pub damaged: Option<String>,
    pub is_forked: bool,
}

impl Archiver {
    pub fn new(config: ArchiverConfig) -> Archiver {
        Archiver {
            rng: Rng::from_seed(config.writer),
            config: Arc::new(config),
            opened: None,
            streams: Streams::default(),
            checkpoint_builder: CheckpointBuilder::default(),
            is_round_open: false,
            is_audit_due: false,
            audit_skips: AuditSkips::default(),
            unconfirmed: Vec::new(),
            next_bundle: 1,
            unsent_bundle: None,
            jobs_in_flight: 0,
            manifests_in_flight: 0,
            has_bundle_in_flight: false,
            claim_check_at: MonoTime::NEVER,
            collect_at: MonoTime::NEVER,
            claim_renewal_at: MonoTime::NEVER,
            retry_at: MonoTime::ZERO,
            retry_millis: 0,
            alerts: ArchiveAlerts::default(),
            log_records: Vec::new(),
        }
    }

    pub fn start_round(&mut self, listing: StreamListing, now: MonoTime) {
        self.apply_stream_list(listing, true);
        self.streams.start_round(self.upload_inputs(now));
        // The checkpoint normally waits for `finish_round`. Request it now if there is no work, or
        // if the previous round is still open, so that it is delayed by at most one round.
        let has_work = self.has_round_work();
        let was_open = std::mem::replace(&mut self.is_round_open, has_work);
        if was_open || !has_work {
            self.checkpoint_builder.request(CheckpointDue::IfNeeded);
        }
    }

    pub fn needs_list(&self) -> bool {
        self.is_round_open && !self.has_round_work()
    }

    pub fn finish_round(&mut self, listing: StreamListing) {
        self.apply_stream_list(listing, false);
        self.is_round_open = false;
        self.checkpoint_builder.request(CheckpointDue::IfNeeded);
    }

    /// Forces a checkpoint at shutdown, to record the time of the last stream list.
    pub fn request_checkpoint(&mut self) {
        self.checkpoint_builder.request(CheckpointDue::Always);
    }

    fn apply_stream_list(&mut self, listing: StreamListing, starts_round: bool) {
        self.streams.apply_list(listing.streams);
        if let Some(catalog) = listing.catalog {
            self.checkpoint_builder.apply_catalog(catalog);
        } else if self.config.cluster.is_none() {
            self.checkpoint_builder
                .apply_catalog(self.streams.as_catalog());
        }

        self.checkpoint_builder.listed_at = listing.time;
        self.streams
            .confirm(&mut self.checkpoint_builder, self.next_bundle, starts_round);
    }

    fn has_round_work(&self) -> bool {
        self.streams.has_queued()
            || self.manifests_in_flight > 0
            || self.has_bundle_in_flight
            || self.unsent_bundle.is_some()
    }

    /// Returns the deletions not yet uploaded. The owner persists them for the next start.
    pub fn deletions(&self) -> Deletions {
        let pending = self
            .streams
            .entries()
            .filter(|entry| entry.listed.state == TapState::Deleted && !entry.has_ended());
        pending
            .map(|entry| (entry.listed.number, entry.listed.erasures.clone()))
            .collect()
    }

    /// Restores the deletions that the previous run left pending. Call it before the first stream
    /// list.
    pub fn restore_deletions(&mut self, deletions: &Deletions, now: MonoTime) {
        let streams = deletions
            .iter()
            .map(|(number, erasures)| TappedStream::deleted(*number, erasures.clone()));
        self.streams.apply_list(streams.collect());
        self.streams.start_round(self.upload_inputs(now));
    }

    pub fn take_job(&mut self, now: MonoTime) -> Option<Job> {
        let kind = self.next_job_kind(now)?;
        self.jobs_in_flight += 1;
        Some(Job {
            config: Arc::clone(&self.config),
            deployment: self
                .opened
                .as_ref()
                .map(|(deployment, _)| Arc::clone(deployment)),
            next_bundle: self.next_bundle,
            kind,
            result: Ok(false),
        })
    }

    pub fn finish(&mut self, job: Job, now: MonoTime) {
        self.jobs_in_flight -= 1;

        // Update the bucket's health first, and then apply the job's result.
        let is_probe = matches!(
            job.kind,
            JobKind::CheckClaims(_) | JobKind::Audit(_) | JobKind::Checkpoint(_)
        );
        match (&job.kind, &job.result) {
            (JobKind::Collect(..), _) | (_, Err(Error::Stream(_))) => {}
            (_, Err(error)) => self.record_failure(error, now),
            // A full bucket may still serve a list request and accept a small object. So while
            // streams lag, such a success does not show that the bucket is writable.
            (_, Ok(_)) if is_probe && self.behind_since().is_some() => {}
            (_, Ok(_)) => self.record_success(),
        }

        match (job.kind, job.result) {
            (JobKind::Open(..) | JobKind::Audit(_), Err(_)) => {}
            (JobKind::Checkpoint(pending), result) => {
                self.checkpoint_builder.finish(pending, result.is_ok())
            }
            (JobKind::Audit(audit), Ok(_)) => self.finish_audit(audit, now),
            (JobKind::Open(check, last, readable), Ok(_)) => {
                self.checkpoint_builder.resume(last, readable);
                let id = job
                    .deployment
                    .as_ref()
                    .expect("a successful open job has a deployment")
                    .id;
                let writer = self.config.writer;
                self.log(Level::Info, format!("belongs to deployment {id:016x}, and this server is its writer {writer:016x}"));
                self.collect_at = now.after(FIRST_GC_DELAY);
                self.claim_renewal_at = now.after(HOUR);
                self.finish_claim_check(job.deployment, &check, now);
            }
            (JobKind::CheckClaims(_), Err(_)) => {
                self.claim_check_at = now.after(self.config.settings.interval)
            }
            (JobKind::CheckClaims(check), Ok(_)) => {
                self.finish_claim_check(job.deployment, &check, now);
                self.is_audit_due = true;
            }
            (JobKind::Collect(_, report), result) => {
                self.finish_collection(result.map(|_| report), now)
            }
            (
                JobKind::Manifest {
                    stream, uploader, ..
                },
                result,
            ) => {
                let outcome = match result {
                    Ok(true) => Outcome::Stored,
                    Err(error @ Error::Stream(_)) => Outcome::Failed(error.into()),
                    Ok(false) | Err(_) => Outcome::Unfinished,
                };
                self.manifests_in_flight -= 1;
                self.return_uploader(stream.number, uploader, outcome, now);
            }
            (JobKind::Bundle(bundle), Err(_)) => {
                self.unsent_bundle = Some(bundle);
                self.has_bundle_in_flight = false;
            }
            (JobKind::Bundle(bundle), Ok(is_written)) => {
                self.next_bundle += u64::from(is_written);
                self.has_bundle_in_flight = false;
                for (number, follower, is_stored) in bundle.into_streams() {
                    let outcome = if is_stored {
                        Outcome::Stored
                    } else {
                        Outcome::Unfinished
                    };
                    self.return_uploader(number, Uploader::Following(follower), outcome, now);
                }
            }
        }
    }

    fn return_uploader(
        &mut self,
        number: u64,
        uploader: Uploader,
        outcome: Outcome,
        now: MonoTime,
    ) {
        let inputs = self.upload_inputs(now);
        self.streams
            .return_uploader(number, uploader, outcome, inputs);
    }

    pub fn has_jobs_in_flight(&self) -> bool {
        self.jobs_in_flight > 0
    }

    /// When the bucket is retried after a failure.
    pub fn retry_at(&self) -> MonoTime {
        self.retry_at
    }

    /// When the oldest change that is not yet in the bucket was detected.
    pub fn behind_since(&self) -> Option<MonoTime> {
        self.streams
            .entries()
            .filter_map(|entry| entry.behind_since)
            .min()
    }

    /// Returns the account, name and reason for each stream that lags for a stream-specific reason.
    pub fn failed_streams(&self, now: MonoTime) -> impl Iterator<Item = [String; 3]> {
        let local_failures = self.streams.entries().filter_map(move |entry| {
            let reason = entry.failure.as_ref()?;
            let is_persistent = now.since(entry.behind_since?) >= FAILURE_REPORT_DELAY;
            is_persistent
                .then(|| [&entry.listed.account, &entry.listed.name, reason].map(String::clone))
        });
        let unconfirmed_elsewhere = self.unconfirmed.iter();
        let unconfirmed_elsewhere =
            unconfirmed_elsewhere.filter(|entry| !self.streams.is_responsible_for(entry.number));
        local_failures.chain(unconfirmed_elsewhere.map(|entry| {
            let state = match entry.seconds {
                Some(seconds) => format!("no server has confirmed it for {seconds} s"),
                None => "no server has uploaded it".to_owned(),
            };
            let reason = "Check that its leader has an `archive` block and can reach the bucket";
            [
                entry.account.clone(),
                entry.name.clone(),
                format!("{state}. {reason}"),
            ]
        }))
    }

    fn next_job_kind(&mut self, now: MonoTime) -> Option<JobKind> {
        if now < self.retry_at {
            return None;
        }
        let Some((_, claim)) = self.opened else {
            return (self.jobs_in_flight == 0).then(|| self.reopen_deployment(now));
        };

        if self.claim_check_at <= now {
            self.claim_check_at = MonoTime::NEVER;
            return Some(JobKind::CheckClaims(ClaimCheck {
                claim: Some(claim),
                should_renew: self.claim_renewal_at <= now,
                ..ClaimCheck::default()
            }));
        }
        if self.collect_at <= now {
            self.collect_at = MonoTime::NEVER;
            return Some(JobKind::Collect(claim, None));
        }

        if let Some(pending) = self.checkpoint_builder.poll_checkpoint(
            self.config.writer,
            self.next_bundle,
            &self.config.settings,
            now,
        ) {
            return Some(JobKind::Checkpoint(pending));
        }
        if !self.checkpoint_builder.has_started() {
            return None;
        }

        if std::mem::take(&mut self.is_audit_due) {
            return Some(JobKind::Audit(Audit {
                uploads: self.streams.uploads(&mut self.checkpoint_builder),
                base: self.checkpoint_builder.base(),
                skips: self.audit_skips,
                ..Audit::default()
            }));
        }

        let upload_inputs = self.upload_inputs(now);
        if !self.has_bundle_in_flight
            && let Some(bundle) = self
                .unsent_bundle
                .take()
                .or_else(|| self.streams.take_bundle(upload_inputs))
        {
            self.has_bundle_in_flight = true;
            return Some(JobKind::Bundle(bundle));
        }

        if self.manifests_in_flight == self.config.settings.max_uploads {
            return None;
        }
        let (stream, uploader) = self.streams.take_manifest()?;
        self.manifests_in_flight += 1;
        let recorded = self.checkpoint_builder.upload_mut(stream.number);
        let recorded_at = recorded.and_then(|upload| Some(upload.as_ref()?.time));
        Some(JobKind::Manifest {
            stream,
            uploader,
            recorded_at,
        })
    }

    /// Reopens the deployment. Runs at startup, and when the server's claim has disappeared because
    /// an operator resolved a fork or emptied the bucket.
    fn reopen_deployment(&mut self, now: MonoTime) -> JobKind {
        if let Some(bundle) = &mut self.unsent_bundle {
            for number in bundle.release_streams() {
                self.return_uploader(number, Uploader::Unknown, Outcome::Unfinished, now);
            }
        }
        self.streams.reset_uploaders();
        JobKind::Open(ClaimCheck::default(), Default::default(), None)
    }

    fn finish_claim_check(
        &mut self,
        deployment: Option<Arc<Deployment>>,
        check: &ClaimCheck,
        now: MonoTime,
    ) {
        self.opened = deployment.zip(check.claim);
        if check.is_emptied {
            let text =
                "its objects were deleted from the bucket, and its earlier restore points are lost";
            self.log(Level::Error, format!("is incomplete: {text}"));
            self.alerts.damaged = Some(text.to_owned());
        }
        if self.opened.is_none() {
            let text = "was resolved or emptied, so all streams are compared with it again";
            self.log(Level::Warn, text.to_owned());
            self.retry_at = now.after(self.config.settings.interval);
        }

        if check.should_renew {
            self.claim_renewal_at = now.after(HOUR);
        }
        self.claim_check_at = now
            .after(self.config.settings.interval * CHECK_INTERVALS)
            .min(self.claim_renewal_at);

        if check.is_forked && !self.alerts.is_forked {
            let text = "has been written by two copies of one store: run `trunkline archive list`";
            self.log(Level::Error, text.to_owned());
        }
        self.alerts.is_forked = check.is_forked;
    }

    fn finish_audit(&mut self, audit: Audit, now: MonoTime) {
        self.audit_skips = audit.skips;
        if audit.base.is_none() {
            self.checkpoint_builder.clear_base();
        }
        if let Some(unconfirmed) = audit.unconfirmed {
            self.unconfirmed = unconfirmed;
        }
        if let Some(problem) = audit.lost.values().next() {
            let count = audit.lost.len();
            let text = format!(
                "{problem}. Streams that get a new restore point because of such a loss: {count}"
            );
            self.log(Level::Error, format!("is incomplete: {text}"));
            self.alerts.damaged.get_or_insert(text);
        }

        for number in audit.lost.into_keys() {
            self.streams
                .mark_for_recheck(number, self.upload_inputs(now));
            self.is_round_open = true;
        }
    }

    fn finish_collection(&mut self, result: Result<Option<GcReport>, Error>, now: MonoTime) {
        self.alerts.gc_error = result.as_ref().err().map(Error::to_string);
        self.alerts.damaged = None;
        self.collect_at = now.after(HOUR);
        let report = match result {
            Ok(Some(report)) => report,
            Ok(None) => return,
            Err(error) => {
                let text = format!("keeps its old objects for now: {error}");
                return self.log(Level::Warn, text);
            }
        };

        match report.problems.first() {
            Some(problem) => self.log(Level::Error, format!("is incomplete: {problem}")),
            None => self.collect_at = now.after(GC_INTERVAL),
        }
        self.alerts.damaged = report.problems.first().cloned();
        let deleted = report.deleted;
        let text = format!("has deleted {deleted} objects that are beyond its history");
        self.log(Level::Info, text);

        for (account, name) in report.with_losses {
            self.log(Level::Warn, format!(
                "keeps messages that stream {name:?} of account {account:?} has lost. Run `trunkline archive list` to restore or dismiss them"
            ));
        }
        for (number, account, name) in report.absent {
            self.log(Level::Warn, format!(
                "keeps stream {name:?} of account {account:?}, which disappeared without being deleted. If that is intended, run `trunkline archive resolve --forget {number:016x}`"
            ));
        }
    }

    fn record_failure(&mut self, error: &Error, now: MonoTime) {
        self.checkpoint_builder.record_failure();
        if self.alerts.unreachable.replace(error.to_string()).is_none() {
            self.log(Level::Error, format!("cannot be written: {error}"));
        }
        if self.retry_at <= now {
            self.retry_millis = (2 * self.retry_millis).clamp(500, RETRY_MILLIS_MAX);
            let millis = self.retry_millis - self.rng.below(self.retry_millis / 2);
            self.retry_at = now.after(Duration::from_millis(millis.into()));
        }
    }

    fn record_success(&mut self) {
        self.retry_millis = 0;
        if self.alerts.unreachable.take().is_some() {
            self.log(Level::Info, "is writable again".to_owned());
        }
    }

    fn log(&mut self, level: Level, text: String) {
        self.log_records
            .push(Record::new(level, format!("The archive {text}")));
    }

    fn upload_inputs(&self, now: MonoTime) -> UploadInputs {
        UploadInputs {
            next_bundle: self.next_bundle,
            settings: self.config.settings,
            now,
        }
    }

    /// Panics if the state is inconsistent. The simulators call this after each step.
    pub fn check_invariants(&self) {
        let Archiver {
            streams,
            unsent_bundle,
            jobs_in_flight,
            manifests_in_flight,
            has_bundle_in_flight,
            checkpoint_builder,
            // The claim can disappear at any time. An unsent bundle then waits for the next claim.
            opened: _,
            // Scheduling state only.
            is_round_open: _,
            is_audit_due: _,
            audit_skips: _,
            claim_check_at: _,
            collect_at: _,
            claim_renewal_at: _,
            retry_at: _,
            retry_millis: _,
            rng: _,
            // Settings, counters and outputs.
            config: _,
            next_bundle: _,
            alerts: _,
            unconfirmed: _,
            log_records: _,
        } = self;
        streams.check_invariants();
        assert!(
            manifests_in_flight
                + usize::from(*has_bundle_in_flight)
                + usize::from(checkpoint_builder.is_in_flight)
                <= *jobs_in_flight
        );

        assert!(
            unsent_bundle.is_none() || !has_bundle_in_flight,
            "one bundle is made at a time"
        );
    }
}

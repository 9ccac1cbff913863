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
use crate::collector::Collection;
use crate::deployment::Deployment;
use crate::host::StreamListing;
use crate::upload::{Bundle, Uploader};
use audit::{Audit, AuditSkips, Unconfirmed};
use job::{ClaimCheck, Work};
use recorder::{Due, Recorder};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use streams::{Outcome, Streams, UploadInputs};
use trunkline_base::clock::Now;
use trunkline_base::log::{Level, Record};
use trunkline_base::rng::Rng;
use trunkline_log::Sequence;
use trunkline_log::tap::{TapState, TappedStream};

pub use job::{Job, Setup};

/// The final erasures of deleted streams, keyed by stream number.
pub type Deletions = BTreeMap<u64, Vec<Sequence>>;

const HOUR: Duration = Duration::from_secs(3600);
/// Delay before the first garbage collection. If this store is a copy, it will by then have seen
/// the original's next claim, and so detected the fork.
const FIRST_COLLECTION_AFTER: Duration = Duration::from_secs(2 * 3600);
const COLLECTION_EVERY: Duration = Duration::from_secs(24 * 3600);
/// Number of intervals between claim checks. Each check is followed by an audit.
const CHECK_INTERVALS: u32 = 30;
const RETRY_MILLIS_MAX: u32 = 60_000;
/// How long a stream must lag before its failures are reported.
const FAILURE_SHOWN_AFTER: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub struct Archiver {
    setup: Arc<Setup>,
    /// The deployment and the server's latest claim. `None` until a claim has been uploaded.
    opened: Option<(Arc<Deployment>, Claim)>,
    streams: Streams,
    recorder: Recorder,
    /// Whether the last stream list started work that has not yet been followed by another list.
    is_round_open: bool,
    is_audit_due: bool,
    audit_pauses: AuditSkips,
    unconfirmed: Vec<Unconfirmed>,
    next_bundle: u64,
    /// A bundle whose upload failed and must be retried.
    unsent: Option<Bundle>,
    jobs_out: usize,
    manifests_out: usize,
    has_bundle_out: bool,
    /// `claim_check_at` and `collect_at` are [`Now::NEVER`] while their job is in flight.
    check_at: Now,
    collect_at: Now,
    claim_at: Now,
    /// After a bucket failure, no job starts before this time.
    retry_at: Now,
    retry_millis: u32,
    rng: Rng,
    pub troubles: ArchiveAlerts,
    /// Pending lines for the server's log. The owner drains them.
    pub records: Vec<Record>,
}

#[derive(Debug, Default)]
pub struct ArchiveAlerts {
    pub unreachable: Option<String>,
    pub uncollected: Option<String>,
    pub damaged: Option<String>,
    pub is_forked: bool,
}

impl Archiver {
    pub fn new(setup: Setup) -> Archiver {
        Archiver {
            rng: Rng::from_seed(setup.writer),
            setup: Arc::new(setup),
            opened: None,
            streams: Streams::default(),
            recorder: Recorder::default(),
            is_round_open: false,
            is_audit_due: false,
            audit_pauses: AuditSkips::default(),
            unconfirmed: Vec::new(),
            next_bundle: 1,
            unsent: None,
            jobs_out: 0,
            manifests_out: 0,
            has_bundle_out: false,
            check_at: Now::NEVER,
            collect_at: Now::NEVER,
            claim_at: Now::NEVER,
            retry_at: Now::ZERO,
            retry_millis: 0,
            troubles: ArchiveAlerts::default(),
            records: Vec::new(),
        }
    }

    pub fn follow_list(&mut self, census: StreamListing, now: Now) {
        self.apply_stream_list(census, true);
        self.streams.begin_round(self.terms(now));
        // The checkpoint normally waits for `finish_round`. Request it now if there is no work, or
        // if the previous round is still open, so that it is delayed by at most one round.
        let has_work = self.has_round_work();
        if std::mem::replace(&mut self.is_round_open, has_work) || !has_work {
            self.recorder.ask_for(Due::IfNeeded);
        }
    }

    pub fn wants_list(&self) -> bool {
        self.is_round_open && !self.has_round_work()
    }

    pub fn close_round(&mut self, census: StreamListing) {
        self.apply_stream_list(census, false);
        self.is_round_open = false;
        self.recorder.ask_for(Due::IfNeeded);
    }

    /// Forces a checkpoint at shutdown, to record the time of the last stream list.
    pub fn request_checkpoint(&mut self) {
        self.recorder.ask_for(Due::Always);
    }

    fn apply_stream_list(&mut self, census: StreamListing, begins_round: bool) {
        self.streams.take_list(census.streams);
        let own = || {
            self.setup
                .cluster
                .is_none()
                .then(|| self.streams.as_catalog())
        };
        if let Some(catalog) = census.catalog.or_else(own) {
            self.recorder.follow_catalog(catalog);
        }
        self.recorder.listed_at = census.time;
        self.streams
            .confirm(&mut self.recorder, self.next_bundle, begins_round);
    }

    fn has_round_work(&self) -> bool {
        self.streams.has_queued()
            || self.manifests_out > 0
            || self.has_bundle_out
            || self.unsent.is_some()
    }

    /// Returns the deletions not yet uploaded. The owner persists them for the next start.
    pub fn deletions(&self) -> Deletions {
        let pending = self
            .streams
            .entries()
            .filter(|it| it.listed.state == TapState::Deleted && !it.has_ended());
        pending
            .map(|it| (it.listed.number, it.listed.erasures.clone()))
            .collect()
    }

    /// Restores the deletions that the previous run left pending. Call it before the first stream
    /// list.
    pub fn restore_deletions(&mut self, deletions: &Deletions, now: Now) {
        let all = deletions
            .iter()
            .map(|(number, erasures)| TappedStream::deleted(*number, erasures.clone()));
        self.streams.take_list(all.collect());
        self.streams.begin_round(self.terms(now));
    }

    pub fn take_job(&mut self, now: Now) -> Option<Job> {
        let work = self.next_work(now)?;
        self.jobs_out += 1;
        Some(Job {
            setup: Arc::clone(&self.setup),
            deployment: self
                .opened
                .as_ref()
                .map(|(deployment, _)| Arc::clone(deployment)),
            next_bundle: self.next_bundle,
            work,
            result: Ok(false),
        })
    }

    pub fn finish(&mut self, job: Job, now: Now) {
        self.jobs_out -= 1;
        let is_probe = matches!(
            job.work,
            Work::CheckClaims(_) | Work::Audit(_) | Work::Checkpoint(_)
        );
        match (&job.work, &job.result) {
            (Work::Collect(..), _) | (_, Err(Error::Stream(_))) => {}
            (_, Err(error)) => self.note_failure(error, now),
            // A full bucket may still serve a list request and accept a small object. So while
            // streams lag, such a success does not show that the bucket is writable.
            (_, Ok(_)) if is_probe && self.behind_since().is_some() => {}
            (_, Ok(_)) => self.note_success(),
        }
        match (job.work, job.result) {
            (Work::Open(..) | Work::Audit(_), Err(_)) => {}
            (Work::Checkpoint(draft), result) => self.recorder.finish(draft, result.is_ok()),
            (Work::Audit(audit), Ok(_)) => self.finish_audit(audit, now),
            (Work::Open(check, last, readable), Ok(_)) => {
                self.recorder.begin(last, readable);
                let id = job.deployment.as_ref().expect("a successful open job has a deployment").id;
                let writer = self.setup.writer;
                self.log(Level::Info, format!("belongs to deployment {id:016x}, and this server is its writer {writer:016x}"));
                self.collect_at = now.after(FIRST_COLLECTION_AFTER);
                self.claim_at = now.after(HOUR);
                self.finish_check(job.deployment, &check, now);
            }
            (Work::CheckClaims(_), Err(_)) => {
                self.check_at = now.after(self.setup.settings.interval)
            }
            (Work::CheckClaims(check), Ok(_)) => {
                self.finish_check(job.deployment, &check, now);
                self.is_audit_due = true;
            }
            (Work::Collect(_, report), result) => {
                self.finish_collection(result.map(|_| report), now)
            }
            (Work::Manifest(stream, uploader), result) => {
                let outcome = match result {
                    Ok(true) => Outcome::Stored,
                    Err(error @ Error::Stream(_)) => Outcome::Failed(error.into()),
                    Ok(false) | Err(_) => Outcome::Unfinished,
                };
                self.manifests_out -= 1;
                self.streams
                    .give_back(stream.number, uploader, outcome, self.terms(now));
            }
            (Work::Bundle(bundle), Err(_)) => {
                (self.unsent, self.has_bundle_out) = (Some(bundle), false)
            }
            (Work::Bundle(bundle), Ok(is_written)) => {
                self.next_bundle += u64::from(is_written);
                self.has_bundle_out = false;
                for (number, follower, is_stored) in bundle.into_streams() {
                    let outcome = if is_stored {
                        Outcome::Stored
                    } else {
                        Outcome::Unfinished
                    };
                    self.streams.give_back(
                        number,
                        Uploader::Following(follower),
                        outcome,
                        self.terms(now),
                    );
                }
            }
        }
    }

    pub fn has_jobs_in_flight(&self) -> bool {
        self.jobs_out > 0
    }

    /// When the bucket is retried after a failure.
    pub fn retry_at(&self) -> Now {
        self.retry_at
    }

    /// When the oldest change that is not yet in the bucket was detected.
    pub fn behind_since(&self) -> Option<Now> {
        self.streams
            .entries()
            .filter_map(|it| it.behind_since)
            .min()
    }

    /// Returns the account, name and reason for each stream that lags for a stream-specific reason.
    pub fn failed_streams(&self, now: Now) -> impl Iterator<Item = [String; 3]> {
        let own = self.streams.entries().filter_map(move |it| {
            let why = it.failure.as_ref()?;
            let is_lasting = now.since(it.behind_since?) >= FAILURE_SHOWN_AFTER;
            is_lasting.then(|| [&it.listed.account, &it.listed.name, why].map(String::clone))
        });
        let others = self.unconfirmed.iter();
        let others = others.filter(|it| !self.streams.is_responsible_for(it.number));
        own.chain(others.map(|it| {
            let state = match it.seconds {
                Some(seconds) => format!("no server has confirmed it for {seconds} s"),
                None => "no server has uploaded it".to_owned(),
            };
            let why = "Check that its leader has an `archive` block and can reach the bucket";
            [
                it.account.clone(),
                it.name.clone(),
                format!("{state}. {why}"),
            ]
        }))
    }

    fn next_work(&mut self, now: Now) -> Option<Work> {
        if now < self.retry_at {
            return None;
        }
        let Some((_, claim)) = self.opened else {
            return (self.jobs_out == 0).then(|| self.reopen_deployment(now));
        };
        if self.check_at <= now {
            self.check_at = Now::NEVER;
            return Some(Work::CheckClaims(ClaimCheck {
                own: Some(claim),
                renews: self.claim_at <= now,
                ..ClaimCheck::default()
            }));
        }
        if self.collect_at <= now {
            self.collect_at = Now::NEVER;
            return Some(Work::Collect(claim, None));
        }
        let author = (self.setup.writer, self.next_bundle);
        if let Some(draft) = self.recorder.take_draft(author, &self.setup.settings, now) {
            return Some(Work::Checkpoint(draft));
        }
        if !self.recorder.has_begun() {
            return None;
        }
        if std::mem::take(&mut self.is_audit_due) {
            return Some(Work::Audit(Audit {
                uploads: self.streams.uploads(&mut self.recorder),
                base: self.recorder.base(),
                pauses: self.audit_pauses,
                ..Audit::default()
            }));
        }
        let terms = self.terms(now);
        if !self.has_bundle_out
            && let Some(bundle) = self
                .unsent
                .take()
                .or_else(|| self.streams.take_bundle(terms))
        {
            self.has_bundle_out = true;
            return Some(Work::Bundle(bundle));
        }
        if self.manifests_out == self.setup.settings.uploads {
            return None;
        }
        let (stream, uploader) = self.streams.take_manifest()?;
        self.manifests_out += 1;
        Some(Work::Manifest(stream, uploader))
    }

    /// Reopens the deployment. Runs at startup, and when the server's claim has disappeared because
    /// an operator resolved a fork or emptied the bucket.
    fn reopen_deployment(&mut self, now: Now) -> Work {
        if let Some(bundle) = &mut self.unsent {
            for number in bundle.release_streams() {
                self.streams.give_back(
                    number,
                    Uploader::Unknown,
                    Outcome::Unfinished,
                    self.terms(now),
                );
            }
        }
        self.streams.forget_uploads();
        Work::Open(ClaimCheck::default(), Default::default(), None)
    }

    fn finish_check(&mut self, deployment: Option<Arc<Deployment>>, check: &ClaimCheck, now: Now) {
        self.opened = deployment.zip(check.own);
        if check.is_emptied {
            let text =
                "its objects were deleted from the bucket, and its earlier restore points are lost";
            self.log(Level::Error, format!("is incomplete: {text}"));
            self.troubles.damaged = Some(text.to_owned());
        }
        if self.opened.is_none() {
            self.log(
                Level::Warn,
                "was resolved or emptied, so all streams are compared with it again".to_owned(),
            );
            self.retry_at = now.after(self.setup.settings.interval);
        }
        if check.renews {
            self.claim_at = now.after(HOUR);
        }
        self.check_at = now
            .after(self.setup.settings.interval * CHECK_INTERVALS)
            .min(self.claim_at);
        if !std::mem::replace(&mut self.troubles.is_forked, check.is_forked) && check.is_forked {
            self.log(
                Level::Error,
                "has been written by two copies of one store: run `trunkline archive list`"
                    .to_owned(),
            );
        }
    }

    fn finish_audit(&mut self, audit: Audit, now: Now) {
        self.audit_pauses = audit.pauses;
        if audit.base.is_none() {
            self.recorder.forget_base();
        }
        if let Some(unconfirmed) = audit.unconfirmed {
            self.unconfirmed = unconfirmed;
        }
        if let Some(fault) = audit.lost.values().next() {
            let count = audit.lost.len();
            let text = format!(
                "{fault}. Streams that get a new restore point because of such a loss: {count}"
            );
            self.log(Level::Error, format!("is incomplete: {text}"));
            self.troubles.damaged.get_or_insert(text);
        }
        for number in audit.lost.into_keys() {
            self.streams.doubt(number, self.terms(now));
            self.is_round_open = true;
        }
    }

    fn finish_collection(&mut self, result: Result<Option<Collection>, Error>, now: Now) {
        self.troubles.uncollected = result.as_ref().err().map(Error::to_string);
        self.troubles.damaged = None;
        self.collect_at = now.after(HOUR);
        let report = match result {
            Ok(Some(report)) => report,
            Ok(None) => return,
            Err(error) => {
                return self.log(
                    Level::Warn,
                    format!("keeps its old objects for now: {error}"),
                );
            }
        };
        match report.faults.first() {
            Some(fault) => self.log(Level::Error, format!("is incomplete: {fault}")),
            None => self.collect_at = now.after(COLLECTION_EVERY),
        }
        self.troubles.damaged = report.faults.first().cloned();
        self.log(
            Level::Info,
            format!(
                "has deleted {} objects that are beyond its history",
                report.deleted
            ),
        );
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

    fn note_failure(&mut self, error: &Error, now: Now) {
        self.recorder.note_failure();
        if self
            .troubles
            .unreachable
            .replace(error.to_string())
            .is_none()
        {
            self.log(Level::Error, format!("cannot be written: {error}"));
        }
        if self.retry_at <= now {
            self.retry_millis = (2 * self.retry_millis).clamp(500, RETRY_MILLIS_MAX);
            let millis = self.retry_millis - self.rng.below(self.retry_millis / 2);
            self.retry_at = now.after(Duration::from_millis(millis.into()));
        }
    }

    fn note_success(&mut self) {
        self.retry_millis = 0;
        if self.troubles.unreachable.take().is_some() {
            self.log(Level::Info, "is writable again".to_owned());
        }
    }

    fn log(&mut self, level: Level, rest: String) {
        self.records
            .push(Record::new(level, format!("The archive {rest}")));
    }

    fn terms(&self, now: Now) -> UploadInputs {
        UploadInputs {
            next_bundle: self.next_bundle,
            settings: self.setup.settings,
            now,
        }
    }

    /// Panics if the state is inconsistent. The simulators call this after each step.
    pub fn check_invariants(&self) {
        let Archiver {
            streams,
            unsent,
            jobs_out,
            manifests_out,
            has_bundle_out,
            recorder,
            // The claim can disappear at any time. An unsent bundle then waits for the next claim.
            opened: _,
            // Scheduling state only.
            is_round_open: _,
            is_audit_due: _,
            audit_pauses: _,
            check_at: _,
            collect_at: _,
            claim_at: _,
            retry_at: _,
            retry_millis: _,
            rng: _,
            // Settings, counters and outputs.
            setup: _,
            next_bundle: _,
            troubles: _,
            unconfirmed: _,
            records: _,
        } = self;
        streams.check_invariants();
        assert!(
            manifests_out + usize::from(*has_bundle_out) + usize::from(recorder.is_out)
                <= *jobs_out
        );

        assert!(
            unsent.is_none() || !has_bundle_out,
            "one bundle is made at a time"
        );
    }
}

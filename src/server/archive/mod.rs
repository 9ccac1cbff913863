//! Drives the `archive` crate, which continuously copies streams to a bucket, with a real S3 client
//! and the shards. *Control path.*
//!
//! One thread lists the streams once per interval, and spawns a thread for each job. No shard or
//! file worker ever waits for these threads.
//!
//! | file | what it does |
//! |---|---|
//! | [`s3`] | sends the requests to the bucket |
//! | `responses` | parses listings, and classifies errors as transient or permanent |
//! | `signing` | fetches credentials, and signs the requests |
//! | `host` | queries the shards |

mod host;
mod responses;
pub mod s3;
mod signing;

use host::ShardHost;
use s3::S3Bucket;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;
use std::time::Duration;
use tokio::sync::watch;
use trunkline_archive::archiver::{Archiver, ArchiverConfig, Job};
use trunkline_archive::{Host, Settings};
use trunkline_base::clock::MonoTime;
use trunkline_configuration::config::Options;
use trunkline_configuration::config::archive::Archive;
use trunkline_monitor::archive_status::ArchiveStatus;
use trunkline_os::clock::Clock;
use trunkline_os::logger::Logger;
use trunkline_os::machine::scheduler;
use trunkline_runtime::doorbell::Doorbells;

/// In-flight objects may use at most `memory_limit` divided by this.
const MEMORY_DIVISOR: u64 = 16;
/// How long shutdown waits for the last changes to reach the bucket.
const FINAL_UPLOAD_TIMEOUT: Duration = Duration::from_secs(3);
/// Interval between status updates for the monitor while jobs keep finishing.
const STATUS_INTERVAL: Duration = Duration::from_millis(200);
/// Niceness of job threads. A job yields to a shard on its core, but still gets a quarter of a busy
/// core.
const NICENESS: i32 = 5;
const MAX_FAILED_STREAMS: usize = 100;

/// The archive of a running server.
#[derive(Debug)]
pub(crate) struct RunningArchive {
    events: Sender<Event>,
    pub(crate) status: watch::Receiver<ArchiveStatus>,
}

enum Event {
    Done(Box<Job>),
    /// Stops the archive. The reply says whether all changes are in the bucket.
    Stop(Sender<bool>),
}

struct Driver {
    options: Archive,
    settings: Settings,
    bucket: Arc<S3Bucket>,
    host: ShardHost,
    events_tx: Sender<Event>,
    events_rx: Receiver<Event>,
    status: watch::Sender<ArchiveStatus>,
    logger: Logger,
}

/// Creates the client for the configured bucket, if any. Sends no request.
///
/// # Errors
/// If the configuration is unusable.
pub fn open_bucket(options: &Options) -> Result<Option<S3Bucket>, String> {
    let Some(jetstream) = &options.jetstream else {
        return Ok(None);
    };
    let Some(archive) = &jetstream.archive else {
        return Ok(None);
    };

    if jetstream.keys.key.is_some() && archive.key.is_none() {
        return Err("The store is encrypted, so the `archive` block needs a `key` too".to_owned());
    }
    S3Bucket::new(archive).map(Some)
}

impl RunningArchive {
    pub(crate) fn start(
        bucket: S3Bucket,
        options: &Options,
        doorbells: Doorbells,
        clock: Clock,
        logger: &Logger,
    ) -> Result<RunningArchive, String> {
        let jetstream = options
            .jetstream
            .as_ref()
            .expect("the bucket was opened from these options");
        let archive = jetstream
            .archive
            .clone()
            .expect("the bucket was opened from these options");

        let (events_tx, events_rx) = mpsc::channel();
        let driver = Driver {
            settings: Settings::for_memory(
                options.memory.bytes / MEMORY_DIVISOR,
                archive.interval,
                archive.history,
            ),
            options: archive,
            status: bucket.status.clone(),
            bucket: Arc::new(bucket),
            host: ShardHost::new(
                doorbells,
                clock,
                jetstream.directory(),
                options.is_replicated(),
            ),
            events_tx,
            events_rx,
            logger: logger.clone(),
        };
        let running = RunningArchive {
            events: driver.events_tx.clone(),
            status: driver.status.subscribe(),
        };

        thread::Builder::new()
            .name("archive".to_owned())
            .spawn(|| driver.run())
            .map_err(|error| format!("Could not start a thread: {error}"))?;
        Ok(running)
    }

    /// Stops the archive. Returns whether the last changes reached the bucket in time.
    pub(crate) fn stop(self) -> bool {
        let (sender, outcome) = mpsc::channel();
        self.events.send(Event::Stop(sender)).is_ok()
            && outcome.recv_timeout(FINAL_UPLOAD_TIMEOUT) == Ok(true)
    }
}

impl Driver {
    fn run(mut self) {
        loop {
            let cluster = self.host.cluster_number();
            // A clustered server cannot archive until it knows its cluster's number.
            let stop = if cluster.is_none() && self.host.is_in_cluster {
                match self.events_rx.recv_timeout(Duration::from_secs(1)) {
                    Ok(Event::Stop(sender)) => Some((sender, true)),
                    _ => None,
                }
            } else {
                self.serve(cluster)
            };

            if let Some((sender, is_complete)) = stop {
                // The server may have stopped waiting.
                let _ = sender.send(is_complete);
                return;
            }
        }
    }

    /// Runs the archiver. When the server stops, returns the stop request's reply channel, and
    /// whether all changes are in the bucket. Returns `None` if the server has joined another
    /// cluster.
    fn serve(&mut self, cluster: Option<u64>) -> Option<(Sender<bool>, bool)> {
        let mut archiver = Archiver::new(ArchiverConfig {
            bucket: Arc::clone(&self.bucket) as _,
            key: self.options.key.as_ref().map(|key| key.expose().to_owned()),
            cluster,
            writer: self.host.random(),
            settings: self.settings,
        });
        self.host.known_revision = None;
        let mut deletions = self.host.saved_deletions();
        archiver.restore_deletions(&deletions, self.host.now());

        let mut list_at = MonoTime::ZERO;
        let mut status_at = MonoTime::ZERO;
        let mut stop = None;
        let mut has_final_list = false;
        let mut has_cluster_changed = false;
        loop {
            // Start a round when one is due, and a last one after a stop request.
            let now = self.host.now();
            let is_final_list = stop.is_some() && !has_final_list && !archiver.has_jobs_in_flight();
            if list_at <= now || is_final_list {
                has_cluster_changed = stop.is_none()
                    && self
                        .host
                        .cluster_number()
                        .is_some_and(|current| Some(current) != cluster);
                archiver.start_round(self.host.list_snapshot(), now);
                if is_final_list {
                    archiver.request_checkpoint();
                }
                status_at = now;
                list_at = now.after(self.settings.interval);
                has_final_list |= is_final_list;
            } else if archiver.needs_list() {
                archiver.finish_round(self.host.list_snapshot());
            }

            // Run the jobs that are ready.
            while !has_cluster_changed && let Some(job) = archiver.take_job(now) {
                self.spawn(job);
            }
            for record in archiver.log_records.drain(..) {
                self.logger.log(record);
            }

            // Save the deletions, and update the monitor.
            if status_at <= now || !archiver.has_jobs_in_flight() {
                let current_deletions = archiver.deletions();
                if current_deletions != deletions
                    && self.host.save_deletions(&current_deletions).is_ok()
                {
                    deletions = current_deletions;
                }
                self.publish_status(&archiver, now);
                status_at = now.after(STATUS_INTERVAL);
            }

            if (has_cluster_changed || has_final_list) && !archiver.has_jobs_in_flight() {
                return stop.map(|sender| (sender, archiver.behind_since().is_none()));
            }
            if stop.is_some() && !archiver.has_jobs_in_flight() {
                continue;
            }

            // Wait for a job to finish, for a retry, or for the next round.
            let retry_at = archiver.retry_at();
            let wake_at = if retry_at > now {
                retry_at.min(list_at)
            } else {
                list_at
            };
            match self.events_rx.recv_timeout(wake_at.since(self.host.now())) {
                Ok(Event::Done(job)) => archiver.finish(*job, self.host.now()),
                Ok(Event::Stop(sender)) => {
                    stop = Some(sender);
                    list_at = MonoTime::ZERO;
                }
                Err(_) => {}
            }
        }
    }

    fn spawn(&self, mut job: Job) {
        let host = self.host.clone();
        let events = self.events_tx.clone();
        // Send the job only after spawning, so that it is not lost if the spawn fails.
        let (sender, jobs) = mpsc::channel::<Job>();

        let spawned = thread::Builder::new()
            .name("archive-io".to_owned())
            .spawn(move || {
                scheduler::lower_priority(NICENESS);
                for mut job in jobs {
                    job.run(&host);
                    drop(events.send(Event::Done(Box::new(job))));
                }
            });

        match spawned {
            Ok(_) => sender
                .send(job)
                .expect("the spawned thread holds the receiver"),
            Err(error) => {
                job.fail(format!("no thread could be started: {error}"));
                drop(self.events_tx.send(Event::Done(Box::new(job))));
            }
        }
    }

    fn publish_status(&self, archiver: &Archiver, now: MonoTime) {
        self.status.send_modify(|status| {
            status.lagging_since = archiver.behind_since();
            status.failed_streams = archiver
                .failed_streams(now)
                .take(MAX_FAILED_STREAMS)
                .collect();
            status.upload_error.clone_from(&archiver.alerts.unreachable);
            status.gc_error.clone_from(&archiver.alerts.gc_error);
            status.corruption.clone_from(&archiver.alerts.damaged);
            status.is_forked = archiver.alerts.is_forked;
        });
    }
}

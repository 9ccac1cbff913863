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
use trunkline_archive::archiver::{Archiver, Job, Setup};
use trunkline_archive::{Host, Settings};
use trunkline_base::clock::Now;
use trunkline_configuration::config::Options;
use trunkline_configuration::config::archive::Archive;
use trunkline_monitor::archive_status::ArchiveStatus;
use trunkline_os::clock::Clock;
use trunkline_os::logger::Logger;
use trunkline_os::machine::scheduler;
use trunkline_runtime::doorbell::Doorbells;

/// In-flight objects may use at most `memory_limit` divided by this.
const MEMORY_SHARE: u64 = 16;
/// How long shutdown waits for the last changes to reach the bucket.
const LAST_UPLOAD_WAIT: Duration = Duration::from_secs(3);
/// Interval between status updates for the monitor while jobs keep finishing.
const STATUS_EVERY: Duration = Duration::from_millis(200);
/// Niceness of job threads. A job yields to a shard on its core, but still gets a quarter of a busy
/// core.
const NICENESS: i32 = 5;
const FAILED_STREAMS_SHOWN: usize = 100;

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
    events: (Sender<Event>, Receiver<Event>),
    status: watch::Sender<ArchiveStatus>,
    logger: Logger,
}

/// Creates the client for the configured bucket, if any. Sends no request.
///
/// # Errors
/// If the configuration is unusable.
pub fn bucket_of(options: &Options) -> Result<Option<S3Bucket>, String> {
    let Some((archive, keys)) = options
        .jetstream
        .as_ref()
        .and_then(|it| Some((it.archive.as_ref()?, &it.keys)))
    else {
        return Ok(None);
    };
    if keys.key.is_some() && archive.key.is_none() {
        return Err("The store is encrypted, so the `archive` block needs a `key` too".to_owned());
    }
    S3Bucket::new(archive).map(Some)
}

impl RunningArchive {
    pub(crate) fn start(
        bucket: S3Bucket,
        options: &Options,
        bells: Doorbells,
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
        let driver = Driver {
            settings: Settings::within(
                options.memory.bytes / MEMORY_SHARE,
                archive.interval,
                archive.history,
            ),
            options: archive,
            status: bucket.status.clone(),
            bucket: Arc::new(bucket),
            host: ShardHost::new(bells, clock, jetstream.directory(), options.is_replicated()),
            events: mpsc::channel(),
            logger: logger.clone(),
        };
        let own = RunningArchive {
            events: driver.events.0.clone(),
            status: driver.status.subscribe(),
        };
        let started = thread::Builder::new()
            .name("archive".to_owned())
            .spawn(|| driver.run());
        started
            .map(|_| own)
            .map_err(|error| format!("Could not start a thread: {error}"))
    }

    /// Stops the archive. Returns whether the last changes reached the bucket in time.
    pub(crate) fn stop(self) -> bool {
        let (sender, outcome) = mpsc::channel();
        self.events.send(Event::Stop(sender)).is_ok()
            && outcome.recv_timeout(LAST_UPLOAD_WAIT) == Ok(true)
    }
}

impl Driver {
    fn run(mut self) {
        loop {
            let cluster = self.host.cluster();
            // A clustered server cannot archive until it knows its cluster's number.
            let stop = if cluster.is_none() && self.host.is_in_cluster {
                match self.events.1.recv_timeout(Duration::from_secs(1)) {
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
        let mut archiver = Archiver::new(Setup {
            bucket: Arc::clone(&self.bucket) as _,
            key: self.options.key.as_ref().map(|it| it.expose().to_owned()),
            cluster,
            writer: self.host.random(),
            settings: self.settings,
        });
        self.host.known_catalog = None;
        let mut deletions = self.host.saved_deletions();
        archiver.restore_deletions(&deletions, self.host.now());
        let mut list_at = Now::ZERO;
        let mut status_at = Now::ZERO;
        let mut stop = None;
        let mut has_last_list = false;
        let mut is_outdated = false;
        loop {
            let now = self.host.now();
            let takes_last_list =
                stop.is_some() && !has_last_list && !archiver.has_jobs_in_flight();
            if list_at <= now || takes_last_list {
                is_outdated =
                    stop.is_none() && self.host.cluster().is_some_and(|it| Some(it) != cluster);
                archiver.follow_list(self.host.census(), now);
                if takes_last_list {
                    archiver.request_checkpoint();
                }
                status_at = now;
                list_at = now.after(self.settings.interval);
                has_last_list = has_last_list || takes_last_list;
            } else if archiver.wants_list() {
                archiver.close_round(self.host.census());
            }
            while !is_outdated && let Some(job) = archiver.take_job(now) {
                self.spawn(job);
            }
            archiver
                .records
                .drain(..)
                .for_each(|record| self.logger.log(record));
            if status_at <= now || !archiver.has_jobs_in_flight() {
                let pending = archiver.deletions();
                if pending != deletions && self.host.save_deletions(&pending).is_ok() {
                    deletions = pending;
                }
                self.publish(&archiver, now);
                status_at = now.after(STATUS_EVERY);
            }
            if (is_outdated || has_last_list) && !archiver.has_jobs_in_flight() {
                return stop.map(|sender| (sender, archiver.behind_since().is_none()));
            }
            if stop.is_some() && !archiver.has_jobs_in_flight() {
                continue;
            }
            let wake = Some(archiver.retry_at())
                .filter(|at| *at > now)
                .map_or(list_at, |at| at.min(list_at));
            match self.events.1.recv_timeout(wake.since(self.host.now())) {
                Ok(Event::Done(job)) => archiver.finish(*job, self.host.now()),
                Ok(Event::Stop(sender)) => (stop, list_at) = (Some(sender), Now::ZERO),
                Err(_) => {}
            }
        }
    }

    fn spawn(&self, mut job: Job) {
        let host = self.host.clone();
        let events = self.events.0.clone();
        // Send the job only after spawning, so that it is not lost if the spawn fails.
        let (sender, jobs) = mpsc::channel::<Job>();
        let started = thread::Builder::new()
            .name("archive-io".to_owned())
            .spawn(move || {
                scheduler::lower_priority(NICENESS);
                for mut job in jobs {
                    job.run(&host);
                    drop(events.send(Event::Done(Box::new(job))));
                }
            });
        match started {
            Ok(_) => sender.send(job).expect("the spawned thread holds the receiver"),
            Err(error) => {
                job.fail(format!("no thread could be started: {error}"));
                drop(self.events.0.send(Event::Done(Box::new(job))));
            }
        }
    }

    fn publish(&self, archiver: &Archiver, now: Now) {
        self.status.send_modify(|status| {
            status.behind_since = archiver.behind_since();
            status.failed_streams = archiver
                .failed_streams(now)
                .take(FAILED_STREAMS_SHOWN)
                .collect();
            status
                .unreachable
                .clone_from(&archiver.troubles.unreachable);
            status
                .uncollected
                .clone_from(&archiver.troubles.uncollected);
            status.damaged.clone_from(&archiver.troubles.damaged);
            status.is_forked = archiver.troubles.is_forked;
        });
    }
}

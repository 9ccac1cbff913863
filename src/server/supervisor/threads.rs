//! Starts a broker's threads: one per shard, and those that send messages to the main thread.
//! *Control path.*

use super::service_manager::ServiceManager;
use super::watchdog::Ticker;
use super::{Message, process, thread_error, wals};
use crate::lookup::MAX_QUEUED_JOBS;
use crate::supervisor::unlisted::spawn_retry_thread;
use std::sync::Arc;
use std::sync::mpsc::Sender;
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use trunkline_base::ids::ClientNumber;
use trunkline_base::log::Record;
use trunkline_base::sequence::Sequence;
use trunkline_configuration::config::{Jetstream, Options, Placement};
use trunkline_disk::directory::StoreDirectory;
use trunkline_disk::recovery::{Recovered, recover};
use trunkline_disk::stats::StoreStats;
use trunkline_disk::workers::StoreWorkers;
use trunkline_jetstream::restored::Restored;
use trunkline_migration::streaming_server::old_channels;
use trunkline_monitor::events::HistorySource;
use trunkline_os::clock::Clock;
use trunkline_os::logger::Logger;
use trunkline_os::machine::cores::{self, Unpinned};
use trunkline_os::progress;
use trunkline_protocols::wire::listener::ListenerPolicies;
use trunkline_routing::lanes;
use trunkline_routing::links::LinkEvent;
use trunkline_routing::router::standby::{FIRST_STANDBY_SHARD, SharedInterest};
use trunkline_runtime::acceptor::ListeningSockets;
use trunkline_runtime::account_changes::AccountChanges;
use trunkline_runtime::balance::Loads;
use trunkline_runtime::directive::{Directive, LookupJob, Reports};
use trunkline_runtime::doorbell::Doorbells;
use trunkline_runtime::driver_choice::DriverChoice;
use trunkline_runtime::environment::Environment;
use trunkline_runtime::history_queue::HistoryQueue;
use trunkline_runtime::idle::IdlePolicy;
use trunkline_runtime::password_worker::PasswordWorkers;
use trunkline_runtime::thread;
use trunkline_shards::session::settings::Settings;
use trunkline_shards::shard::{Shard, distribute_streams, stream_shards};
use trunkline_wal::Replay;

/// The running shards, and the channels to and from them.
pub(super) struct Spawned {
    pub(super) doorbells: Doorbells,
    pub(super) account_changes: AccountChanges,
    /// The stream events for the monitor's history. Present only with JetStream.
    pub(super) history: Option<HistorySource>,
    pub(super) shards: Vec<JoinHandle<()>>,
    pub(super) ticker: Option<Ticker>,
    pub(super) lookup_jobs: tokio::sync::mpsc::Receiver<LookupJob>,
    pub(super) link_events: UnboundedReceiver<(ClientNumber, LinkEvent)>,
    /// The sequence counter for the events of all shards.
    pub(super) events: Sequence,
    /// Present only with JetStream.
    pub(super) store: Option<Arc<StoreStats>>,
    /// Why the shards are not pinned to cores; `None` if they are.
    pub(super) unpinned_reason: Option<String>,
}

/// Starts all threads.
///
/// # Errors
/// If any component could not be started.
#[expect(clippy::too_many_arguments, reason = "a start calls it once")]
pub(super) fn spawn(
    settings: &Arc<Settings>,
    store: Option<OpenStore>,
    listener_policies: ListenerPolicies,
    listening_sockets: ListeningSockets,
    driver_choice: DriverChoice,
    logger: &Logger,
    clock: Clock,
    sender: &Sender<Message>,
) -> Result<Spawned, String> {
    let options = &settings.options;
    for record in super::store_limits::memory_records(options) {
        logger.log(record);
    }

    let shard_count = driver_choice.shards();
    let (doorbells, mailboxes) = Doorbells::new(shard_count)
        .map_err(|error| format!("Could not create the shards' eventfds: {error}"))?;
    let ticker = start_watchdog_ticker(sender.clone()).map_err(thread_error)?;
    let report_sender = sender.clone();
    let reports = Reports::new(move |report| {
        // The send fails once the process is about to exit, which is harmless.
        let _ = report_sender.send(Message::Report(report));
    });

    // Do this before the shards are pinned, because a new thread inherits its creator's CPU
    // affinity.
    let usable_cores = cores::usable_count();
    let passwords = PasswordWorkers::start(usable_cores / 2, &doorbells).map_err(thread_error)?;

    // Start the store's workers, and divide the recovered state among the shards.
    let wals = match &store {
        Some(store) => wals::settings_for_shards(
            shard_count,
            options.memory.bytes,
            &store.directory,
            &store.options,
            &store.replay,
        )?,
        None => Vec::new(),
    };
    let mut wals = wals.into_iter();
    let history_queue = HistoryQueue::default();
    let history = store.as_ref().map(|store| HistorySource {
        queue: history_queue.clone(),
        file: store.directory.history_file(),
    });
    let (store, recovered) = store
        .map(|store| store.start(&doorbells, settings, logger))
        .transpose()?
        .unzip();
    let (streams, replay) = recovered.unwrap_or_default();
    let streams = streams
        .into_iter()
        .map(|stream| (stream.directory, stream.restored));
    // In a cluster, the meta group decides which of the streams run.
    let (mut for_coordinator, streams) = if options.is_replicated() {
        (Some((streams.collect(), replay)), Vec::new())
    } else {
        (None, streams.collect())
    };
    let mut streams = distribute_streams(streams, stream_shards(options, shard_count.into()));

    let (lookup_tx, lookup_jobs) = tokio::sync::mpsc::channel(MAX_QUEUED_JOBS);
    let (link_events_tx, link_events) = unbounded_channel();
    let store_stats = store.as_ref().map(StoreWorkers::stats).cloned();
    let account_changes = AccountChanges::default();
    let environment = Environment {
        doorbells: doorbells.clone(),
        driver_choice,
        passwords,
        lookup_jobs: lookup_tx,
        link_events: link_events_tx,
        store,
        reports,
        logger: logger.clone(),
        clock,
        idle_policy: IdlePolicy {
            spin: Duration::from_micros(u64::from(options.spin_us)),
            linger: (options.linger_us).map(|micros| Duration::from_micros(micros.into())),
        },
        account_changes: account_changes.clone(),
        history: history_queue,
        listener_policies,
        loads: (options.placement == Placement::Pack)
            .then(|| Loads::new(shard_count, usable_cores)),
    };

    let (cores, unpinned_reason) = match cores::for_shards(shard_count, options.pin) {
        Ok(cores) => (cores, None),
        Err(Unpinned { level, reason }) => {
            let text = format!("{reason}: the shards are not pinned");
            logger.log(Record::new(level, text));
            (Vec::new(), Some(reason))
        }
    };

    // Spawn the shards. The first one takes the listening sockets and the coordinator's state.
    let events = Sequence::default();
    let shared_interest = SharedInterest::new(FIRST_STANDBY_SHARD);
    let mut listening_sockets = Some(listening_sockets);
    let mut shards = Vec::new();
    let all_lanes = lanes::build_for_server(shard_count);
    for (index, (lanes, mailbox)) in all_lanes.into_iter().zip(mailboxes).enumerate() {
        let settings = Arc::clone(settings);
        let secrets = process::secrets()?;
        let id = lanes.shard();
        let events = events.clone();
        let streams = std::mem::take(&mut streams[index]);
        let recovered = for_coordinator.take();
        let wal = wals.next();
        let shared_interest = shared_interest.clone();

        let build_shard = move || {
            let mut shard = Shard::new(settings, lanes, secrets).in_standby(shared_interest);
            shard.set_wall_clock(clock.wall());
            shard.set_now(clock.now());
            shard.set_event_sequence(events);
            if let Some((settings, recovered_state)) = wal {
                shard.open_wal(settings, recovered_state);
            }
            if let Some((recovered, replay)) = recovered {
                shard.start_coordinator(recovered, replay);
            }
            for part in streams {
                shard.inherit_or_warn(part);
                progress::advance();
            }
            shard
        };

        let core = cores.get(index).copied();
        let spawned = thread::spawn(
            id,
            Box::new(build_shard),
            core,
            mailbox,
            listening_sockets.take(),
            environment.clone(),
        );
        let advice = "raise the limit of processes, or run fewer shards";
        shards
            .push(spawned.map_err(|error| format!("Could not start a shard: {error}; {advice}"))?);
    }

    Ok(Spawned {
        doorbells,
        account_changes,
        history,
        shards,
        ticker,
        lookup_jobs,
        link_events,
        events,
        store: store_stats,
        unpinned_reason,
    })
}

/// The JetStream store and its recovered streams, before any thread works on them.
pub(super) struct OpenStore {
    directory: StoreDirectory,
    streams: Vec<Recovered>,
    replay: Replay,
    options: Jetstream,
}

impl OpenStore {
    /// Opens and recovers the store. Returns `None` without JetStream.
    pub(super) fn open(options: &Options, logger: &Logger) -> Result<Option<OpenStore>, String> {
        let cluster_member_name = if options.is_replicated() {
            options.server_name.as_deref()
        } else {
            None
        };
        old_channels::check(options)?;

        let Some(options) = options.jetstream.clone() else {
            return Ok(None);
        };

        let directory =
            StoreDirectory::open_for(options.directory(), cluster_member_name, &options.keys)?;
        let (streams, replay) = recover(&directory, process::secrets()?.next_u64(), logger)?;
        Ok(Some(OpenStore {
            directory,
            streams,
            replay,
            options,
        }))
    }

    /// The account of each stream, excluding the server's internal streams.
    pub(super) fn accounts(&self) -> impl Iterator<Item = &str> {
        let directories = self.streams.iter().map(|stream| &*stream.directory);
        let user_streams = directories.filter(|stream| !self.directory.is_internal(stream));
        user_streams.map(|stream| stream.account.as_str())
    }

    fn start(
        self,
        doorbells: &Doorbells,
        settings: &Settings,
        logger: &Logger,
    ) -> Result<(StoreWorkers, (Vec<Recovered>, Replay)), String> {
        let directory = Arc::new(self.directory);
        let unlisted = self
            .streams
            .iter()
            .filter(|stream| matches!(stream.restored, Restored::Unlisted))
            .map(|stream| stream.directory.account.clone())
            .collect();
        let seed = process::secrets()?.next_u64();
        spawn_retry_thread(unlisted, &directory, seed, doorbells, logger).map_err(thread_error)?;

        let doorbells = doorbells.clone();
        let done = move |shard, done| doorbells.send_blocking(shard, Directive::StoreDone(done));
        let workers = StoreWorkers::start(
            &directory,
            self.options.sync_interval,
            Arc::clone(&settings.capacity.disk),
            logger,
            Arc::new(done),
        );
        Ok((workers.map_err(thread_error)?, (self.streams, self.replay)))
    }
}

fn start_watchdog_ticker(sender: Sender<Message>) -> std::io::Result<Option<Ticker>> {
    let Some(interval) = ServiceManager::watchdog_interval() else {
        return Ok(None);
    };
    Ticker::start(interval, move || sender.send(Message::WatchdogTick).is_ok()).map(Some)
}

//! Starts the broker, handles signals, reloads the configuration, and shuts down. *Control path*,
//! on the main thread, which waits for signals and reports, and sends directives to the shards. No
//! client message passes through here.
//!
//! | startup | |
//! |---|---|
//! | `start` | runs the startup steps in order |
//! | `config_file` | reads configuration files and the environment |
//! | `process` | sets up the descriptor limit, panic behaviour, and randomness |
//! | `process_files` | writes the pid file and the ports file |
//! | `threads` | starts the shards' threads, and those that report to the main thread |
//! | `listening` | the listeners for clients and leaf nodes |
//! | `store_limits` | sizes the store, and restricts what a reload may change about it |
//! | `wals` | computes the settings of each shard's write-ahead log |
//! | `unlisted` | retries the account directories that could not be listed at startup |
//! | `tuning` | lets tests reach many segments and checkpoints with few messages |
//!
//! | while the server runs | |
//! |---|---|
//! | `main_loop` | handles the signals and reports that reach the main thread |
//! | `signals` | receives signals on a dedicated thread |
//! | `reload` | reloads the configuration file |
//! | `file_watch`, `watchers`, `renewal` | detect, read and apply changed certificate files |
//! | `accounts` | drives the account loader in operator mode |
//! | `cluster` | the route and gateway ports, and the peering thread |
//! | `hub_domain` | defers to the JetStream of a hub that has the same domain |
//! | `peer_info` | builds the `INFO` that this server sends to other servers |
//! | `pinning` | decides whether the shards are pinned to their cores |
//! | `service_manager` | reports the broker's state to systemd |
//! | `watchdog` | checks that every shard is still running |
//!
//! | shutdown | |
//! |---|---|
//! | `lame_duck` | tracks the progress of lame duck mode |
//! | `stop` | shuts the broker down in steps, each with a timeout |

pub mod accounts;
mod cluster;
pub mod config_file;
mod file_watch;
mod hub_domain;
mod lame_duck;
pub mod listening;
mod main_loop;
mod peer_info;
mod pinning;
pub mod process;
pub mod process_files;
mod reload;
pub mod reload_check;
mod renewal;
mod service_manager;
pub mod signals;
mod start;
mod stop;
mod store_limits;
mod threads;
mod tuning;
mod unlisted;
mod wals;
mod watchdog;
mod watchers;

use crate::archive::{self, RunningArchive};
use crate::lookup::{self, FetchResult, Lookups, TokenSource};
use crate::peering::ClusterSnapshot;
use crate::system::{self, ClaimsRequest, ReloadReply, StopKind};
use accounts::OperatorMode;
use cluster::Peers;
use lame_duck::LameDuckState;
use listening::{OpenListeners, TlsBlocks};
use pinning::Pinning;
use process_files::PortsFile;
use reload::{Reloading, Revalidation, Running};
use service_manager::ServiceManager;
use signals::Inbox;
use std::cell::RefCell;
use std::collections::{BTreeSet, VecDeque};
use std::sync::mpsc::{Receiver, Sender};
use std::thread::JoinHandle;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::ShardId;
use trunkline_base::log::{Level, Record};
use trunkline_configuration::config::{FileRequest, Identity, Options};
use trunkline_http::HttpServer;
use trunkline_monitor as monitor;
use trunkline_os::clock::Clock;
use trunkline_os::logger::Logger;
use trunkline_routing::account::Accounts;
use trunkline_runtime::directive::{Directive, Report};
use trunkline_runtime::doorbell::Doorbells;
use watchdog::Watchdog;

const ENTERING_LAME_DUCK: &str = "Entering lame duck mode, stop accepting new clients";

/// Runs a broker until a signal stops it, and returns the process's exit code. `request` describes
/// the configuration file, if any, which a reload reads again. `inbox` holds the signals that have
/// arrived so far.
pub fn run(
    options: &Options,
    request: Option<&FileRequest>,
    identity: &Identity,
    inbox: Inbox,
) -> u8 {
    let logger = match Logger::start(options) {
        Ok(logger) => logger,
        Err(error) => {
            eprintln!("{}: {error}", identity.program);
            return 1;
        }
    };
    inbox.log_to(&logger);
    process::abort_on_panic();

    let code = match Broker::start(options, request, identity, &logger, inbox) {
        Ok(broker) => broker.run_main_loop(),
        Err(reason) => {
            logger.log(Record::new(Level::Fatal, reason));
            1
        }
    };

    logger.flush_and_stop();
    code
}

/// Validates the options as startup would, without starting anything. Returns the warnings about
/// the certificates.
///
/// # Errors
/// The error that startup would report.
pub fn check(options: &Options) -> Result<BTreeSet<String>, String> {
    // nats-server also reads certificates when it checks a file.
    let warnings = RefCell::new(BTreeSet::new());
    TlsBlocks::load(options, |text| {
        warnings.borrow_mut().insert(text);
    })?;

    monitor::Port::check(options)?;
    archive::open_bucket(options)?;
    store_limits::detect_limits(&mut options.clone())?;
    options.trust().map(TokenSource::new).transpose()?;
    Accounts::compile(&options.accounts, options.system_account)
        .map_err(|error| error.to_string())?;
    Ok(warnings.into_inner())
}

/// The message for a thread that could not be spawned.
fn thread_error(error: std::io::Error) -> String {
    format!("Could not start a thread: {error}")
}

/// A running broker.
struct Broker<'a> {
    logger: &'a Logger,
    doorbells: Doorbells,
    shard_threads: Vec<JoinHandle<()>>,
    messages: Receiver<Message>,
    /// Messages that arrived during startup. They are handled before any later ones.
    deferred: VecDeque<Message>,
    running: Running,
    reloading: Option<Reloading>,
    revalidation: Revalidation,
    operator_mode: Option<OperatorMode>,
    /// The thread for external lookups. `None` until the options first need it. Until then,
    /// `unstarted_lookups` holds what it needs to start.
    lookups: Option<Lookups>,
    unstarted_lookups: Option<UnstartedLookups>,
    /// Present with the HTTP gateway, the console's port, or WebSocket over HTTP/2.
    http: Option<HttpServer>,
    archive: Option<RunningArchive>,
    peers: Peers,
    ports_file: Option<PortsFile>,
    monitor: Option<monitor::Running>,
    services: Option<system::SystemServices>,
    listeners: OpenListeners,
    service_manager: ServiceManager<'a>,
    watchdog: Watchdog,
    clock: Clock,
    /// `None` if the shards are not pinned, or must stay on their cores.
    pinning: Option<Pinning>,
    lame_duck: LameDuckState,
    /// When this server first found that it shares its hub's JetStream domain.
    hub_domain_since: Option<MonoTime>,
}

/// What the lookup thread needs in order to start.
struct UnstartedLookups {
    dependencies: lookup::Dependencies,
    sender: Sender<Message>,
}

/// Messages to the main thread.
#[derive(Debug)]
enum Message {
    Signal(i32),
    Report(Report),
    /// A client of the system account requests a reload.
    ReloadRequested(ReloadReply),
    /// A client of the system account changes an account's token.
    ClaimsRequested(ClaimsRequest),
    Fetched(FetchResult),
    /// Servers have joined or left the cluster.
    Cluster(Box<ClusterSnapshot>),
    /// The watchdog's timer: time to request a liveness report from every shard.
    WatchdogTick,
}

impl Broker<'_> {
    /// Publishes an event about the impending shutdown in the system account.
    fn announce_departure(&self, kind: StopKind) {
        if let Some(services) = &self.services {
            services.announce(kind);
        }
    }

    fn send_to_all(&self, directive: impl Fn() -> Directive) {
        self.send(self.shards(), directive);
    }

    fn shards(&self) -> impl Iterator<Item = ShardId> + use<> {
        let count = u8::try_from(self.doorbells.shards()).unwrap_or(u8::MAX);
        (0..count).map(ShardId)
    }

    fn send(&self, shards: impl Iterator<Item = ShardId>, directive: impl Fn() -> Directive) {
        for shard in shards {
            let mut unsent = Some(directive());
            // Retry while the shard drains its full mailbox. A dead shard never drains it, so stop
            // retrying then: the process is about to exit.
            while let Some(directive) = unsent.take() {
                unsent = self.doorbells.try_send(shard, directive);
                if self.shard_threads[shard.index()].is_finished() {
                    break;
                }
                std::thread::yield_now();
            }
        }
    }

    fn info(&self, text: impl Into<String>) {
        self.log(Level::Info, text);
    }

    fn log(&self, level: Level, text: impl Into<String>) {
        self.logger.log(Record::new(level, text.into()));
    }
}

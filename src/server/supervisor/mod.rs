//! Starts the broker, handles signals, reloads, and stops it. *Control path*, on the main thread:
//! it waits for signals and reports, and sends directives to the shards. No message passes through
//! here.
//!
//! | start | |
//! |---|---|
//! | `start` | takes the steps of the start in their order |
//! | `config_file` | reads configuration files and the environment |
//! | `process` | sets the descriptor limit, the behaviour on a panic, and randomness |
//! | `process_files` | writes the pid file and the ports file |
//! | `threads` | starts the shards' threads, and those that report to the main thread |
//! | `listening` | has the listeners for clients and leaf nodes |
//! | `store_limits` | finds the machine's room for streams, and what a reload may change of it |
//! | `wals` | gives each shard the settings of its write-ahead log |
//! | `unlisted` | tries again to list the directories of accounts that a start could not list |
//! | `tuning` | lets tests reach many segments and checkpoints with few messages |
//!
//! | while the server runs | |
//! |---|---|
//! | `main_loop` | handles the signals and reports that reach the main thread |
//! | `signals` | handles signals, on a thread of its own |
//! | `reload` | reloads the configuration file |
//! | `file_watch`, `watchers`, `renewal` | notice changed certificate files, read and use them |
//! | `accounts` | drives the account loader, in operator mode |
//! | `cluster` | has the ports for routes and gateways, and the thread that makes links |
//! | `hub_domain` | gives way to the JetStream of a hub that has the same domain |
//! | `introductions` | makes the description of this server for other servers |
//! | `pinning` | decides whether the shards are pinned to their cores |
//! | `service_manager` | reports the broker's state to systemd |
//! | `watchdog` | checks that every shard still runs |
//!
//! | stop | |
//! |---|---|
//! | `lame_duck` | follows the progress of lame duck mode |
//! | `stop` | ends the broker in steps, each with a time limit |

pub mod accounts;
mod cluster;
pub mod config_file;
mod file_watch;
mod hub_domain;
mod introductions;
mod lame_duck;
pub mod listening;
mod main_loop;
mod pinning;
pub mod process;
pub mod process_files;
mod reload;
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
use crate::lookup::{Fetched, Lookups, TokenSource};
use crate::peering::Survey;
use crate::system::{self, ClaimsRequest, Departure, ReloadReply};
use accounts::OperatorMode;
use cluster::Peers;
use lame_duck::LameDuck;
use listening::{OpenListeners, TlsBlocks};
use pinning::Pinning;
use process_files::PortsFile;
use reload::{Reloading, Running};
use service_manager::ServiceManager;
use signals::Inbox;
use std::collections::VecDeque;
use std::sync::mpsc::Receiver;
use std::thread::JoinHandle;
use trunkline_base::clock::Now;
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

/// Runs a broker until a signal ends it. Returns the exit code of the process. `request` says where
/// the options came from if that was a file: a reload reads it again. `inbox` holds the signals
/// that have arrived so far.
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
        Ok(broker) => broker.watch(),
        Err(why) => {
            logger.log(Record::new(Level::Fatal, why));
            1
        }
    };
    logger.flush_and_stop();
    code
}

/// Checks the options as a start does, and starts nothing.
///
/// # Errors
/// The error that the start would report.
pub fn check(options: &Options) -> Result<(), String> {
    // nats-server also reads certificates when it checks a file.
    TlsBlocks::load(options, |_| {})?;
    monitor::Port::check(options)?;
    archive::bucket_of(options)?;
    store_limits::find(&mut options.clone())?;
    options.trust().map(TokenSource::new).transpose()?;
    let compiled = Accounts::compile(&options.accounts, options.system_account);
    compiled.map(|_| ()).map_err(|error| error.to_string())
}

/// A running broker.
struct Broker<'a> {
    logger: &'a Logger,
    bells: Doorbells,
    shards: Vec<JoinHandle<()>>,
    messages: Receiver<Message>,
    /// Messages that arrived before the start was over. They go before later ones.
    kept: VecDeque<Message>,
    running: Running,
    reloading: Option<Reloading>,
    operator_mode: Option<OperatorMode>,
    /// Once the options have needed it.
    lookups: Option<Lookups>,
    unstarted_lookups: Option<(
        crate::lookup::Dependencies,
        std::sync::mpsc::Sender<Message>,
    )>,
    /// With the HTTP gateway, the console's port, or WebSocket over HTTP/2.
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
    lame_duck: LameDuck,
    has_hub_domain_since: Option<Now>,
}

/// Messages to the main thread.
#[derive(Debug)]
enum Message {
    Signal(i32),
    Report(Report),
    /// A client of the system account asks for a reload.
    ReloadAsked(ReloadReply),
    /// A client of the system account changes the token of an account.
    ClaimsAsked(ClaimsRequest),
    Fetched(Fetched),
    /// Servers have joined or left the cluster.
    Cluster(Box<Survey>),
    /// Time to ask every shard for a sign of life.
    Tick,
}

impl Broker<'_> {
    /// Publishes an event about the coming end in the system account.
    fn announce_departure(&self, departure: Departure) {
        if let Some(services) = &self.services {
            services.announce(departure);
        }
    }

    fn send_to_all(&self, directive: impl Fn() -> Directive) {
        self.send(self.shards(), directive);
    }

    fn shards(&self) -> impl Iterator<Item = ShardId> + use<> {
        let count = u8::try_from(self.bells.shards()).unwrap_or(u8::MAX);
        (0..count).map(ShardId)
    }

    fn send(&self, shards: impl Iterator<Item = ShardId>, directive: impl Fn() -> Directive) {
        for shard in shards {
            let mut waiting = Some(directive());
            // The shard is emptying its full mailbox. Only a dead shard never does, and then the
            // process ends.
            while let Some(directive) = waiting.take() {
                waiting = self.bells.tell(shard, directive);
                if self.shards[shard.index()].is_finished() {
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

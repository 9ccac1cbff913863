//! Starts the broker: opens its ports and its store, and starts its threads. *At the start.*

use super::accounts::OperatorMode;
use super::cluster::{Peers, ServerPorts};
use super::lame_duck::LameDuckState;
use super::listening::{DisplaySocket, OpenListeners, TlsBlocks};
use super::peer_info::Ports;
use super::pinning::Pinning;
use super::reload::{Revalidation, Running};
use super::service_manager::ServiceManager;
use super::signals::Inbox;
use super::threads::OpenStore;
use super::watchdog::Watchdog;
use super::watchers::Watchers;
use super::{Broker, Message, UnstartedLookups, cluster, listening, process, process_files};
use super::{store_limits, thread_error, threads, tuning};
use crate::archive::{self, RunningArchive};
use crate::lookup::{self, Lookups};
use crate::system;
use std::collections::VecDeque;
use std::net::SocketAddr;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::mpsc::Sender;
use trunkline_base::cold::SortCold;
use trunkline_base::log::{Level, Record};
use trunkline_base::sequence::Sequence;
use trunkline_configuration::claims::authorization::ServerKeys;
use trunkline_configuration::config::tls::HandshakeFirst;
use trunkline_configuration::config::{
    FileRequest, Identity, Jetstream, NATS_SERVER_VERSION, Options, Pin, host_port, listening_host,
};
use trunkline_configuration::model::Auth;
use trunkline_console as console;
use trunkline_http::{self as http, HttpServer};
use trunkline_monitor as monitor;
use trunkline_os::clock::Clock;
use trunkline_os::logger::Logger;
use trunkline_os::machine::cores::{self, ThreadId};
use trunkline_os::machine::locked_memory;
use trunkline_protocols::protocol::info::ServerInfo;
use trunkline_protocols::wire::listener::ListenerId;
use trunkline_protocols::wire::tls::Acceptor;
use trunkline_routing::links::MeshStatus;
use trunkline_runtime::account_changes::AccountChanges;
use trunkline_runtime::directive::{Directive, LookupJob, Report};
use trunkline_runtime::driver_choice::DriverChoice;
use trunkline_shards::session::settings::Settings;

impl<'a> Broker<'a> {
    /// Runs the startup steps in order, and returns once the server accepts clients.
    pub(super) fn start(
        options: &Options,
        request: Option<&FileRequest>,
        identity: &Identity,
        logger: &'a Logger,
        inbox: Inbox,
    ) -> Result<Self, String> {
        let progress_reports = ServiceManager::report_progress().map_err(thread_error)?;
        let keys = ServerKeys {
            signing: nkeys::KeyPair::new_server(),
            encryption: nkeys::XKey::new(),
        };
        let server_id = keys.signing.public_key();
        let server_name = options.server_name.as_ref().unwrap_or(&server_id);
        let (shard_count, shortfall_reason) =
            cores::shard_count(options.shards, options.memory_limit);
        log_banner(logger, identity, &server_id, server_name, shard_count);
        if let Some(reason) = shortfall_reason {
            logger.log(Record::new(Level::Info, reason));
        }
        log_configuration(logger, options);

        // Choose the I/O driver, and load the certificates.
        locked_memory::prepare(shard_count);
        let driver_choice = DriverChoice::new(options.io, shard_count, logger)?;
        let warn = |text| logger.log(Record::new(Level::Warn, text));
        let tls = TlsBlocks::load(options, warn)?;
        let bucket = archive::open_bucket(options)?;
        process::check_descriptor_limit(logger);

        // Open the ports.
        let (monitor, monitor_address) =
            open_monitor(options, tls.clients.as_deref(), logger)?.unzip();
        let server_ports = ServerPorts::open(options)?;
        let (mut listening_sockets, listeners) = OpenListeners::open(options, &inbox.startup)?;

        // Write the pid file after opening the ports, so that a second server with this
        // configuration fails before it overwrites the file. Write it before opening the store, so
        // that tools can signal a server that is still starting.
        if let Some(path) = &options.pid_file {
            process_files::write_pid_file(path).map_err(|error| error.to_string())?;
        }

        // Build `INFO` from the addresses that were bound.
        let client_address = listeners.client_address();
        let mut info = server_info(options, &server_id, client_address);
        if let Some(websocket) = &options.websocket
            && let Some(address) = listeners.websocket_address()
        {
            info.websocket = Some((listening_host(&websocket.host).to_owned(), address.port()));
        }
        info.mqtt_port = listeners.mqtt_port();
        let ports = Ports {
            clients: client_address,
            websocket: listeners.websocket_address(),
            routes: server_ports.route_address(),
            gateways: server_ports.gateway_address(),
            leafs: listeners.leaf_address(),
        };
        info.topology = Arc::new(cluster::initial_topology(options, &ports)?);
        let nonce_key = process::nonce_key()?;

        // Record the port that the kernel chose, for a reload to compare against.
        let mut resolved = Options {
            port: client_address.map_or(options.port, |client_address| client_address.port()),
            ..options.clone()
        };
        if let Some(warning) = store_limits::store_dir_warning(options) {
            warn(warning);
        }
        store_limits::detect_limits(&mut resolved)?;
        let jetstream = resolved.jetstream.iter();
        for line in jetstream.flat_map(Jetstream::startup_lines) {
            logger.log(Record::new(Level::Info, line));
        }
        let mut settings =
            Settings::new(&resolved, info, nonce_key).map_err(|error| error.to_string())?;
        tuning::apply(&settings.capacity);

        // Recover the streams, and load the accounts that own them.
        let store = OpenStore::open(&resolved, logger)?;
        if store.iter().flat_map(OpenStore::accounts).next().is_some() {
            settings.capacity.domain.record_stream();
        }
        let stream_accounts = store.iter().flat_map(OpenStore::accounts);
        let operator_mode = OperatorMode::start(&mut settings, stream_accounts, logger)?;
        let settings = Arc::new(settings.with_revocations(tls.revocations()));

        // Start the shards.
        let clock = Clock::start();
        let sender = inbox.sender;
        let listener_policies = listening::policies(options, &tls);
        let relayed = listening::take_http_sockets(&mut listening_sockets, &listener_policies);
        let spawned = threads::spawn(
            &settings,
            store,
            listener_policies.clone(),
            listening_sockets,
            driver_choice.clone(),
            logger,
            clock,
            &sender,
        )?;

        let mut broker = Broker {
            logger,
            doorbells: spawned.doorbells,
            shard_threads: spawned.shards,
            messages: inbox.messages,
            deferred: VecDeque::new(),
            running: Running {
                request: request.cloned(),
                identity: identity.clone(),
                client_address,
                monitor_address,
                nonce_key,
                store: resolved.jetstream,
                settings,
                listener_policies,
                monitor_tls: tls.clients.clone(),
                certificate_expiries: tls.expiries(),
                tls_blocks: tls.clone(),
                watchers: Watchers::new(&tls.watched),
            },
            reloading: None,
            revalidation: Revalidation::default(),
            operator_mode,
            lookups: None,
            unstarted_lookups: None,
            http: None,
            archive: None,
            peers: Peers::new(
                ports,
                tls.peers,
                server_ports,
                spawned.link_events,
                sender.clone(),
            ),
            ports_file: None,
            monitor: None,
            services: None,
            listeners,
            service_manager: ServiceManager::new(logger),
            watchdog: Watchdog::new(spawned.ticker),
            clock,
            pinning: None,
            lame_duck: LameDuckState::default(),
            hub_domain_since: None,
        };

        broker.prepare_lookups(keys, spawned.lookup_jobs, sender.clone())?;
        let threads = broker.wait_until_ready()?;
        inbox.startup.finish();
        let unpinned_reason = spawned.unpinned_reason;
        if unpinned_reason.is_none() && options.pin == Pin::Auto && !cores::are_reserved() {
            broker.pinning = Some(Pinning::new(threads.clone(), clock.now()));
        }

        for line in broker.listeners.announcements(options) {
            broker.info(line);
        }
        broker.log_requirements(options);
        if !options.is_monitored() {
            broker
                .info("Monitoring is off: `-m 8222` turns it on, and `--console 8280` the console");
        }

        let resolved = &broker.running.settings.options;
        let doorbells = broker.doorbells.clone();
        broker.archive = bucket
            .map(|bucket| RunningArchive::start(bucket, resolved, doorbells, clock, logger))
            .transpose()?;

        let server_state = monitor::ServerState {
            archive: broker
                .archive
                .as_ref()
                .map(|archive| archive.status.clone()),
            options: Arc::clone(&broker.running.settings.options),
            info: broker.running.settings.info.clone(),
            accounts: Arc::clone(&broker.running.settings.accounts),
            threads,
            io: driver_choice.chosen(),
            unpinned_reason,
            configured_at: clock.now(),
            reload_rejected_at: None,
            deleted_accounts: Arc::default(),
            accounts_updated_at: clock.now(),
            doorbells: broker.doorbells.clone(),
            clock,
            logger: logger.clone(),
            store: spawned.store,
            capacity: Arc::clone(&broker.running.settings.capacity),
            tls: tls.clients.clone(),
            certificate_expiries: broker.running.certificate_expiries.clone(),
            console_url: broker.listeners.console_url(options),
            route_address: ports.routes,
            mesh: broker.peers.with_addresses(MeshStatus::default()),
        };
        let console_pages = broker.start_services(
            monitor,
            server_state,
            sender,
            spawned.account_changes,
            spawned.history,
            spawned.events,
        )?;

        // Start the links to other servers before accepting clients.
        broker.join_cluster()?;
        broker.send_to_all(|| Directive::Accept);
        broker.start_http(relayed, console_pages)?;

        broker.write_ports_file();
        drop(progress_reports);
        broker.info("Server is ready");
        broker.service_manager.ready();
        Ok(broker)
    }

    /// Prepares the lookup thread, which serves resolvers, callouts, OpenID Connect and grants.
    fn prepare_lookups(
        &mut self,
        keys: ServerKeys,
        lookup_jobs: tokio::sync::mpsc::Receiver<LookupJob>,
        sender: Sender<Message>,
    ) -> Result<(), String> {
        let dependencies = lookup::Dependencies {
            doorbells: self.doorbells.clone(),
            keys,
            secrets: [process::secrets()?, process::secrets()?],
            logger: self.logger.clone(),
            lookup_jobs,
            system_account: self.running.settings.options.system_account,
        };
        self.unstarted_lookups = Some(UnstartedLookups {
            dependencies,
            sender,
        });
        self.update_lookups()
    }

    /// Starts the lookup thread once the options need it, and passes it the configured issuers.
    pub(super) fn update_lookups(&mut self) -> Result<(), String> {
        let options = &self.running.settings.options;
        if options.needs_lookups()
            && let Some(unstarted) = self.unstarted_lookups.take()
        {
            let lookups = Lookups::start(unstarted.dependencies, move |fetched| {
                // The send fails once the server is stopping, which is harmless.
                let _ = unstarted.sender.send(Message::Fetched(fetched));
            });
            self.lookups = Some(lookups.map_err(thread_error)?);
        }

        if let Some(lookups) = &self.lookups {
            lookups.set_issuers(&options.oidc);
        }
        Ok(())
    }

    /// Starts the HTTP thread, if it has any listener.
    fn start_http(
        &mut self,
        http_sockets: Vec<(ListenerId, OwnedFd)>,
        console_pages: Option<monitor::RelayedPages>,
    ) -> Result<(), String> {
        if http_sockets.is_empty() {
            return Ok(());
        }

        let dependencies = http::Dependencies {
            doorbells: self.doorbells.clone(),
            clock: self.clock,
            logger: self.logger.clone(),
            secrets: process::secrets()?.into(),
            has_operators: self.operator_mode.is_some(),
            console_pages,
        };
        let policies = self.running.listener_policies.clone();
        let http = HttpServer::start(http_sockets, policies, dependencies).map_err(thread_error)?;
        self.http = Some(http);
        Ok(())
    }

    /// Enables all of the monitor's pages, and starts the system services if there is a system
    /// account. Returns the pages for the console's port, if there is one.
    fn start_services(
        &mut self,
        monitor: Option<monitor::Starting>,
        server_state: monitor::ServerState,
        sender: Sender<Message>,
        account_changes: AccountChanges,
        history: Option<monitor::events::HistorySource>,
        events: Sequence,
    ) -> Result<Option<monitor::RelayedPages>, String> {
        let settings = &self.running.settings;
        let secrets = process::secrets()?;
        let claims_sender = sender.clone();
        let services = settings.system.map(|_| {
            system::services(system::Dependencies {
                doorbells: self.doorbells.clone(),
                events,
                secrets,
                account_changes,
                reload: system::ReloadSender(Box::new(move |reply| {
                    // The send fails once the server is stopping, which is harmless.
                    let _ = sender.send(Message::ReloadRequested(reply));
                })),
                claims: system::ClaimsSender(Box::new(move |request| {
                    let _ = claims_sender.send(Message::ClaimsRequested(request));
                })),
            })
        });
        let (services, companion) = services.unzip();

        let console = settings.options.console.as_ref();
        let relay = console
            .map(|_| monitor::relay::channel(console::own_port_routes(), console::audience_of));
        let (console_pages, relayed) = relay.unzip();

        // Without a monitoring port, the monitor's thread runs only if something else needs it.
        let monitor = match monitor {
            Some(monitor) => monitor,
            None if companion.is_some() || relayed.is_some() || history.is_some() => {
                monitor::start(None, &settings.options, console::routes(), self.logger)?
            }
            None => return Ok(None),
        };
        self.monitor = Some(monitor.run(server_state, companion, relayed, history));

        self.services = services;
        match &self.services {
            Some(services) if !services.wait_until_ready() => {
                Err("The system services did not start".to_owned())
            }
            _ => Ok(console_pages),
        }
    }

    /// Logs what clients need in order to connect.
    fn log_requirements(&self, options: &Options) {
        if let Some(tls) = &options.tls {
            let is_optional =
                options.allow_non_tls && tls.handshake_first != HandshakeFirst::Always;
            self.info(if is_optional {
                "TLS available for client connections"
            } else {
                "TLS required for client connections"
            });
        }
        if options.proxy_protocol {
            self.info("PROXY protocol enabled for client connections");
        }

        let wants_certificates = options.tls.as_ref().is_some_and(|tls| tls.verify);
        if !self.running.settings.info.auth_required && !wants_certificates {
            self.info("No users are configured: every client may connect");
        }
    }

    /// Waits until every shard is ready. Returns the shards' threads.
    fn wait_until_ready(&mut self) -> Result<Vec<ThreadId>, String> {
        let mut ready = Vec::new();
        while ready.len() < self.shard_threads.len() {
            match self.messages.recv() {
                Ok(Message::Report(Report::Ready(shard, thread))) => ready.push((shard, thread)),
                Ok(Message::Report(Report::Failed(shard, reason))) => {
                    return Err(format!("Shard {shard} {reason}"));
                }
                // Signals and clients may arrive during startup. `run_main_loop` handles these
                // messages later.
                Ok(
                    early @ (Message::Signal(_)
                    | Message::ReloadRequested(_)
                    | Message::ClaimsRequested(_)
                    | Message::Fetched(_)
                    | Message::Cluster(_)
                    | Message::WatchdogTick
                    | Message::Report(
                        Report::Alive(_)
                        | Report::Reloaded(_)
                        | Report::Revalidating(_)
                        | Report::Revalidated(_)
                        | Report::StoppedAccepting(_)
                        | Report::LameDuckDone(_)
                        | Report::LoadAccountForLogin(..)
                        | Report::LoadAccountForStream(_)
                        | Report::Stopped(_),
                    )),
                ) => self.deferred.push_back(early),
                Err(_) => return Err("All shards have exited".to_owned()),
            }
        }

        ready.sort_cold_by_key(|(shard, _)| shard.0);
        Ok(ready.into_iter().map(|(_, thread)| thread).collect())
    }
}

fn log_banner(
    logger: &Logger,
    identity: &Identity,
    server_id: &str,
    server_name: &str,
    shards: u8,
) {
    let version = env!("CARGO_PKG_VERSION");
    let lines = [
        format!("Starting {}", identity.program),
        format!("  Version:  trunkline {version}, for clients nats-server {NATS_SERVER_VERSION}"),
        format!("  Name:     {server_name}"),
        format!("  ID:       {server_id}"),
        format!("  Shards:   {shards}"),
    ];
    for line in lines {
        logger.log(Record::new(Level::Info, line));
    }
}

/// Logs the configuration file, the trusted operators, and the warnings about the options.
fn log_configuration(logger: &Logger, options: &Options) {
    if let Some(file) = &options.config_file {
        let text = format!("Using configuration file: {} ({})", file.path, file.digest);
        logger.log(Record::new(Level::Info, text));
    }

    if let Auth::Operators(trust) = &options.auth {
        logger.log(Record::new(Level::Info, "Trusted Operators"));
        for line in trust
            .operators
            .iter()
            .flat_map(|operator| operator.startup_lines())
        {
            logger.log(Record::new(Level::Info, line));
        }
    }

    for warning in options.warnings() {
        logger.log(Record::new(Level::Warn, warning));
    }
}

/// The scheme and the address of the monitoring port.
type MonitorAddress = (&'static str, SocketAddr);

/// Opens the monitoring port, if one is configured. Health checks are served from then on.
fn open_monitor(
    options: &Options,
    tls: Option<&Acceptor>,
    logger: &Logger,
) -> Result<Option<(monitor::Starting, MonitorAddress)>, String> {
    let Some(port) = monitor::Port::open(options, tls)? else {
        return Ok(None);
    };

    let scheme = port.scheme();
    let address = port.address;
    let display_address = host_port(options.monitor_host(), address.port());
    let text = format!("Starting {scheme} monitor on {display_address}");
    logger.log(Record::new(Level::Info, text));

    let monitor = monitor::start(Some(port), options, console::routes(), logger)?;
    Ok(Some((monitor, (scheme, address))))
}

/// Builds the `INFO` for clients. `address` is that of the client port, if there is one.
pub(super) fn server_info(
    options: &Options,
    server_id: &str,
    address: Option<SocketAddr>,
) -> ServerInfo {
    let advertised = options.client_advertise.as_ref();
    let host = match (advertised, &options.unix_socket) {
        (Some(advertised), _) => advertised.host.clone(),
        (None, Some(path)) if address.is_none() => DisplaySocket(path).to_string(),
        (None, _) => listening_host(&options.host).to_owned(),
    };
    let port = advertised
        .and_then(|advertised| advertised.port)
        .or_else(|| address.map(|address| address.port()))
        .unwrap_or_default();
    ServerInfo {
        host,
        port,
        ..ServerInfo::new(options, server_id)
    }
}

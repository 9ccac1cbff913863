//! Reloads the configuration file while the server runs. *Control path*, on the main thread.
//!
//! 1. All fallible steps come first: reading, comparing, compiling accounts, opening the log,
//!    loading certificates. A reload that fails here has changed nothing, and reports the reason.
//! 2. The main thread then updates what it owns: files and the log.
//! 3. Shard 0 gets the new settings, and tells the other shards to close clients if there are too
//!    many. When it has finished, the other shards get the settings.
//! 4. Clients whose credentials have changed are checked again, which is slow for bcrypt hashes.
//!    The reload is reported only after that, so no withdrawn password outlasts the report. Further
//!    reloads do not wait for this step.
//!
//! Invariants
//! - Only one reload runs at a time. All requests that arrive in the meantime are coalesced into
//!   one further reload.
//! - Flags take precedence over the file, as at startup.
//! - If the kernel chose the port, a reload keeps it.

use super::accounts::Waiter;
use super::config_file::{self, ProcessConfigEnv};
use super::listening::{self, TlsBlocks};
use super::process_files::{self, PortsFile};
use super::start::server_info;
use super::watchers::Watchers;
use super::{Broker, reload_check};
use crate::lookup::TokenSource;
use crate::system::ReloadReply;
use std::net::SocketAddr;
use std::sync::Arc;
use tokio::sync::oneshot;
use trunkline_base::ids::{ShardId, ShardSet};
use trunkline_base::log::Level;
use trunkline_configuration::config::language::ConfigError;
use trunkline_configuration::config::{FileRequest, Identity, Jetstream, Options};
use trunkline_monitor::CertificateExpiries;
use trunkline_os::logger::{LogChange, Logger};
use trunkline_os::reload_report;
use trunkline_protocols::wire::listener::ListenerPolicies;
use trunkline_protocols::wire::tls::Acceptor;
use trunkline_routing::auth::NonceKey;
use trunkline_runtime::directive::{Directive, Reload};
use trunkline_shards::account_loader::LoadResult;
use trunkline_shards::session::settings::Settings;

/// The server's current configuration, and where it came from.
#[derive(Debug)]
pub(super) struct Running {
    /// `None` if the server runs without a configuration file.
    pub(super) request: Option<FileRequest>,
    pub(super) identity: Identity,
    pub(super) client_address: Option<SocketAddr>,
    /// The scheme and the address of the monitoring port.
    pub(super) monitor_address: Option<(&'static str, SocketAddr)>,
    /// The key for nonces. It is fixed for the life of the process.
    pub(super) nonce_key: NonceKey,
    /// The JetStream options at startup. A reload can turn JetStream off and on, but cannot open
    /// another store.
    pub(super) store: Option<Jetstream>,
    pub(super) settings: Arc<Settings>,
    pub(super) listener_policies: ListenerPolicies,
    /// The certificates of the monitoring port.
    pub(super) monitor_tls: Option<Arc<Acceptor>>,
    pub(super) certificate_expiries: CertificateExpiries,
    /// All loaded `tls` blocks, kept so that one block can be renewed on its own.
    pub(super) tls_blocks: TlsBlocks,
    pub(super) watchers: Watchers,
}

/// A reload that has not reached all shards yet.
#[derive(Debug)]
pub(super) struct Reloading {
    reload: Reload,
    /// The number of shards that have not finished.
    pending_shards: usize,
    /// Another reload was requested in the meantime.
    is_requested_again: bool,
    /// Requests that await the outcome of this reload. `next_requesters` await the next one.
    requesters: Vec<ReloadReply>,
    next_requesters: Vec<ReloadReply>,
    /// Set if only account tokens or the topology changed. Holds the work that waits for the
    /// change.
    waiters: Option<Vec<(Waiter, LoadResult)>>,
}

/// The checks of connected clients that reloads have caused.
#[derive(Debug, Default)]
pub(super) struct Revalidation {
    /// The shards on which such checks are in progress.
    pub(super) shards: ShardSet,
    /// The reloads that are reported when the checks have ended, oldest first.
    reloads: Vec<AppliedReload>,
    /// Whether the latest reload was rejected. It may be later than those in `reloads`.
    is_latest_rejected: bool,
}

/// A reload that has reached all shards.
#[derive(Debug)]
struct AppliedReload {
    /// The digest of its file, as shown in the log.
    digest: String,
    requesters: Vec<ReloadReply>,
}

/// A configuration that is ready to take effect.
struct PreparedReload {
    reload: Reload,
    tls: TlsBlocks,
    log: Option<LogChange>,
    resolver: Option<TokenSource>,
    /// The changes, as lines for the log.
    change_lines: Vec<String>,
    warnings: Vec<String>,
}

impl Broker<'_> {
    /// Rereads the configuration file, and applies the changes.
    pub(super) fn reload(&mut self, requester: Option<ReloadReply>) {
        self.reload_for(requester.into_iter().collect());
    }

    /// Reloads because of a signal, and reports the outcome to `--signal reload` if that sent it.
    pub(super) fn reload_on_signal(&mut self) {
        let Some(sender) = reload_report::connect() else {
            return self.reload(None);
        };

        let (reply, outcome) = oneshot::channel();
        // Without the thread the connection closes, and the command says that it got no outcome.
        let _ = std::thread::Builder::new()
            .name("reload".to_owned())
            .spawn(move || {
                if let Ok(outcome) = outcome.blocking_recv() {
                    sender.send(&outcome);
                }
            });

        self.reload(Some(reply));
    }

    /// Like `reload`, for several requests that await the outcome.
    fn reload_for(&mut self, requesters: Vec<ReloadReply>) {
        if let Some(reloading) = &mut self.reloading {
            reloading.is_requested_again = true;
            reloading.next_requesters.extend(requesters);
            return;
        }

        self.service_manager.reloading();
        let prepared = self.prepare_reload();
        self.revalidation.is_latest_rejected = prepared.is_err();
        if let Some(monitor) = &self.monitor {
            monitor.record_reload(prepared.is_err());
        }

        match prepared {
            Ok(prepared) => self.apply_reload(prepared, requesters),
            Err(reason) => {
                let text = format!("Failed to reload server configuration: {reason}");
                self.log(Level::Error, text);
                self.notify_service_manager();
                respond(requesters, &Err(reason));
            }
        }
    }

    /// Handles a shard's report that it has finished the reload.
    pub(super) fn handle_shard_reloaded(&mut self, shard: ShardId) {
        let Some(reloading) = &mut self.reloading else {
            return;
        };
        reloading.pending_shards -= 1;
        if reloading.pending_shards > 0 {
            if shard == ShardId(0) {
                let reload = reloading.reload.clone();
                let others = self.shards().skip(1);
                self.send(others, || Directive::Reload(Box::new(reload.clone())));
            }
            return;
        }

        // The last shard has finished.
        let finished = self.reloading.take().expect("a reload is in progress");
        if let Some(waiters) = finished.waiters {
            if let Some(monitor) = &self.monitor {
                let settings = &self.running.settings;
                monitor.update_accounts(Arc::clone(&settings.accounts), settings.info.clone());
            }
            self.release_waiters(waiters);
        } else {
            self.update_monitor();
            if let Err(reason) = self.update_peering() {
                self.log(Level::Error, reason);
            }
            match &mut self.operator_mode {
                // The reload completes only once the new configuration's accounts are applied too.
                Some(mode) => mode
                    .loader()
                    .after_changes(Waiter::Reload(finished.requesters)),
                None => self.finish_reload(finished.requesters),
            }
            self.advance_accounts();
        }

        if finished.is_requested_again {
            self.reload_for(finished.next_requesters);
        }
    }

    /// Completes a reload, once the configuration is in effect on all shards.
    pub(super) fn finish_reload(&mut self, requesters: Vec<ReloadReply>) {
        let file = self.running.settings.options.config_file.as_ref();
        let digest = file.map_or_default(|file| format!("({})", file.digest));
        let reload = AppliedReload { digest, requesters };
        self.revalidation.reloads.push(reload);
        self.report_finished_reloads();
    }

    /// Reports the reloads that have reached all shards, unless clients are still being checked.
    pub(super) fn report_finished_reloads(&mut self) {
        if !self.revalidation.shards.is_empty() || self.revalidation.reloads.is_empty() {
            return;
        }

        for reload in std::mem::take(&mut self.revalidation.reloads) {
            self.info(format!("Reloaded server configuration {}", reload.digest));
            respond(reload.requesters, &Ok(()));
        }
        self.notify_service_manager();
    }

    /// Reports the outcome of the latest reload, unless any reload is still in progress.
    fn notify_service_manager(&self) {
        let is_distributing = matches!(self.reloading, Some(Reloading { waiters: None, .. }));
        if is_distributing || !self.revalidation.reloads.is_empty() {
            return;
        }

        if self.revalidation.is_latest_rejected {
            self.service_manager.reload_rejected();
        } else {
            self.service_manager.ready();
        }
    }

    /// Passes the new configuration to the monitor, once it is in effect on all shards.
    pub(super) fn update_monitor(&self) {
        let Some(monitor) = &self.monitor else {
            return;
        };
        let settings = &self.running.settings;
        let options = Arc::clone(&settings.options);
        let info = settings.info.clone();
        let accounts = Arc::clone(&settings.accounts);
        let tls = self.running.monitor_tls.clone();
        let certificate_expiries = self.running.certificate_expiries.clone();
        if let Err(reason) = monitor.reload(options, info, accounts, tls, certificate_expiries) {
            let text = format!("Monitoring keeps its certificate: {reason}");
            self.log(Level::Error, text);
        }
    }

    /// Performs all fallible steps of a reload, without changing anything.
    fn prepare_reload(&self) -> Result<PreparedReload, String> {
        let running = &self.running;
        let settings = &running.settings;
        let old = &settings.options;
        let no_file = "can only reload config when a file is provided using -c or --config";
        let request = running.request.as_ref().ok_or(no_file)?;

        let configured = request
            .reconfigure(&ProcessConfigEnv, &old.accounts)
            .map_err(|errors| config_file::format_one_line(&errors))?;
        let mut options = configured.options;
        let change_lines = reload_check::compare(&mut options, old, running.store.as_ref())?;

        // `INFO` keeps the ports and the topology, which the file does not determine.
        let mut info = server_info(&options, &settings.info.server_id, running.client_address);
        info.websocket.clone_from(&settings.info.websocket);
        info.mqtt_port = settings.info.mqtt_port;
        info.topology = Arc::clone(&settings.info.topology);
        let settings = settings
            .reloaded(&options, info, running.nonce_key)
            .map_err(|error| error.to_string())?;

        let log = if has_same_logging(old, &options) {
            None
        } else {
            Some(Logger::prepare(&options).map_err(|error| error.to_string())?)
        };
        let tls = TlsBlocks::load(&options, |text| self.log(Level::Warn, text))?;
        let reload = Reload {
            settings: Arc::new(settings.with_revocations(tls.revocations())),
            listener_policies: listening::policies(&options, &tls),
            connections_max: options.max_connections,
        };

        Ok(PreparedReload {
            resolver: options.trust().map(TokenSource::new).transpose()?,
            reload,
            tls,
            log,
            change_lines,
            warnings: reload_warnings(&configured.warnings, old, &options),
        })
    }

    fn apply_reload(&mut self, prepared: PreparedReload, requesters: Vec<ReloadReply>) {
        let PreparedReload {
            resolver,
            reload,
            tls,
            log,
            change_lines,
            warnings,
        } = prepared;

        for warning in warnings {
            self.log(Level::Warn, warning);
        }

        let settings = Arc::clone(&reload.settings);
        let old = std::mem::replace(&mut self.running.settings, settings);
        self.running.listener_policies = reload.listener_policies.clone();
        self.running.certificate_expiries = tls.expiries();
        self.running.tls_blocks = tls.clone();
        self.running.watchers = Watchers::new(&tls.watched);
        self.running.monitor_tls = tls.clients;
        self.peers.tls = tls.peers;

        // Update the other threads.
        if let Some(http) = &self.http {
            http.reload(reload.listener_policies.clone());
        }
        if let (Some(mode), Some(resolver)) = (&mut self.operator_mode, resolver) {
            mode.reload(resolver);
        }
        if let Err(reason) = self.update_lookups() {
            self.log(Level::Error, reason);
        }

        self.rewrite_process_files(&old.options);
        for line in change_lines {
            self.info(line);
        }
        if let Some(change) = log {
            self.logger.apply_change(change);
        }

        self.distribute(reload, requesters, None);
    }

    /// Distributes settings that differ only in accounts, topology or certificates, without
    /// rereading the configuration file.
    pub(super) fn distribute_settings(
        &mut self,
        next: Settings,
        waiters: Vec<(Waiter, LoadResult)>,
    ) {
        self.running.settings = Arc::new(next);
        let reload = Reload {
            settings: Arc::clone(&self.running.settings),
            listener_policies: self.running.listener_policies.clone(),
            connections_max: self.running.settings.options.max_connections,
        };
        self.distribute(reload, Vec::new(), Some(waiters));
    }

    /// Sends new settings to shard 0. The other shards get them once it has finished.
    fn distribute(
        &mut self,
        reload: Reload,
        requesters: Vec<ReloadReply>,
        waiters: Option<Vec<(Waiter, LoadResult)>>,
    ) {
        self.reloading = Some(Reloading {
            reload: reload.clone(),
            pending_shards: self.shard_threads.len(),
            is_requested_again: false,
            requesters,
            next_requesters: Vec::new(),
            waiters,
        });
        let first = std::iter::once(ShardId(0));
        self.send(first, || Directive::Reload(Box::new(reload.clone())));
    }

    /// Writes the pid file and the ports file to their new paths. The old pid file stays, as in
    /// nats-server.
    fn rewrite_process_files(&mut self, old: &Options) {
        let options = &self.running.settings.options;
        if let Some(path) = &options.pid_file
            && options.pid_file != old.pid_file
            && let Err(error) = process_files::write_pid_file(path)
        {
            // Use nats-server's prefix, followed by Go's wording of the error.
            let text = error.to_string();
            let reason = text.strip_prefix("Could not write pidfile: ");
            let text = format!("Failed to write pidfile: {}", reason.unwrap_or(&text));
            self.log(Level::Error, text);
        }

        if options.ports_file_dir == old.ports_file_dir {
            return;
        }
        self.remove_ports_file();
        self.write_ports_file();
    }

    pub(super) fn remove_ports_file(&mut self) {
        if let Some(file) = self.ports_file.take()
            && let Err(error) = file.remove()
        {
            self.log(Level::Error, error.to_string());
        }
    }

    /// Writes the ports file, if a directory is configured for it.
    pub(super) fn write_ports_file(&mut self) {
        let Running {
            identity,
            monitor_address,
            settings,
            ..
        } = &self.running;
        let options = &settings.options;
        let Some(directory) = &options.ports_file_dir else {
            return;
        };

        let lists = self
            .listeners
            .ports_lists(options, *monitor_address, &self.peers.ports);
        match PortsFile::write(directory, identity, &lists) {
            Ok(file) => self.ports_file = Some(file),
            Err(error) => self.log(Level::Error, error.to_string()),
        }
    }
}

/// The warnings to log for a reload. Notes about the file are repeated on each reload, whereas
/// other warnings about the options appear only when they are new.
fn reload_warnings(file_warnings: &[ConfigError], old: &Options, new: &Options) -> Vec<String> {
    let mut warnings: Vec<String> = file_warnings.iter().map(ConfigError::headline).collect();

    let old_warnings = old.warnings();
    let file = new.config_file.as_ref();
    for text in new.warnings() {
        let is_note = file.is_some_and(|file| file.notes.contains(&text));
        if is_note || !old_warnings.contains(&text) {
            warnings.push(text);
        }
    }

    if new.jetstream != old.jetstream {
        warnings.extend(new.memory_warning());
    }
    warnings
}

fn respond(requesters: Vec<ReloadReply>, outcome: &Result<(), String>) {
    for requester in requesters {
        // The request may have timed out.
        let _ = requester.send(outcome.clone());
    }
}

/// Whether both sets of options have the same logging configuration.
fn has_same_logging(old: &Options, new: &Options) -> bool {
    old.log_file == new.log_file
        && old.log_format == new.log_format
        && old.syslog == new.syslog
        && old.remote_syslog == new.remote_syslog
        && old.logtime == new.logtime
        && old.logtime_utc == new.logtime_utc
        && old.debug == new.debug
        && old.trace == new.trace
}

//! Handles the signals and reports that reach the main thread while the broker runs.

use super::accounts::Waiter;
use super::pinning::PinChange;
use super::{Broker, ENTERING_LAME_DUCK, Message, pinning};
use crate::system::StopKind;
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM, SIGUSR1, SIGUSR2};
use std::sync::mpsc::{RecvError, RecvTimeoutError};
use trunkline_base::log::Level;
use trunkline_runtime::directive::{Directive, Report};

impl Broker<'_> {
    /// Waits for the next message. In the meantime, checks the shards' cores once per second, and
    /// advances pending changes to accounts and certificate files.
    fn next_message(&mut self) -> Result<Message, RecvError> {
        loop {
            self.advance_certificates();
            self.advance_accounts();
            self.advance_topology();
            self.advance_hub_domain();

            if let Some(deferred) = self.deferred.pop_front() {
                return Ok(deferred);
            }

            let pinning_wait = self
                .pinning
                .as_ref()
                .map(|pinning| pinning.time_until_check(self.clock.now()));
            let waits = [
                pinning_wait,
                self.accounts_due_in(),
                self.certificates_due_in(),
                self.hub_domain_due_in(),
            ];
            let Some(wait) = waits.into_iter().flatten().min() else {
                return self.messages.recv();
            };
            if pinning_wait.is_some_and(|wait| wait.is_zero()) {
                self.check_cores();
                continue;
            }

            match self.messages.recv_timeout(wait) {
                Ok(message) => return Ok(message),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return Err(RecvError),
            }
        }
    }

    /// Unpins the shards while other programs use their cores, and pins them again afterwards.
    fn check_cores(&mut self) {
        let now = self.clock.now();
        let Some(change) = self.pinning.as_mut().and_then(|pinning| pinning.check(now)) else {
            return;
        };

        let (text, unpinned_reason) = match change {
            PinChange::Unpin => (
                format!("{}: the scheduler may move them", pinning::CROWDED_REASON),
                Some(pinning::CROWDED_REASON.to_owned()),
            ),
            PinChange::Pin => ("The shards are pinned to cores again".to_owned(), None),
        };
        self.log(Level::Debug, text);
        if let Some(monitor) = &self.monitor {
            monitor.set_unpinned_reason(unpinned_reason);
        }
    }

    /// Handles messages until the broker must exit. Returns the exit code.
    pub(super) fn run_main_loop(mut self) -> u8 {
        let mut is_interrupted = false;
        let exit_code = loop {
            match self.next_message() {
                Ok(Message::Signal(signal)) => {
                    self.info(format!("Trapped {:?} signal", signal_text(signal)));
                    match signal {
                        SIGINT => {
                            is_interrupted = true;
                            break 0;
                        }
                        // As in nats-server, SIGTERM does not cut lame duck mode short.
                        SIGTERM if self.lame_duck.has_started() => {}
                        SIGTERM => break 0,
                        SIGUSR1 => self.logger.reopen(),
                        SIGUSR2 => self.enter_lame_duck(),
                        SIGHUP => self.reload_on_signal(),
                        other => unreachable!("signal {other} is not forwarded"),
                    }
                }
                Ok(Message::ReloadRequested(reply)) => self.reload(Some(reply)),
                Ok(Message::ClaimsRequested(request)) => {
                    if let Some(mode) = &mut self.operator_mode {
                        mode.handle_claims_request(request, &self.running.settings.options);
                    }
                }
                Ok(Message::Fetched(fetched)) => {
                    if let Some(mode) = &mut self.operator_mode {
                        mode.handle_fetched(fetched);
                    }
                }
                Ok(Message::Report(Report::LoadAccountForLogin(login, key))) => {
                    if let Some(mode) = &mut self.operator_mode {
                        mode.loader().request_load(&key, Waiter::Login(login));
                    }
                }
                Ok(Message::Report(Report::LoadAccountForStream(key))) => {
                    if let Some(mode) = &mut self.operator_mode {
                        mode.loader().require(&key);
                    }
                }
                Ok(Message::Cluster(snapshot)) => self.handle_cluster_change(*snapshot),
                Ok(Message::WatchdogTick) => self.ping_shards(),
                Ok(Message::Report(Report::Alive(shard))) => {
                    if self.watchdog.record_response(shard) {
                        self.service_manager.send_keep_alive();
                    }
                }
                Ok(Message::Report(Report::Reloaded(shard))) => self.handle_shard_reloaded(shard),
                Ok(Message::Report(Report::Revalidating(shard))) => {
                    self.revalidation.shards.insert(shard);
                }
                Ok(Message::Report(Report::Revalidated(shard))) => {
                    self.revalidation.shards.remove(shard);
                    self.report_finished_reloads();
                }
                Ok(Message::Report(Report::StoppedAccepting(_))) => {
                    if self.lame_duck.listeners_closed() {
                        self.send_to_all(|| Directive::LameDuck);
                    }
                }
                Ok(Message::Report(Report::LameDuckDone(shard))) => {
                    let shards = self.shards();
                    if self.lame_duck.record_drained(shard, shards) {
                        break 0;
                    }
                }
                Ok(Message::Report(Report::Failed(shard, reason))) => {
                    self.log(Level::Fatal, format!("Shard {shard} has failed: {reason}"));
                    break 1;
                }
                // Neither is expected here: all shards were ready before this loop, and they stop
                // only in `stop`.
                Ok(Message::Report(Report::Ready(..) | Report::Stopped(_))) => {}
                Err(_) => break 1,
            }
        };

        // Hand over the streams' leadership first, except after a failure or SIGINT.
        self.stop(exit_code == 0 && !is_interrupted);
        exit_code
    }

    fn enter_lame_duck(&mut self) {
        if self.lame_duck.has_started() {
            return;
        }
        self.lame_duck.start();
        self.info(ENTERING_LAME_DUCK);

        self.announce_departure(StopKind::LameDuck);
        if let Some(peering) = &self.peers.peering {
            peering.enter_lame_duck();
        }

        self.http = None;
        self.listeners.remove_files();
        let duration = self.running.settings.options.lame_duck_duration;
        self.service_manager.lame_duck(duration);
        self.send_to_all(|| Directive::StopAccepting);
    }

    fn ping_shards(&mut self) {
        if self.watchdog.may_ping() {
            for shard in self.shards() {
                self.watchdog.record_ping(shard);
            }
            self.send_to_all(|| Directive::Ping);
        }
    }
}

pub(super) fn signal_text(signal: i32) -> &'static str {
    match signal {
        SIGINT => "interrupt",
        SIGTERM => "terminated",
        SIGHUP => "hangup",
        SIGUSR1 => "user defined signal 1",
        SIGUSR2 => "user defined signal 2",
        _ => "unknown",
    }
}

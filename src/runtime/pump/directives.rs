//! Executes directives (commands) from the supervisor (the main thread) and the acceptor, and sends
//! the shard's reports. *Control path.*

use super::Pump;
use super::uncounted;
use crate::acceptor::Acceptor;
use crate::directive::{Directive, Reload, Report};
use crate::doorbell::Directives;
use crate::stats_request::StatsRequest;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::mpsc::Sender;
use trunkline_base::ids::ShardId;
use trunkline_base::limits::BUDGET_UNLIMITED;
use trunkline_shards::shard::Shard;

/// Maximum number of directives handled per turn.
const MAX_DIRECTIVES_PER_TURN: usize = 16;

/// A shard's incoming directives, and the reports that it owes for them.
#[derive(Debug)]
pub(super) struct Mailbox {
    directives: Directives,
    /// Whether the mailbox may hold unhandled directives.
    has_more: bool,
    /// The number of reloads not yet reported as done.
    unreported_reloads: u32,
    /// Whether the supervisor is waiting for [`Report::Revalidated`].
    owes_revalidated: bool,
    /// Whether the supervisor is still waiting for [`Report::StoppedAccepting`].
    owes_stopped_accepting: bool,
    /// Dropping this signals to the supervisor that [`Directive::StopStreams`] is done.
    stop_streams_done: Option<Sender<Infallible>>,
}

impl Mailbox {
    pub(super) fn new(directives: Directives) -> Mailbox {
        Mailbox {
            directives,
            has_more: false,
            unreported_reloads: 0,
            owes_revalidated: false,
            owes_stopped_accepting: false,
            stop_streams_done: None,
        }
    }

    pub(super) fn has_more(&self) -> bool {
        self.has_more
    }
}

impl Pump {
    /// Handles pending directives. Returns whether there were any.
    pub(super) fn handle_directives(&mut self) -> bool {
        let id = self.io.id();
        if !self.mailbox.has_more && !self.io.doorbells.has_mail(id) {
            return false;
        }

        self.io.doorbells.clear_mail(id);
        self.mailbox.has_more = true;
        for _ in 0..MAX_DIRECTIVES_PER_TURN {
            let Some(directive) = self.mailbox.directives.take() else {
                self.mailbox.has_more = false;
                break;
            };
            self.handle_directive(directive);
            if self.io.shard.budget().is_spent() {
                break;
            }
        }
        true
    }

    fn handle_directive(&mut self, directive: Directive) {
        if directive.has_socket() {
            self.switch_to_ring();
        }

        let shard = &mut self.io.shard;
        match directive {
            Directive::Adopt(connection) => self.new_connections.push_back(connection),
            Directive::Assign(accepted) => {
                if let Some(acceptor) = &mut self.acceptor {
                    let policy = self.io.handshakes.policy(accepted.listener);
                    let has_tls = policy.tls.is_some() && accepted.relayed.is_none();
                    let connection =
                        acceptor.adopt(accepted, has_tls, self.io.now, &mut self.io.log);
                    self.new_connections.extend(connection);
                    if let Some(failure) = acceptor.take_failure() {
                        shard.count_server_failure(failure);
                    }
                }
            }
            Directive::CheckDone(id, result) => shard.handle_check_result(id, result),
            Directive::CheckDropped(id) => shard.handle_check_dropped(id),
            Directive::StoreDone(done) => self.handle_store_done(done),
            Directive::Reload(reload) => self.reload(*reload),
            Directive::LimitClients(max_clients) => shard.limit_clients(max_clients),
            Directive::Accept => {
                if let Some(acceptor) = &mut self.acceptor {
                    acceptor.arm(&mut self.io.driver);
                }
            }
            Directive::StopAccepting => {
                if let Some(acceptor) = &mut self.acceptor {
                    acceptor.stop(&mut self.io.driver);
                    self.mailbox.owes_stopped_accepting = true;
                }
            }
            Directive::AdoptInternal(socket, account) => {
                uncounted::adopt_internal(&mut self.io, socket, account)
            }
            Directive::Link(link) => uncounted::adopt_link(&mut self.io, *link, Shard::adopt_link),
            Directive::ReplicaLink(link) => {
                uncounted::adopt_link(&mut self.io, *link, Shard::adopt_replica_link)
            }
            Directive::LinkCommand(number, command) => shard.handle_link_command(number, &command),
            Directive::Run(request) => (request.reply)(shard.run_command(&request.command)),
            Directive::Move(request) => self.migrations.start(&mut self.io, request),
            Directive::AdoptMoved(connection) => self.migrations.adopt(&mut self.io, *connection),
            Directive::CompleteMove(remainder) => shard.complete_move(remainder),
            Directive::Query(request) => self.continue_query(request),
            Directive::Call(call) => (call.0)(shard),
            Directive::Ping => self.report(Report::Alive),
            Directive::LameDuck => shard.enter_lame_duck(),
            Directive::PurgeAccount(account, reply) => {
                // The requester may have stopped waiting.
                let _ = reply.send(shard.purge_some_streams(&account));
            }
            Directive::Inherit(streams, _taken) => {
                for recovered in streams {
                    shard.inherit_or_warn(recovered);
                }
            }
            Directive::HandOver(sender) => {
                if shard.hand_over_streams() {
                    // The supervisor may already have received this from another shard.
                    let _ = sender.send(());
                }
            }
            Directive::StopStreams(sender) => {
                shard.shut_down_streams();
                self.mailbox.stop_streams_done = Some(sender);
            }
            Directive::ShutDown => {
                self.io.is_stopping = true;
                // First deliver what other shards have already pushed for the clients about to be
                // closed. That takes three drains of the incoming lanes: one to finish an
                // interrupted drain, one for the parcels that it was still waiting for, and one for
                // later arrivals.
                shard.set_budget(BUDGET_UNLIMITED);
                for _ in 0..3 {
                    self.io.drain_lanes();
                }
                self.io.shard.shut_down();
            }
        }
    }

    fn continue_query(&mut self, mut request: StatsRequest) {
        self.publishing = self.publishing.max(request.publishing());
        let has_more = request.add_page(&self.io.shard, |id| self.io.send_queue_of(id));
        // Exhaust the budget, because a page is a whole turn's work.
        self.io.shard.set_budget(0);
        if !has_more {
            return request.respond(&self.io.stats);
        }

        // Queue behind the other directives. If the mailbox is full, the monitor requests the rest.
        let directive = Directive::Query(request);
        let rejected = self.io.doorbells.try_send(self.io.id(), directive);
        if let Some(Directive::Query(request)) = rejected {
            request.respond(&self.io.stats);
        }
    }

    fn reload(&mut self, reload: Reload) {
        self.io.handshakes.set_policies(reload.listener_policies);
        self.io.shard.reload(Arc::clone(&reload.settings));
        self.migrations.adopt_early(&mut self.io);
        self.mailbox.unreported_reloads += 1;
        if let Some(acceptor) = &mut self.acceptor {
            let local_max = acceptor.limit_connections(reload.connections_max, &mut self.io.log);
            if let Some(max_clients) = local_max {
                self.io.shard.limit_clients(max_clients);
            }
        }
    }

    pub(super) fn report(&self, make_report: fn(ShardId) -> Report) {
        self.reports.send(make_report(self.io.id()));
    }

    /// Sends the reports for directives that have just completed.
    pub(super) fn send_pending_reports(&mut self) {
        let shard = &self.io.shard;
        if self.mailbox.stop_streams_done.is_some()
            && !shard.has_open_parcels()
            && !shard.has_moving_streams()
        {
            self.mailbox.stop_streams_done = None;
        }

        // A reload is done once all resulting subscription announcements have been pushed to the
        // other shards.
        if self.mailbox.unreported_reloads > 0
            && shard.may_send()
            && !shard.is_reloading()
            && !shard.has_open_parcels()
        {
            if shard.is_revalidating() {
                self.mailbox.owes_revalidated = true;
                self.report(Report::Revalidating);
            }
            for _ in 0..std::mem::take(&mut self.mailbox.unreported_reloads) {
                self.report(Report::Reloaded);
            }
        }
        if self.mailbox.owes_revalidated && !shard.is_revalidating() {
            self.mailbox.owes_revalidated = false;
            self.report(Report::Revalidated);
        }

        // The listeners are closed once the kernel has reported the last accepted connection.
        let acceptor = self.acceptor.as_ref();
        if self.mailbox.owes_stopped_accepting && acceptor.is_some_and(Acceptor::has_stopped) {
            self.mailbox.owes_stopped_accepting = false;
            self.report(Report::StoppedAccepting);
        }
    }
}

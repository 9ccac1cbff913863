//! Executes directives (commands) from the supervisor (the main thread) and the acceptor, and sends
//! the shard's reports. *Control path.*

use super::Pump;
use super::uncounted;
use crate::acceptor::Acceptor;
use crate::directive::{Directive, Reload, Report};
use crate::doorbell::Directives;
use std::convert::Infallible;
use std::sync::Arc;
use std::sync::mpsc::Sender;
use trunkline_base::ids::ShardId;
use trunkline_base::limits::BUDGET_UNLIMITED;
use trunkline_shards::shard::Shard;

/// Maximum number of directives handled per turn.
const DIRECTIVES_MAX: usize = 16;

/// A shard's incoming directives, and the reports that it owes for them.
#[derive(Debug)]
pub(super) struct Mailbox {
    directives: Directives,
    /// Whether the mailbox may hold unhandled directives.
    has_more: bool,
    /// The number of reloads not yet reported as done.
    reloads_owed: u32,
    /// Whether the supervisor is still waiting for [`Report::StoppedAccepting`].
    owes_closed_doors: bool,
    /// Dropping this signals to the supervisor that [`Directive::StopStreams`] is done.
    stopping_streams: Option<Sender<Infallible>>,
}

impl Mailbox {
    pub(super) fn new(directives: Directives) -> Mailbox {
        Mailbox {
            directives,
            has_more: false,
            reloads_owed: 0,
            owes_closed_doors: false,
            stopping_streams: None,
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
        if !self.mailbox.has_more && !self.io.bells.has_mail(id) {
            return false;
        }
        self.io.bells.clear_mail(id);
        self.mailbox.has_more = true;
        for _ in 0..DIRECTIVES_MAX {
            let Some(directive) = self.mailbox.directives.take() else {
                self.mailbox.has_more = false;
                break;
            };
            self.follow(directive);
            if self.io.shard.budget().is_spent() {
                break;
            }
        }
        true
    }

    fn follow(&mut self, directive: Directive) {
        if directive.has_socket() {
            self.change_to_ring();
        }
        let shard = &mut self.io.shard;
        match directive {
            Directive::Adopt(arrival) => self.newcomers.push_back(arrival),
            Directive::Place(accepted) => {
                if let Some(acceptor) = &mut self.acceptor {
                    let policy = self.io.handshakes.policy(accepted.listener);
                    let has_tls = policy.tls.is_some() && accepted.relayed.is_none();
                    let arrival = acceptor.take(accepted, has_tls, self.io.now, &mut self.io.log);
                    self.newcomers.extend(arrival);
                    if let Some(failure) = acceptor.take_failure() {
                        shard.count_failure_of_server(failure);
                    }
                }
            }
            Directive::Checked(id, result) => shard.checked(id, result),
            Directive::Unchecked(id) => shard.unchecked(id),
            Directive::Stored(done) => self.take_stored(done),
            Directive::Reload(reload) => self.reload(*reload),
            Directive::KeepAtMost(most) => shard.keep_at_most(most),
            Directive::Accept => {
                if let Some(acceptor) = &mut self.acceptor {
                    acceptor.arm(&mut self.io.driver);
                }
            }
            Directive::StopAccepting => {
                if let Some(acceptor) = &mut self.acceptor {
                    acceptor.stop(&mut self.io.driver);
                    self.mailbox.owes_closed_doors = true;
                }
            }
            Directive::Host(socket, account) => uncounted::host(&mut self.io, socket, account),
            Directive::Link(link) => uncounted::link(&mut self.io, *link, Shard::adopt_link),
            Directive::ReplicaLink(link) => {
                uncounted::link(&mut self.io, *link, Shard::adopt_replica_link)
            }
            Directive::Order(number, order) => shard.follow_link_order(number, &order),
            Directive::Run(request) => (request.reply)(shard.run(&request.command)),
            Directive::Move(request) => self.moving.begin(&mut self.io, request),
            Directive::TakeOver(connection) => self.moving.take_over(&mut self.io, *connection),
            Directive::Complete(rest) => shard.complete_move(rest),
            Directive::Answer(request) => {
                (request.reply)(shard.answer(&request.survey_query), &self.io.pulse);
                // Exhaust the budget: a page is a whole turn's work, and the next one may already
                // be requested.
                shard.grant(0);
            }
            Directive::Call(call) => (call.0)(shard),
            Directive::SignOfLife => self.report(Report::Alive),
            Directive::LameDuck => shard.enter_lame_duck(),
            Directive::PurgeAccount(account, reply) => {
                // The requester may have stopped waiting.
                let _ = reply.send(shard.purge_some_streams(&account));
            }
            Directive::Inherit(streams, _taken) => {
                for inherited in streams {
                    shard.inherit_or_warn(inherited);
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
                self.mailbox.stopping_streams = Some(sender);
            }
            Directive::ShutDown => {
                self.io.is_stopping = true;
                // First deliver what other shards have already pushed for the clients about to be
                // closed. That takes three drains of the incoming lanes: one to finish an
                // interrupted drain, one for the parcels that it was still waiting for, and one for
                // later arrivals.
                shard.grant(BUDGET_UNLIMITED);
                for _ in 0..3 {
                    self.io.drain_lanes();
                }
                self.io.shard.shut_down();
            }
        }
    }

    fn reload(&mut self, reload: Reload) {
        self.io.handshakes.set_policies(reload.listener_policies);
        self.io.shard.reload(Arc::clone(&reload.settings));
        self.moving.take_over_early(&mut self.io);
        self.mailbox.reloads_owed += 1;
        if let Some(acceptor) = &mut self.acceptor {
            let own = acceptor.limit_connections(reload.connections_max, &mut self.io.log);
            if let Some(most) = own {
                self.io.shard.keep_at_most(most);
            }
        }
    }

    pub(super) fn report(&self, what: fn(ShardId) -> Report) {
        self.reports.send(what(self.io.id()));
    }

    /// Sends the reports for directives that have just completed.
    pub(super) fn send_owed_reports(&mut self) {
        // A reload is done once all resulting subscription announcements have been pushed to the
        // other shards.
        let shard = &self.io.shard;
        let is_waiting = || shard.is_reloading() || shard.has_open_parcels();
        if self.mailbox.stopping_streams.is_some()
            && !shard.has_open_parcels()
            && !shard.has_moving_streams()
        {
            self.mailbox.stopping_streams = None;
        }
        if self.mailbox.reloads_owed > 0 && shard.may_send() && !is_waiting() {
            for _ in 0..std::mem::take(&mut self.mailbox.reloads_owed) {
                self.report(Report::Reloaded);
            }
        }
        // The listeners are closed once the kernel has reported the last accepted connection.
        let acceptor = self.acceptor.as_ref();
        if self.mailbox.owes_closed_doors && acceptor.is_some_and(Acceptor::has_stopped) {
            self.mailbox.owes_closed_doors = false;
            self.report(Report::StoppedAccepting);
        }
    }
}

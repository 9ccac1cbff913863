//! Commands and queries from the system services to a shard, excluding monitoring queries. *Control
//! path, between the steps of a turn.*

use super::sessions::Sessions;
use super::slots::Slots;
use crate::session::close::CloseReason;
use crate::session::description::ClientView;
use crate::session::route::RemoteSubscription;
use crate::session::settings::Settings;
use std::time::Duration;
use trunkline_base::cold::SortCold;
use trunkline_base::ids::{AccountId, ClientNumber, ConnectionId};
use trunkline_base::log::Level;
use trunkline_configuration::model;
use trunkline_routing::auth::{Explanation, Operation};

/// A command or query for a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Close this client or leaf node.
    Kick(ClientNumber),
    /// Send a lame duck `INFO` to this client.
    LameDuck(ClientNumber),
    /// Get this client's permissions.
    Permissions(ClientNumber),
    /// Explain why this client may or may not perform an operation.
    Explain(ClientNumber, Operation),
    /// Check which of these subjects in the system account have subscribers.
    HasSubscribers(Vec<Box<[u8]>>),
    /// List the newest clients of an account, up to the given number.
    Newest(AccountId, usize),
    /// Close this client if its account has too many connections.
    EnforceLimits(ConnectionId),
    /// Like `Newest`, for leaf nodes. `EnforceLeafLimits` likewise corresponds to `EnforceLimits`.
    NewestLeafs(AccountId, usize),
    EnforceLeafLimits(ConnectionId),
    /// Start a flush of every route, which confirms that the remote server has all current
    /// subscriptions.
    FlushRoutes,
    /// List one page of the subscriptions behind a link. The number is the page's start index,
    /// which is 0 for the first page.
    RouteSubscriptions(ClientNumber, u32),
}

/// The response to a [`Command`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum CommandResponse {
    /// The client is not on this shard.
    NoSuchClient,
    Done,
    /// The client does not accept `INFO` updates.
    NotReady,
    Permissions {
        /// `None` allows everything.
        allowed: Option<model::Permissions>,
        /// When the user JWT expires, as time since the Unix epoch.
        expires_at: Option<Duration>,
    },
    Explained(Box<Explanation>),
    /// One flag per subject.
    HasSubscribers(Vec<bool>),
    Clients(Vec<(ClientNumber, ConnectionId)>),
    /// For each link, the value of `RouteRecord::flushed` at which its flush is complete.
    Flushing(Vec<(ClientNumber, u64)>),
    /// One page, and the start of the next if there is one.
    RouteSubscriptions(Vec<RemoteSubscription>, Option<u32>),
}

impl Sessions {
    pub(super) fn run_command(&mut self, command: &Command) -> CommandResponse {
        let response = match command {
            Command::Kick(number) => {
                match self.find_client_or_leaf(*number).map(|client| client.id()) {
                    Some(id) => {
                        self.close(id, CloseReason::Kicked);
                        CommandResponse::Done
                    }
                    None => CommandResponse::NoSuchClient,
                }
            }
            Command::LameDuck(number) => {
                match self.find_client(*number).map(|client| client.id()) {
                    Some(id) => self.send_lame_duck_info(id),
                    None => CommandResponse::NoSuchClient,
                }
            }
            Command::Permissions(number) => match self.find_client_or_leaf(*number) {
                Some(client) => CommandResponse::Permissions {
                    allowed: client.permissions().cloned(),
                    expires_at: client.identity().expires_at(),
                },
                None => CommandResponse::NoSuchClient,
            },
            Command::Explain(number, operation) => self
                .find_client(*number)
                .and_then(|client| explain_operation(client, &self.settings, operation))
                .unwrap_or(CommandResponse::NoSuchClient),
            Command::Newest(account, count) => {
                CommandResponse::Clients(newest_clients(&self.slots, *account, *count))
            }
            Command::EnforceLimits(id) => {
                self.close_if_surplus(*id);
                CommandResponse::Done
            }
            Command::NewestLeafs(account, max) => {
                CommandResponse::Clients(self.newest_leafs(*account, *max))
            }
            Command::EnforceLeafLimits(id) => {
                self.step(*id, |session, context| {
                    session.enforce_limits(context).map(|_| ())
                });
                CommandResponse::Done
            }
            Command::FlushRoutes => CommandResponse::Flushing(self.flush_routes()),
            Command::RouteSubscriptions(number, from) => {
                let (page, next) = self.route_subscriptions(*number, *from);
                CommandResponse::RouteSubscriptions(page, next)
            }
            Command::HasSubscribers(subjects) => {
                let system = self.settings.system;
                let has_subscriber = |subject: &[u8]| {
                    system.is_some_and(|system| self.router.has_interest(system, subject))
                };
                CommandResponse::HasSubscribers(
                    subjects
                        .iter()
                        .map(AsRef::as_ref)
                        .map(has_subscriber)
                        .collect(),
                )
            }
        };
        self.settle();
        response
    }

    fn close_if_surplus(&mut self, id: ConnectionId) {
        let Some(client) = self.slots.client(id) else {
            return;
        };
        let account = self.settings.accounts.get(client.account());
        if let Some(account) = account.filter(|account| account.excess_clients() > 0) {
            let text = "maximum account active connections exceeded";
            let key = format!("{text} - Account:{}", account.name);
            let line = client.log_line(text);
            let context = self.context();
            context
                .log
                .add_rate_limited(context.now, Level::Error, &key, line);
            self.close(id, CloseReason::MaximumAccountConnectionsExceeded);
        }
    }

    fn send_lame_duck_info(&mut self, id: ConnectionId) -> CommandResponse {
        let mut info = self.settings.info.clone();
        info.ldm = true;
        let mut was_sent = false;
        self.step(id, |session, context| {
            was_sent = session.send_info(&info, context);
            Ok(())
        });
        if !was_sent {
            return CommandResponse::NotReady;
        }
        if let Some(client) = self.slots.client(id) {
            let text = "Sending Lame Duck Mode info to client";
            self.log.debug(|| client.log_line(text));
        }
        CommandResponse::Done
    }

    fn find_client_or_leaf(&self, number: ClientNumber) -> Option<ClientView<'_>> {
        self.find_client(number).or_else(|| self.find_leaf(number))
    }

    pub(super) fn find_client(&self, number: ClientNumber) -> Option<ClientView<'_>> {
        self.slots
            .clients()
            .find(|client| client.number() == number)
    }
}

fn newest_clients(
    slots: &Slots,
    account: AccountId,
    count: usize,
) -> Vec<(ClientNumber, ConnectionId)> {
    let clients = slots.clients().filter(|client| client.account() == account);
    let mut entries: Vec<_> = clients
        .map(|client| (client.number(), client.id()))
        .collect();
    entries.sort_cold_by_key(|(number, _)| std::cmp::Reverse(*number));
    entries.truncate(count);
    entries
}

fn explain_operation(
    client: ClientView<'_>,
    settings: &Settings,
    operation: &Operation,
) -> Option<CommandResponse> {
    let account = settings.accounts.get(client.account())?;
    let explanation = crate::grants::explain(
        client.identity(),
        account,
        &settings.accounts,
        &settings.options,
        operation,
    );
    Some(CommandResponse::Explained(Box::new(explanation)))
}

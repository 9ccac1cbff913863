//! Commands and queries from the system services to a shard, excluding monitoring queries. *Control
//! path, between the steps of a turn.*

use super::Shard;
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

impl Shard {
    /// Executes a command or query from the system services.
    pub fn run_command(&mut self, command: &Command) -> CommandResponse {
        let response = self.execute(command);
        self.settle();
        response.unwrap_or(CommandResponse::NoSuchClient)
    }

    /// Returns `None` if the command's client is not on this shard.
    fn execute(&mut self, command: &Command) -> Option<CommandResponse> {
        let response = match command {
            Command::Kick(number) => {
                let id = self.find_client_or_leaf(*number)?.id();
                self.connections
                    .close(&mut self.common, id, CloseReason::Kicked);
                CommandResponse::Done
            }
            Command::LameDuck(number) => {
                let id = self.connections.sessions.find_client(*number)?.id();
                self.send_lame_duck_info(id)
            }
            Command::Permissions(number) => {
                let client = self.find_client_or_leaf(*number)?;
                CommandResponse::Permissions {
                    allowed: client.permissions().cloned(),
                    expires_at: client.identity().expires_at(),
                }
            }
            Command::Explain(number, operation) => {
                let client = self.connections.sessions.find_client(*number)?;
                let explanation = explain(client, &self.common.settings, operation)?;
                CommandResponse::Explained(Box::new(explanation))
            }
            Command::Newest(account, count) => {
                let clients = (self.connections.sessions.clients())
                    .filter(|client| client.account() == *account)
                    .map(|client| (client.number(), client.id()));
                newest(clients.collect(), *count)
            }
            Command::EnforceLimits(id) => {
                self.close_if_surplus(*id);
                CommandResponse::Done
            }
            Command::NewestLeafs(account, count) => newest(self.leafs_of(*account), *count),
            Command::EnforceLeafLimits(id) => {
                let common = &mut self.common;
                self.connections.step(common, *id, |session, context| {
                    session.enforce_limits(context)
                });
                CommandResponse::Done
            }
            Command::FlushRoutes => CommandResponse::Flushing(self.flush_routes()),
            Command::RouteSubscriptions(number, from) => {
                let (page, next) = self.route_subscriptions(*number, *from);
                CommandResponse::RouteSubscriptions(page, next)
            }
            Command::HasSubscribers(subjects) => {
                let system = self.common.settings.system;
                let router = &mut self.common.router;
                let flags = subjects.iter().map(|subject| {
                    system.is_some_and(|system| router.has_interest(system, subject))
                });
                CommandResponse::HasSubscribers(flags.collect())
            }
        };
        Some(response)
    }

    fn close_if_surplus(&mut self, id: ConnectionId) {
        let common = &mut self.common;
        if let Some(client) = self.connections.sessions.client(id)
            && let Some(account) = common.settings.accounts.get(client.account())
            && account.excess_clients() > 0
        {
            // The text and the key are those of `ConnectedUser::reject_over_account_limit`, so that
            // both share one rate limit.
            let text = "maximum account active connections exceeded";
            let key = format!("{text} - Account:{}", account.name);
            let log = &mut common.log;
            log.add_rate_limited(common.now, Level::Error, &key, client.log_line(text));

            let reason = CloseReason::MaximumAccountConnectionsExceeded;
            self.connections.close(common, id, reason);
        }
    }

    fn send_lame_duck_info(&mut self, id: ConnectionId) -> CommandResponse {
        let common = &mut self.common;
        let mut info = common.settings.info.clone();
        info.ldm = true;

        let was_sent = self.connections.step(common, id, |session, context| {
            Ok(session.send_info(&info, context))
        });
        if was_sent != Some(true) {
            return CommandResponse::NotReady;
        }

        if let Some(client) = self.connections.sessions.client(id) {
            let text = "Sending Lame Duck Mode info to client";
            common.log.debug(|| client.log_line(text));
        }
        CommandResponse::Done
    }

    fn find_client_or_leaf(&self, number: ClientNumber) -> Option<ClientView<'_>> {
        let client = self.connections.sessions.find_client(number);
        client.or_else(|| self.find_edge(number)?.describe_leaf())
    }
}

/// Lists the `count` newest of some clients or leaf nodes.
fn newest(mut clients: Vec<(ClientNumber, ConnectionId)>, count: usize) -> CommandResponse {
    clients.sort_cold_by_key(|(number, _)| std::cmp::Reverse(*number));
    clients.truncate(count);
    CommandResponse::Clients(clients)
}

fn explain(
    client: ClientView<'_>,
    settings: &Settings,
    operation: &Operation,
) -> Option<Explanation> {
    Some(crate::grants::explain(
        client.identity(),
        settings.accounts.get(client.account())?,
        &settings.accounts,
        &settings.options,
        operation,
    ))
}

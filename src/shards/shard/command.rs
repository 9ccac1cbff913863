//! Commands and queries from the system services to a shard, excluding monitoring queries. *Control
//! path, between the steps of a turn.*

use super::sessions::Sessions;
use super::slots::Slots;
use crate::session::close::CloseReason;
use crate::session::description::Description;
use crate::session::route::{RemoteSubscription, RouteRecord};
use crate::session::settings::Settings;
use std::time::Duration;
use trunkline_base::cold::SortCold;
use trunkline_base::ids::{AccountId, ClientNumber, ConnectionId};
use trunkline_base::log::Level;
use trunkline_configuration::model;
use trunkline_routing::auth::{Explanation, Operation};
use trunkline_routing::links::Family;

/// A command or query for a shard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Command {
    /// Close this client or leaf node.
    Kick(ClientNumber),
    /// Send a lame duck `INFO` to this client.
    Warn(ClientNumber),
    /// Get this client's permissions.
    Permissions(ClientNumber),
    /// Explain why this client may or may not perform an operation.
    Explain(ClientNumber, Operation),
    /// Check which of these subjects in the system account have subscribers.
    Wanted(Vec<Box<[u8]>>),
    /// List the newest clients of an account, up to the given number.
    Newest(AccountId, usize),
    /// Close this client if its account has too many connections.
    KeepToLimits(ConnectionId),
    /// Like `Newest`, for leaf nodes. `EnforceLeafLimits` likewise corresponds to `EnforceLimits`.
    NewestLeafs(AccountId, usize),
    KeepLeafToLimits(ConnectionId),
    /// List the shard's routes.
    Routes,
    /// Start a flush of every route, which confirms that the remote server has all current
    /// subscriptions.
    FlushRoutes,
    /// List one page of the subscriptions behind a link. The number is the page's start index,
    /// which is 0 for the first page.
    RouteSubscriptions(ClientNumber, u32),
}

/// The response to a [`Command`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The client is not on this shard.
    NoSuchClient,
    Done,
    /// The client does not accept `INFO` updates.
    NotReady,
    Permissions {
        /// `None` allows everything.
        allowed: Option<model::Permissions>,
        /// When the user JWT expires, as time since the Unix epoch.
        until: Option<Duration>,
    },
    Explained(Box<Explanation>),
    /// One flag per subject.
    Wanted(Vec<bool>),
    Clients(Vec<(ClientNumber, ConnectionId)>),
    /// The shard's routes, and the final records of those that have just moved away.
    Routes(Vec<RouteRecord>, Vec<RouteRecord>),
    /// For each link, the value of [`RouteRecord::flushed`] at which its flush is complete.
    Flushing(Vec<(ClientNumber, u64)>),
    /// One page, and the start of the next if there is one.
    RouteSubscriptions(Vec<RemoteSubscription>, Option<u32>),
}

impl Sessions {
    pub(super) fn run(&mut self, command: &Command) -> Outcome {
        let outcome = match command {
            Command::Kick(number) => match self.numbered_or_leaf(*number).map(|client| client.id())
            {
                Some(id) => {
                    self.close(id, CloseReason::Kicked);
                    Outcome::Done
                }
                None => Outcome::NoSuchClient,
            },
            Command::Warn(number) => match self.numbered(*number).map(|client| client.id()) {
                Some(id) => self.warn(id),
                None => Outcome::NoSuchClient,
            },
            Command::Permissions(number) => match self.numbered_or_leaf(*number) {
                Some(client) => Outcome::Permissions {
                    allowed: client.permissions().cloned(),
                    until: client.identity().ends_at(),
                },
                None => Outcome::NoSuchClient,
            },
            Command::Explain(number, operation) => self
                .numbered(*number)
                .and_then(|client| explained(client, &self.settings, operation))
                .unwrap_or(Outcome::NoSuchClient),
            Command::Newest(account, count) => {
                Outcome::Clients(newest(&self.slots, *account, *count))
            }
            Command::KeepToLimits(id) => {
                self.close_if_surplus(*id);
                Outcome::Done
            }
            Command::NewestLeafs(account, max) => {
                Outcome::Clients(self.newest_leafs(*account, *max))
            }
            Command::KeepLeafToLimits(id) => {
                self.step(*id, |session, context| {
                    session.enforce_limits(context).map(|_| ())
                });
                Outcome::Done
            }
            Command::FlushRoutes => Outcome::Flushing(self.flush_routes()),
            Command::Routes => {
                let left = self.links_just_left(Family::Routes);
                Outcome::Routes(self.route_records(), left.cloned().collect())
            }
            Command::RouteSubscriptions(number, from) => {
                let (page, next) = self.route_subscriptions(*number, *from);
                Outcome::RouteSubscriptions(page, next)
            }
            Command::Wanted(subjects) => {
                let system = self.settings.system;
                let is_wanted = |subject: &[u8]| {
                    system.is_some_and(|system| self.router.is_wanted(system, subject))
                };
                Outcome::Wanted(subjects.iter().map(AsRef::as_ref).map(is_wanted).collect())
            }
        };
        self.settle();
        outcome
    }

    fn close_if_surplus(&mut self, id: ConnectionId) {
        let Some(client) = self.slots.client(id) else {
            return;
        };
        let account = self.settings.accounts.get(client.account());
        if let Some(account) = account.filter(|account| account.surplus() > 0) {
            let text = "maximum account active connections exceeded";
            let key = format!("{text} - Account:{}", account.name);
            let line = client.line(text);
            let context = self.context();
            context
                .log
                .add_rate_limited(context.now, Level::Error, &key, line);
            self.close(id, CloseReason::MaximumAccountConnectionsExceeded);
        }
    }

    fn warn(&mut self, id: ConnectionId) -> Outcome {
        let mut info = self.settings.info.clone();
        info.ldm = true;
        let mut was_told = false;
        self.step(id, |session, context| {
            was_told = session.send_info(&info, context);
            Ok(())
        });
        if !was_told {
            return Outcome::NotReady;
        }
        if let Some(client) = self.slots.client(id) {
            let text = "Sending Lame Duck Mode info to client";
            self.log.debug(|| client.line(text));
        }
        Outcome::Done
    }

    fn numbered_or_leaf(&self, number: ClientNumber) -> Option<Description<'_>> {
        self.numbered(number).or_else(|| self.numbered_leaf(number))
    }

    pub(super) fn numbered(&self, number: ClientNumber) -> Option<Description<'_>> {
        self.slots
            .clients()
            .find(|client| client.number() == number)
    }
}

fn newest(slots: &Slots, account: AccountId, count: usize) -> Vec<(ClientNumber, ConnectionId)> {
    let clients = slots.clients().filter(|client| client.account() == account);
    let mut all: Vec<_> = clients
        .map(|client| (client.number(), client.id()))
        .collect();
    all.sort_cold_by_key(|(number, _)| std::cmp::Reverse(*number));
    all.truncate(count);
    all
}

fn explained(
    client: Description<'_>,
    settings: &Settings,
    operation: &Operation,
) -> Option<Outcome> {
    let account = settings.accounts.get(client.account())?;
    let explanation = crate::grants::explain(
        client.identity(),
        account,
        &settings.accounts,
        &settings.options,
        operation,
    );
    Some(Outcome::Explained(Box::new(explanation)))
}

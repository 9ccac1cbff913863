//! Provides the monitoring pages to the services of the system account.
//!
//! Invariant: the HTTP pages and these responses come from the same code. The responses are compact
//! JSON.

use super::context::MonitorContext;
use super::go_json::{compact, pretty};
use super::pages::accounts::{self, AccountStat};
use super::query::Query;
use super::reply::{NOT_LEADER, Rejection};
use super::server_state::ServerState;
use super::{own_fields, pages};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use trunkline_base::clock::MonoTime;
use trunkline_base::cold::SortCold;
use trunkline_base::ids::{AccountId, ClientNumber, ConnectionId, ShardId};
use trunkline_jetstream::host::PurgeProgress;
use trunkline_routing::links::{LinkFamily, LinkKind};
use trunkline_shards::session::session_move::{MoveError, MoveTarget};
use trunkline_shards::shard::command::{Command, CommandResponse};
use trunkline_shards::shard::stats::{EdgeDetail, EdgeFilter, SubscriptionFilter};

/// A monitoring page that is also available in the system account.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Page {
    Accountz,
    Connz,
    Expvarz,
    Gatewayz,
    Healthz,
    Ipqueuesz,
    Jsz,
    Leafz,
    Raftz,
    Routez,
    Subsz,
    Varz,
}

impl Page {
    fn path(self) -> &'static str {
        match self {
            Page::Accountz => "/accountz",
            Page::Connz => "/connz",
            Page::Expvarz => "/debug/vars",
            Page::Gatewayz => "/gatewayz",
            Page::Healthz => "/healthz",
            Page::Ipqueuesz => "/ipqueuesz",
            Page::Jsz => "/jsz",
            Page::Leafz => "/leafz",
            Page::Raftz => "/raftz",
            Page::Routez => "/routez",
            Page::Subsz => "/subsz",
            Page::Varz => "/varz",
        }
    }
}

impl MonitorContext {
    /// The server's state when this context was created.
    pub fn server_state(&self) -> &ServerState {
        &self.server_state
    }

    /// The time since startup, on the shards' clock.
    pub fn clock(&self) -> MonoTime {
        self.server_state.clock.now()
    }

    /// Renders a page for the given arguments. Returns `None` if another server should respond
    /// instead.
    ///
    /// # Errors
    /// nats-server's error message.
    pub async fn render_page(
        self: &Rc<MonitorContext>,
        page: Page,
        arguments: &BTreeMap<&'static str, Vec<String>>,
    ) -> Result<Option<Vec<u8>>, String> {
        let query = Query::from_arguments(arguments);
        match page {
            // nats-server responds to this request with an empty map, although its HTTP page
            // returns an error.
            Page::Raftz if !self.server_state.options.is_replicated() => Ok(Some(b"{}".to_vec())),
            Page::Connz
                if query.text("acc").is_empty() && pages::subject_filter(&query).is_some() =>
            {
                Err("filter by subject only valid with account filtering".to_owned())
            }
            Page::Healthz => pages::health(self, &query)
                .await
                .map(Some)
                .map_err(error_text),
            _ => match pages::page(pages::PAGES, page.path(), self, &query).await {
                Ok(reply) => Ok(Some(compact(&reply.body))),
                Err(Rejection::NotLeader) => Ok(None),
                Err(rejection) => Err(error_text(rejection)),
            },
        }
    }

    /// The full details of an account.
    ///
    /// # Errors
    /// nats-server's message, if there is no such account.
    pub async fn account_details(&self, name: &str) -> Result<Vec<u8>, String> {
        let detail = accounts::detail(self, name).await.map_err(error_text)?;
        Ok(serde_json::to_vec(&detail).unwrap_or_default())
    }

    /// The streams of an account.
    ///
    /// # Errors
    /// nats-server's message, if there is no such account or it has no JetStream.
    pub async fn account_streams(
        &self,
        account: &str,
        arguments: &BTreeMap<&'static str, Vec<String>>,
    ) -> Result<Vec<u8>, String> {
        let query = Query::from_arguments(arguments);
        let detail = pages::jsz::account_detail(self, account, &query).await;
        let page = pretty(&detail.map_err(error_text)?);
        let page = own_fields::strip_if_strict(self, Page::Jsz.path(), &query, page);
        Ok(compact(&page.map_err(error_text)?))
    }

    /// The statistics of the named accounts as JSON, or of all accounts if `names` is empty.
    /// Returns `None` if there is nothing to report, in which case no response is sent.
    ///
    /// # Errors
    /// If a shard does not respond.
    pub async fn account_statistics(
        &self,
        names: &[String],
        with_unused: bool,
    ) -> Result<Option<Vec<u8>>, String> {
        let page = accounts::statistics(self, names, with_unused).await;
        let page = page.map_err(error_text)?;
        let should_respond = with_unused || !page.is_empty();
        Ok(should_respond.then(|| serde_json::to_vec(&page).unwrap_or_default()))
    }

    /// The statistics of each account in `account_ids` that exists.
    ///
    /// # Errors
    /// If a shard does not respond.
    pub async fn account_stats(
        &self,
        account_ids: &[AccountId],
    ) -> Result<Vec<(AccountId, AccountStat<'_>)>, String> {
        accounts::stats_by_id(self, account_ids)
            .await
            .map_err(error_text)
    }

    /// The statistics that the server publishes periodically.
    ///
    /// # Errors
    /// If a shard does not respond.
    pub async fn statistics(&self) -> Result<Vec<u8>, String> {
        let page = pages::statistics(self).await.map_err(error_text)?;
        Ok(serde_json::to_vec(&page).unwrap_or_default())
    }

    /// The number of matching subscriptions.
    ///
    /// # Errors
    /// If a shard does not respond.
    pub async fn count_subscriptions(&self, filter: SubscriptionFilter) -> Result<usize, String> {
        let filter = Arc::new(filter);
        let scan = self.collector.scan().await.map_err(error_text)?;
        let mut count = 0;
        for shard in self.collector.shards() {
            // Skip none and list none, since only the count is needed.
            let found = scan.subscriptions(shard, &filter, 0, 0).await;
            count += found.map_err(error_text)?.1;
        }

        let leaf_links = EdgeFilter {
            account: filter.account,
            detail: EdgeDetail::Listed,
            ..EdgeFilter::all(LinkFamily::Leafs)
        };
        let leaf_links = scan.edges(leaf_links).await.map_err(error_text)?;
        for leaf in &leaf_links {
            if leaf.link.info.kind() == LinkKind::Spoke {
                let all = leaf.subscriptions();
                count += all
                    .filter(|sub| filter.matches(&sub.pattern, &sub.queue))
                    .count();
            }
        }
        Ok(count)
    }

    /// Runs a command on the shard that owns the client.
    ///
    /// # Errors
    /// If a shard does not respond.
    pub async fn run_for_client(
        &self,
        client: ClientNumber,
        command: impl Fn(ClientNumber) -> Command,
    ) -> Result<CommandResponse, String> {
        for shard in self.shards_twice() {
            match self.collector.run(shard, command(client)).await {
                Ok(CommandResponse::NoSuchClient) => {}
                Ok(outcome) => return Ok(outcome),
                Err(rejection) => return Err(error_text(rejection)),
            }
        }
        Ok(CommandResponse::NoSuchClient)
    }

    /// Performs the next step of deleting all streams of an account.
    ///
    /// # Errors
    /// If the account's shard does not respond.
    pub async fn purge_step(&self, account: Arc<str>) -> Result<PurgeProgress, String> {
        self.collector.purge_step(account).await.map_err(error_text)
    }

    /// Closes the newest clients and leaf nodes of an account that exceeds its limits, at most
    /// `max` of each. Returns the number of connections that were selected for closing.
    ///
    /// # Errors
    /// If a shard does not respond.
    pub async fn close_surplus(&self, account: AccountId, max: u32) -> Result<usize, String> {
        let Some(state) = self.server_state.accounts.get(account) else {
            return Ok(0);
        };
        let clients = state.excess_clients().min(max) as usize;
        let leafs = state.excess_leafnodes().min(max) as usize;

        let list = Command::Newest(account, clients);
        let closed_clients = self
            .close_newest(list, clients, Command::EnforceLimits)
            .await?;
        let list = Command::NewestLeafs(account, leafs);
        let closed_leafs = self
            .close_newest(list, leafs, Command::EnforceLeafLimits)
            .await?;
        Ok(closed_clients + closed_leafs)
    }

    /// Runs `list_command` on every shard, and closes the newest `count` of the connections that it
    /// returns. Returns how many it selected.
    async fn close_newest(
        &self,
        list_command: Command,
        count: usize,
        close: fn(ConnectionId) -> Command,
    ) -> Result<usize, String> {
        if count == 0 {
            return Ok(0);
        }

        let mut newest = Vec::new();
        for shard in self.collector.shards() {
            let outcome = self.collector.run(shard, list_command.clone());
            if let CommandResponse::Clients(clients) = outcome.await.map_err(error_text)? {
                newest.extend(clients.into_iter().map(|(number, id)| (number, id, shard)));
            }
        }

        newest.sort_cold_by_key(|(number, ..)| std::cmp::Reverse(*number));
        newest.truncate(count);
        for (_, id, shard) in &newest {
            let outcome = self.collector.run(*shard, close(*id));
            outcome.await.map_err(error_text)?;
        }
        Ok(newest.len())
    }

    /// Waits until the other servers have received all of this server's current subscriptions.
    ///
    /// # Errors
    /// If a shard does not respond.
    pub async fn flush_links(&self) -> Result<(), String> {
        self.collector.flush_links().await.map_err(error_text)
    }

    /// Visits every shard twice, because a client that is being searched for may migrate to a shard
    /// that was already checked.
    fn shards_twice(&self) -> impl Iterator<Item = ShardId> + use<> {
        self.collector.shards().chain(self.collector.shards())
    }

    /// Migrates a client or a link to another shard.
    ///
    /// # Errors
    /// If the connection cannot be moved, or a shard does not respond.
    pub async fn move_connection(&self, target: MoveTarget, to: ShardId) -> Result<(), String> {
        for shard in self.shards_twice() {
            match self.collector.move_connection(shard, target, to).await {
                Ok(Err(MoveError::NoSuchClient)) => {}
                Ok(outcome) => return outcome.map_err(|error| error.to_string()),
                Err(rejection) => return Err(error_text(rejection)),
            }
        }
        Err(MoveError::NoSuchClient.to_string())
    }

    /// For each subject, whether it has subscribers in the system account.
    ///
    /// # Errors
    /// If the shard does not respond.
    pub async fn has_subscribers(&self, subjects: Vec<Box<[u8]>>) -> Result<Vec<bool>, String> {
        // Any shard will do, because each knows all subscriptions.
        let outcome = self
            .collector
            .run(ShardId(0), Command::HasSubscribers(subjects));
        match outcome.await.map_err(error_text)? {
            CommandResponse::HasSubscribers(subscribed) => Ok(subscribed),
            _ => Ok(Vec::new()),
        }
    }
}

pub fn error_text(rejection: Rejection) -> String {
    match rejection {
        Rejection::BadRequest(text) | Rejection::Unavailable(text) => text,
        Rejection::NotFound(text) => text.to_owned(),
        Rejection::NotLeader => NOT_LEADER.to_owned(),
    }
}

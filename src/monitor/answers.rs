//! Provides the monitoring pages to the services of the system account.
//!
//! Invariant: the HTTP pages and these responses come from the same code. The responses are compact
//! JSON.

use super::context::MonitorContext;
use super::go_json::{compact, pretty};
use super::pages::accounts::{self, AccountStat};
use super::query::Query;
use super::reply::{NOT_LEADER, Refusal};
use super::server_state::ServerState;
use super::{own_fields, pages};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use trunkline_base::clock::Now;
use trunkline_base::cold::SortCold;
use trunkline_base::ids::{AccountId, ClientNumber, ConnectionId, ShardId};
use trunkline_jetstream::host::Purging;
use trunkline_routing::links::{Family, LinkKind};
use trunkline_shards::session::session_move::{Immovable, Mover};
use trunkline_shards::shard::command::{Command, Outcome};
use trunkline_shards::shard::survey::{EdgeDetail, EdgeFilter, EdgeRecord, SubscriptionFilter};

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
    pub fn clock(&self) -> Now {
        self.server_state.clock.now()
    }

    /// Renders a page for the given arguments. Returns `None` if another server should respond
    /// instead.
    ///
    /// # Errors
    /// nats-server's error message.
    pub async fn answer_for(
        self: &Rc<MonitorContext>,
        page: Page,
        arguments: &BTreeMap<&'static str, Vec<String>>,
    ) -> Result<Option<Vec<u8>>, String> {
        let query = Query::of(arguments);
        match page {
            // nats-server responds to this request with an empty map, although its HTTP page
            // returns an error.
            Page::Raftz if !self.server_state.options.is_replicated() => Ok(Some(b"{}".to_vec())),
            Page::Connz
                if query.text("acc").is_empty() && pages::subject_filter(&query).is_some() =>
            {
                Err("filter by subject only valid with account filtering".to_owned())
            }
            Page::Healthz => pages::health(self, &query).await.map(Some).map_err(text_of),
            _ => match pages::page(pages::PAGES, page.path(), self, &query).await {
                Ok(reply) => Ok(Some(compact(&reply.body))),
                Err(Refusal::NotLeader) => Ok(None),
                Err(refusal) => Err(text_of(refusal)),
            },
        }
    }

    /// The full details of an account.
    ///
    /// # Errors
    /// nats-server's message, if there is no such account.
    pub async fn account_details(&self, name: &str) -> Result<Vec<u8>, String> {
        let detail = accounts::detail(self, name).await.map_err(text_of)?;
        Ok(serde_json::to_vec(&detail).unwrap_or_default())
    }

    /// The streams of an account.
    ///
    /// # Errors
    /// nats-server's message, if there is no such account or it has no JetStream.
    pub async fn streams_of(
        &self,
        account: &str,
        arguments: &BTreeMap<&'static str, Vec<String>>,
    ) -> Result<Vec<u8>, String> {
        let query = Query::of(arguments);
        let detail = pages::jsz::of_account(self, account, &query).await;
        let page = pretty(&detail.map_err(text_of)?);
        let page = own_fields::for_client(self, Page::Jsz.path(), &query, page);
        Ok(compact(&page.map_err(text_of)?))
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
        let page = page.map_err(text_of)?;
        let is_worth_it = with_unused || !page.is_empty();
        Ok(is_worth_it.then(|| serde_json::to_vec(&page).unwrap_or_default()))
    }

    /// The statistics of each account in `wanted` that exists.
    ///
    /// # Errors
    /// If a shard does not respond.
    pub async fn figures_of(
        &self,
        wanted: &[AccountId],
    ) -> Result<Vec<(AccountId, AccountStat<'_>)>, String> {
        accounts::figures(self, wanted).await.map_err(text_of)
    }

    /// The statistics that the server publishes periodically.
    ///
    /// # Errors
    /// If a shard does not respond.
    pub async fn statistics(&self) -> Result<Vec<u8>, String> {
        let page = pages::statistics(self).await.map_err(text_of)?;
        Ok(serde_json::to_vec(&page).unwrap_or_default())
    }

    /// The number of matching subscriptions.
    ///
    /// # Errors
    /// If a shard does not respond.
    pub async fn subscribers(&self, wanted: SubscriptionFilter) -> Result<usize, String> {
        let wanted = Arc::new(wanted);
        let scan = self.surveyor.scan().await.map_err(text_of)?;
        let mut count = 0;
        for shard in self.surveyor.shards() {
            // Skip none and list none, since only the count is needed.
            let found = scan.subscriptions(shard, &wanted, 0, 0).await;
            count += found.map_err(text_of)?.1;
        }
        let leafs = EdgeFilter {
            account: wanted.account,
            detail: EdgeDetail::Listed,
            ..EdgeFilter::all(Family::Leafs)
        };
        let leafs = scan.edges(leafs).await.map_err(text_of)?;
        let spokes = leafs
            .iter()
            .filter(|it| it.link.facts.kind() == LinkKind::Spoke);
        let theirs = spokes.flat_map(EdgeRecord::subscriptions);
        count += theirs
            .filter(|it| wanted.takes(&it.pattern, &it.queue))
            .count();
        Ok(count)
    }

    /// Runs a command on the shard that owns the client.
    ///
    /// # Errors
    /// If a shard does not respond.
    pub async fn run_for(
        &self,
        client: ClientNumber,
        command: impl Fn(ClientNumber) -> Command,
    ) -> Result<Outcome, String> {
        for shard in self.shards_twice() {
            match self.surveyor.run(shard, command(client)).await {
                Ok(Outcome::NoSuchClient) => {}
                Ok(outcome) => return Ok(outcome),
                Err(refusal) => return Err(text_of(refusal)),
            }
        }
        Ok(Outcome::NoSuchClient)
    }

    /// Performs the next step of deleting all streams of an account.
    ///
    /// # Errors
    /// If the account's shard does not respond.
    pub async fn purge_some(&self, account: Arc<str>) -> Result<Purging, String> {
        self.surveyor.purge_some(account).await.map_err(text_of)
    }

    /// Closes the newest clients and leaf nodes of an account that exceeds its limits, at most
    /// `max` of each. Returns the number of connections that were selected for closing.
    ///
    /// # Errors
    /// If a shard does not respond.
    pub async fn close_surplus(&self, account: AccountId, max: u32) -> Result<usize, String> {
        let of = self.server_state.accounts.get(account);
        let surplus = of.map_or([0; 2], |of| [of.surplus(), of.leaf_surplus()]);
        let [clients, leafs] = surplus.map(|count| count.min(max) as usize);
        let list = Command::Newest(account, clients);
        let closed = self
            .close_newest(list, clients, Command::KeepToLimits)
            .await?;
        let list = Command::NewestLeafs(account, leafs);
        Ok(closed
            + self
                .close_newest(list, leafs, Command::KeepLeafToLimits)
                .await?)
    }

    /// Runs `list_command` on every shard, and closes the newest `count` of the connections that it
    /// returns. Returns how many it selected.
    async fn close_newest(
        &self,
        list: Command,
        count: usize,
        close: fn(ConnectionId) -> Command,
    ) -> Result<usize, String> {
        let mut newest = Vec::new();
        for shard in self.surveyor.shards().filter(|_| count > 0) {
            let outcome = self.surveyor.run(shard, list.clone());
            if let Outcome::Clients(clients) = outcome.await.map_err(text_of)? {
                newest.extend(clients.into_iter().map(|(number, id)| (number, id, shard)));
            }
        }
        newest.sort_cold_by_key(|(number, ..)| std::cmp::Reverse(*number));
        newest.truncate(count);
        for (_, id, shard) in &newest {
            let outcome = self.surveyor.run(*shard, close(*id));
            outcome.await.map_err(text_of)?;
        }
        Ok(newest.len())
    }

    /// Waits until the other servers have received all of this server's current subscriptions.
    ///
    /// # Errors
    /// If a shard does not respond.
    pub async fn flush_links(&self) -> Result<(), String> {
        self.surveyor.flush_links().await.map_err(text_of)
    }

    /// Visits every shard twice, because a client that is being searched for may migrate to a shard
    /// that was already checked.
    fn shards_twice(&self) -> impl Iterator<Item = ShardId> + use<> {
        self.surveyor.shards().chain(self.surveyor.shards())
    }

    /// Migrates a client or a link to another shard.
    ///
    /// # Errors
    /// If the connection cannot be moved, or a shard does not respond.
    pub async fn move_connection(&self, mover: Mover, to: ShardId) -> Result<(), String> {
        for shard in self.shards_twice() {
            match self.surveyor.relocate(shard, mover, to).await {
                Ok(Err(Immovable::NoSuchClient)) => {}
                Ok(outcome) => return outcome.map_err(|why| why.to_string()),
                Err(refusal) => return Err(text_of(refusal)),
            }
        }
        Err(Immovable::NoSuchClient.to_string())
    }

    /// For each subject, whether it has subscribers in the system account.
    ///
    /// # Errors
    /// If the shard does not respond.
    pub async fn wanted(&self, subjects: Vec<Box<[u8]>>) -> Result<Vec<bool>, String> {
        // Any shard will do, because each knows all subscriptions.
        let outcome = self.surveyor.run(ShardId(0), Command::Wanted(subjects));
        match outcome.await.map_err(text_of)? {
            Outcome::Wanted(wanted) => Ok(wanted),
            _ => Ok(Vec::new()),
        }
    }
}

pub fn text_of(refusal: Refusal) -> String {
    match refusal {
        Refusal::Bad(text) | Refusal::Unavailable(text) => text,
        Refusal::NotFound(text) => text.to_owned(),
        Refusal::NotLeader => NOT_LEADER.to_owned(),
    }
}

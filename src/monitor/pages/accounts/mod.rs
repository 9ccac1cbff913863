//! `/accountz` and `/accstatz`: the configuration and the statistics of accounts.
//!
//! The statistics are sums over open and closed connections. No per-account counter is updated for
//! each message.

mod detail;
mod mapped;

use crate::context::MonitorContext;
use crate::go_json::{Time, pretty};
use crate::query::Query;
use crate::reply::{JSON, Refusal, Reply};
use crate::surveyor::{AccountTotals, PerAccount};
use detail::AccountDetail;
use serde::Serialize;
use trunkline_base::ids::AccountId;
use trunkline_routing::links::Family;
use trunkline_routing::router::Traffic;

pub(super) async fn accountz(context: &MonitorContext, query: &Query) -> Result<Reply, Refusal> {
    let mut page = Accountz {
        server_id: &context.server_state.info.server_id,
        now: Time(context.now()),
        system_account: context.system_account(),
        accounts: Vec::new(),
        account_detail: None,
    };
    let name = query.text("acc");
    if name.is_empty() {
        let names = context.accounts().map(|(_, account)| account.name.as_str());
        page.accounts = names.collect();
    } else {
        page.account_detail = Some(detail(context, name).await?);
    }
    Ok(Reply::page(JSON, pretty(&page)))
}

/// All details of an account.
pub(crate) async fn detail<'a>(
    context: &'a MonitorContext,
    name: &str,
) -> Result<AccountDetail<'a>, Refusal> {
    let Some((id, account)) = context.account_named(name) else {
        return Err(Refusal::Bad(format!("Account {name} does not exist")));
    };
    let figures = context.surveyor.scan().await?.accounts().await?.of(id);
    Ok(AccountDetail::new(context, id, account, &figures))
}

pub(super) async fn accstatz(context: &MonitorContext, query: &Query) -> Result<Reply, Refusal> {
    let with_unused = query.boolean("unused")?;
    let page = statistics(context, &[], with_unused).await?;
    Ok(Reply::page(JSON, pretty(&page)))
}

/// The statistics of the named accounts, or of all accounts if `names` is empty.
pub(crate) async fn statistics<'a>(
    context: &'a MonitorContext,
    names: &[String],
    with_unused: bool,
) -> Result<Accstatz<'a>, Refusal> {
    let figures = context.surveyor.scan().await?.accounts().await?;
    let mut page = Accstatz::new(context, &figures, with_unused);
    if !names.is_empty() {
        let is_wanted = |stat: &AccountStat<'_>| names.iter().any(|name| name == stat.acc);
        page.account_statz.retain(is_wanted);
    }
    Ok(page)
}

/// The statistics of the accounts in `wanted`.
pub(crate) async fn figures<'a>(
    context: &'a MonitorContext,
    wanted: &[AccountId],
) -> Result<Vec<(AccountId, AccountStat<'a>)>, Refusal> {
    let figures = context.surveyor.scan().await?.accounts().await?;
    let accounts = context.accounts().filter(|(id, _)| wanted.contains(id));
    let stats = accounts.map(|(id, _)| (id, AccountStat::of(context, id, &figures)));
    Ok(stats.collect())
}

#[derive(Debug, Serialize)]
struct Accountz<'a> {
    server_id: &'a str,
    now: Time,
    #[serde(skip_serializing_if = "str::is_empty")]
    system_account: &'a str,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    accounts: Vec<&'a str>,
    #[serde(skip_serializing_if = "Option::is_none")]
    account_detail: Option<AccountDetail<'a>>,
}

#[derive(Debug, Serialize)]
pub struct Accstatz<'a> {
    server_id: &'a str,
    now: Time,
    pub account_statz: Vec<AccountStat<'a>>,
}

/// The statistics of one account.
#[derive(Debug, Serialize)]
pub struct AccountStat<'a> {
    acc: &'a str,
    name: &'a str,
    conns: u64,
    leafnodes: u64,
    total_conns: u64,
    num_subscriptions: u64,
    sent: DataStats,
    received: DataStats,
    slow_consumers: u64,
}

#[derive(Debug, Serialize)]
struct DataStats {
    #[serde(flatten)]
    all: MsgBytes,
    gateways: MsgBytes,
    routes: MsgBytes,
    leafs: MsgBytes,
}

#[derive(Clone, Copy, Debug, Default, Serialize)]
pub(super) struct MsgBytes {
    msgs: u64,
    bytes: u64,
}

impl<'a> Accstatz<'a> {
    pub(crate) fn is_empty(&self) -> bool {
        self.account_statz.is_empty()
    }

    pub fn new(
        context: &'a MonitorContext,
        figures: &PerAccount,
        with_unused: bool,
    ) -> Accstatz<'a> {
        let stats = context
            .accounts()
            .map(|(id, _)| AccountStat::of(context, id, figures));
        Accstatz {
            server_id: &context.server_state.info.server_id,
            now: Time(context.now()),
            account_statz: stats
                .filter(|stat| with_unused || stat.total_conns > 0)
                .collect(),
        }
    }
}

impl<'a> AccountStat<'a> {
    /// The number of the account's clients, across all shards.
    pub fn connections(&self) -> u64 {
        self.conns
    }

    /// Overrides the number of clients with the count at the time of an earlier change.
    pub fn count(&mut self, connections: u64) {
        self.conns = connections;
        self.total_conns = connections + self.leafnodes;
    }

    fn of(context: &'a MonitorContext, id: AccountId, figures: &PerAccount) -> AccountStat<'a> {
        let name = context.account_name(id);
        let tag = context.account_tag(id);
        AccountStat::new(name, tag, &figures.of(id), leaf_count(context, id))
    }

    pub fn new(
        acc: &'a str,
        name: &'a str,
        figures: &AccountTotals,
        leafnodes: u64,
    ) -> AccountStat<'a> {
        AccountStat {
            acc,
            name,
            conns: figures.sums.connections,
            leafnodes,
            total_conns: figures.sums.connections + leafnodes,
            num_subscriptions: figures.subscriptions as u64,
            sent: DataStats::new(figures.sent(), figures.routed.map(|links| links.sent)),
            received: DataStats::new(
                figures.received(),
                figures.routed.map(|links| links.received),
            ),
            slow_consumers: figures.ended.slow_consumers,
        }
    }
}

impl AccountStat<'_> {
    /// The total number of messages sent and received, for sorting.
    pub fn weight(&self) -> u64 {
        self.sent.all.msgs + self.received.all.msgs
    }
}

impl From<Traffic> for MsgBytes {
    fn from(traffic: Traffic) -> MsgBytes {
        MsgBytes {
            msgs: traffic.messages,
            bytes: traffic.bytes,
        }
    }
}

impl DataStats {
    fn new(of_clients: Traffic, of_links: [Traffic; 3]) -> DataStats {
        let mut all = of_clients;
        of_links.into_iter().for_each(|traffic| all.add(traffic));
        DataStats {
            all: all.into(),
            gateways: of_links[Family::Gateways as usize].into(),
            routes: of_links[Family::Routes as usize].into(),
            leafs: of_links[Family::Leafs as usize].into(),
        }
    }
}

fn leaf_count(context: &MonitorContext, id: AccountId) -> u64 {
    let account = context.server_state.accounts.get(id);
    account.map_or(0, |account| u64::from(account.leafnodes()))
}

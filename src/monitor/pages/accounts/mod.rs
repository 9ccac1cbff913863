//! `/accountz` and `/accstatz`: the configuration and the statistics of accounts.
//!
//! The statistics are sums over open and closed connections. No per-account counter is updated for
//! each message.

mod detail;
mod mapped;

use crate::context::MonitorContext;
use crate::go_json::{Time, pretty};
use crate::query::Query;
use crate::reply::{JSON, Rejection, Reply};
use crate::surveyor::{AccountTotals, PerAccount};
use detail::AccountDetail;
use serde::Serialize;
use trunkline_base::ids::AccountId;
use trunkline_routing::links::LinkFamily;
use trunkline_routing::router::Traffic;

pub(super) use detail::AccountFlags;

pub(super) async fn accountz(context: &MonitorContext, query: &Query) -> Result<Reply, Rejection> {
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
) -> Result<AccountDetail<'a>, Rejection> {
    let Some((id, account)) = context.account_named(name) else {
        return Err(Rejection::BadRequest(format!(
            "Account {name} does not exist"
        )));
    };
    let totals = context.collector.scan().await?.accounts().await?.get(id);
    Ok(AccountDetail::new(context, id, account, &totals))
}

pub(super) async fn accstatz(context: &MonitorContext, query: &Query) -> Result<Reply, Rejection> {
    let with_unused = query.boolean("unused")?;
    let page = statistics(context, &[], with_unused).await?;
    Ok(Reply::page(JSON, pretty(&page)))
}

/// The statistics of the named accounts, or of all accounts if `names` is empty.
pub(crate) async fn statistics<'a>(
    context: &'a MonitorContext,
    names: &[String],
    with_unused: bool,
) -> Result<Accstatz<'a>, Rejection> {
    let totals = context.collector.scan().await?.accounts().await?;
    let mut page = Accstatz::new(context, &totals, with_unused);
    if !names.is_empty() {
        let is_requested = |stat: &AccountStat<'_>| names.iter().any(|name| name == stat.acc);
        page.account_statz.retain(is_requested);
    }
    Ok(page)
}

/// The statistics of the accounts in `account_ids`.
pub(crate) async fn stats_by_id<'a>(
    context: &'a MonitorContext,
    account_ids: &[AccountId],
) -> Result<Vec<(AccountId, AccountStat<'a>)>, Rejection> {
    let totals = context.collector.scan().await?.accounts().await?;
    let accounts = context
        .accounts()
        .filter(|(id, _)| account_ids.contains(id));
    let stats = accounts.map(|(id, _)| (id, AccountStat::from_totals(context, id, &totals)));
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
        totals: &PerAccount,
        with_unused: bool,
    ) -> Accstatz<'a> {
        let stats = context
            .accounts()
            .map(|(id, _)| AccountStat::from_totals(context, id, totals));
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
    pub fn set_connections(&mut self, connections: u64) {
        self.conns = connections;
        self.total_conns = connections + self.leafnodes;
    }

    fn from_totals(
        context: &'a MonitorContext,
        id: AccountId,
        totals: &PerAccount,
    ) -> AccountStat<'a> {
        let name = context.account_name(id);
        let tag = context.account_tag(id);
        AccountStat::new(name, tag, &totals.get(id), leaf_count(context, id))
    }

    pub fn new(
        acc: &'a str,
        name: &'a str,
        totals: &AccountTotals,
        leafnodes: u64,
    ) -> AccountStat<'a> {
        AccountStat {
            acc,
            name,
            conns: totals.open.connections,
            leafnodes,
            total_conns: totals.open.connections + leafnodes,
            num_subscriptions: totals.subscriptions as u64,
            sent: DataStats::new(totals.sent(), totals.routed.map(|links| links.sent)),
            received: DataStats::new(totals.received(), totals.routed.map(|links| links.received)),
            slow_consumers: totals.closed.slow_consumers,
        }
    }

    /// The total number of messages sent and received, for sorting.
    pub fn total_messages(&self) -> u64 {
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
    fn new(client_traffic: Traffic, link_traffic: [Traffic; 3]) -> DataStats {
        let mut all = client_traffic;
        for traffic in link_traffic {
            all.add(traffic);
        }

        DataStats {
            all: all.into(),
            gateways: link_traffic[LinkFamily::Gateways as usize].into(),
            routes: link_traffic[LinkFamily::Routes as usize].into(),
            leafs: link_traffic[LinkFamily::Leafs as usize].into(),
        }
    }
}

fn leaf_count(context: &MonitorContext, id: AccountId) -> u64 {
    let account = context.server_state.accounts.get(id);
    account.map_or(0, |account| u64::from(account.leafnodes()))
}

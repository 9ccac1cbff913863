//! The lists of the dashboard: `/dashboard/subjects`, `/dashboard/accounts`, `/dashboard/slow`.

use serde::Serialize;
use std::cmp::Reverse;
use trunkline_base::cold::SortCold;
use trunkline_monitor::context::MonitorContext;
use trunkline_monitor::go_json::{Time, pretty, text};
use trunkline_monitor::pages::accounts::{AccountStat, Accstatz};
use trunkline_monitor::pages::subsz::SubscriptionDetail;
use trunkline_monitor::query::Query;
use trunkline_monitor::reply::{JSON, Rejection, Reply};
use trunkline_monitor::slow_consumers::newest_slow_consumers;
use trunkline_shards::session::slow_consumer::SlowConsumer;
use trunkline_shards::shard::stats::{Branch, SubjectLevel};

/// Maximum lengths of the lists. Users would not read more on one page.
const BRANCHES_MAX: usize = 200;
const ACCOUNTS_MAX: usize = 100;
const SLOW_CONSUMERS_MAX: usize = 50;

/// Lists one level of the subscription tree: the tokens that follow the prefix in the query
/// parameter `below`. Covers the account `acc`, or all accounts.
pub(crate) async fn subjects(context: &MonitorContext, query: &Query) -> Result<Reply, Rejection> {
    let name = query.text("acc");
    let mut account = None;
    if !name.is_empty() {
        let missing = || Rejection::BadRequest(format!("Account {name} does not exist"));
        let (id, _) = context.account_named(name).ok_or_else(missing)?;
        account = Some(id);
    }

    let prefix = query.text("below");
    let prefix_filter = SubjectLevel {
        prefix: prefix.as_bytes().into(),
        account,
    };
    let scan = context.collector.scan().await?;
    let mut level = scan.subjects(prefix_filter).await?;
    let branches = level.drain_by_count();

    let page = SubjectsPage {
        below: prefix,
        here: level
            .exact_matches
            .iter()
            .map(|item| SubscriptionDetail::with_account(context, item))
            .collect(),
        ending_here: level.exact_match_count,
        more_tokens: branches.len().saturating_sub(BRANCHES_MAX),
        uncounted: level.omitted,
        branches: branches
            .iter()
            .take(BRANCHES_MAX)
            .map(Token::from)
            .collect(),
    };
    Ok(Reply::page(JSON, pretty(&page)))
}

/// The accounts with the most messages.
pub(crate) async fn accounts(context: &MonitorContext) -> Result<Reply, Rejection> {
    let stats_by_account = context.collector.scan().await?.accounts().await?;
    let mut stats = Accstatz::new(context, &stats_by_account, true).account_statz;
    stats.sort_cold_by_key(|item| Reverse(item.total_messages()));
    let total = stats.len();
    stats.truncate(ACCOUNTS_MAX);

    let page = AccountsPage {
        now: Time(context.now()),
        total,
        together: AccountStat::new("", "", &stats_by_account.total(), context.leaf_count()),
        accounts: stats,
    };
    Ok(Reply::page(JSON, pretty(&page)))
}

/// The most recent slow consumers.
pub(crate) async fn slow(context: &MonitorContext) -> Result<Reply, Rejection> {
    let slow_consumers = newest_slow_consumers(context, SLOW_CONSUMERS_MAX).await?;
    let page = SlowConsumers {
        server_name: &context.server_state.info.server_name,
        slow_consumers: slow_consumers
            .iter()
            .map(|item| SlowConsumerRow::new(context, item))
            .collect(),
    };
    Ok(Reply::page(JSON, pretty(&page)))
}

#[derive(Debug, Serialize)]
struct SubjectsPage<'a> {
    below: &'a str,
    /// A sample of the subscriptions to `below` itself. `ending_here` is their total number.
    here: Vec<SubscriptionDetail<'a>>,
    ending_here: usize,
    branches: Vec<Token>,
    /// The number of tokens omitted from the list. `uncounted` is the number of subscriptions whose
    /// tokens were not counted.
    more_tokens: usize,
    uncounted: usize,
}

#[derive(Debug, Serialize)]
struct Token {
    token: String,
    /// The number of subscriptions whose subject ends with this token.
    ending: usize,
    /// The number of subscriptions whose subject continues after this token.
    below: usize,
}

impl From<&Branch> for Token {
    fn from(branch: &Branch) -> Token {
        Token {
            token: text(&branch.token),
            ending: branch.ending_here,
            below: branch.below,
        }
    }
}

#[derive(Debug, Serialize)]
struct AccountsPage<'a> {
    now: Time,
    total: usize,
    /// The total over all accounts, including those not listed.
    together: AccountStat<'a>,
    accounts: Vec<AccountStat<'a>>,
}

#[derive(Debug, Serialize)]
struct SlowConsumers<'a> {
    server_name: &'a str,
    slow_consumers: Vec<SlowConsumerRow<'a>>,
}

#[derive(Debug, Serialize)]
struct SlowConsumerRow<'a> {
    at: Time,
    cid: u64,
    address: String,
    account: &'a str,
    reason: String,
    pending_bytes: usize,
    /// The subject that accounts for most of the pending bytes. Empty if there is none.
    subject: String,
    subscription: String,
    sid: String,
    queue: String,
    percent: u8,
    subscription_percent: u8,
}

impl<'a> SlowConsumerRow<'a> {
    fn new(context: &'a MonitorContext, slow: &SlowConsumer) -> SlowConsumerRow<'a> {
        let report = slow.report();
        let backlog_sample = slow.backlog_sample.as_ref();
        SlowConsumerRow {
            at: Time(context.time_of_day(slow.closed_at)),
            cid: slow.number.0,
            address: slow.address.to_string(),
            account: context.account_name(slow.account),
            reason: slow.reason.to_string(),
            pending_bytes: report.pending_bytes,
            subject: report.subject,
            subscription: report.subscription,
            sid: report.sid,
            queue: report.queue,
            percent: report.percent.unwrap_or_default(),
            subscription_percent: backlog_sample.map_or(0, |sample| sample.subscription_percent),
        }
    }
}

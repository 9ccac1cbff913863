//! The lists of the dashboard: `/dashboard/subjects`, `/dashboard/accounts`, `/dashboard/slow`.

use serde::Serialize;
use std::cmp::Reverse;
use trunkline_base::cold::SortCold;
use trunkline_monitor::context::MonitorContext;
use trunkline_monitor::go_json::{Time, pretty, text};
use trunkline_monitor::pages::accounts::{AccountStat, Accstatz};
use trunkline_monitor::pages::subsz::SubscriptionDetail;
use trunkline_monitor::query::Query;
use trunkline_monitor::reply::{JSON, Refusal, Reply};
use trunkline_monitor::slow_consumers::newest_slow_consumers;
use trunkline_shards::session::slow_consumer::SlowConsumer;
use trunkline_shards::shard::survey::{Below, Branch};

/// Maximum lengths of the lists. Users would not read more on one page.
const BRANCHES_MAX: usize = 200;
const ACCOUNTS_MAX: usize = 100;
const SLOW_CONSUMERS_MAX: usize = 50;

/// Lists one level of the subscription tree: the tokens that follow the prefix in the query
/// parameter `below`. Covers the account `acc`, or all accounts.
pub(crate) async fn subjects(context: &MonitorContext, query: &Query) -> Result<Reply, Refusal> {
    let name = query.text("acc");
    let account = match name {
        "" => None,
        name => match context.account_named(name) {
            Some((id, _)) => Some(id),
            None => return Err(Refusal::Bad(format!("Account {name} does not exist"))),
        },
    };
    let below = query.text("below");
    let wanted = Below {
        beginning: below.as_bytes().into(),
        account,
    };
    let mut level = context.surveyor.scan().await?.subjects(wanted).await?;
    let branches = level.heaviest_first();
    let page = Subjects {
        below,
        here: level
            .here
            .iter()
            .map(|one| SubscriptionDetail::with_account(context, one))
            .collect(),
        ending_here: level.ending_here,
        more_tokens: branches.len().saturating_sub(BRANCHES_MAX),
        uncounted: level.left_out,
        branches: branches
            .iter()
            .take(BRANCHES_MAX)
            .map(Token::from)
            .collect(),
    };
    Ok(Reply::page(JSON, pretty(&page)))
}

/// The accounts with the most messages.
pub(crate) async fn accounts(context: &MonitorContext) -> Result<Reply, Refusal> {
    let figures = context.surveyor.scan().await?.accounts().await?;
    let mut stats = Accstatz::new(context, &figures, true).account_statz;
    stats.sort_cold_by_key(|one| Reverse(one.weight()));
    let total = stats.len();
    stats.truncate(ACCOUNTS_MAX);
    let page = Busiest {
        now: Time(context.now()),
        total,
        together: AccountStat::new("", "", &figures.together(), context.leaf_count()),
        accounts: stats,
    };
    Ok(Reply::page(JSON, pretty(&page)))
}

/// The most recent slow consumers.
pub(crate) async fn slow(context: &MonitorContext) -> Result<Reply, Refusal> {
    let all = newest_slow_consumers(context, SLOW_CONSUMERS_MAX).await?;
    let page = SlowConsumers {
        server_name: &context.server_state.info.server_name,
        slow_consumers: all.iter().map(|one| Slow::new(context, one)).collect(),
    };
    Ok(Reply::page(JSON, pretty(&page)))
}

#[derive(Debug, Serialize)]
struct Subjects<'a> {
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
            ending: branch.ending,
            below: branch.below,
        }
    }
}

#[derive(Debug, Serialize)]
struct Busiest<'a> {
    now: Time,
    total: usize,
    /// The total over all accounts, including those not listed.
    together: AccountStat<'a>,
    accounts: Vec<AccountStat<'a>>,
}

#[derive(Debug, Serialize)]
struct SlowConsumers<'a> {
    server_name: &'a str,
    slow_consumers: Vec<Slow<'a>>,
}

#[derive(Debug, Serialize)]
struct Slow<'a> {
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

impl<'a> Slow<'a> {
    fn new(context: &'a MonitorContext, slow: &SlowConsumer) -> Slow<'a> {
        let report = slow.report();
        let backlog_sample = slow.backlog_sample.as_ref();
        Slow {
            at: Time(context.time_of_day(slow.closed_at)),
            cid: slow.number.0,
            address: slow.origin.to_string(),
            account: context.account_name(slow.account),
            reason: slow.reason.to_string(),
            pending_bytes: report.pending_bytes,
            subject: report.subject,
            subscription: report.subscription,
            sid: report.sid,
            queue: report.queue,
            percent: report.percent.unwrap_or_default(),
            subscription_percent: backlog_sample
                .map_or(0, |backlog_sample| backlog_sample.subscription_percent),
        }
    }
}

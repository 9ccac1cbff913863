//! `/subsz` and `/subscriptionsz`: statistics of the subscription index, and optionally a list of
//! subscriptions.

use crate::context::MonitorContext;
use crate::go_json::{Time, pretty, text};
use crate::query::{DEFAULT_LIMIT, Query};
use crate::reply::{JSON, Rejection, Reply};
use crate::totals::{SublistStats, Totals};
use serde::Serialize;
use std::sync::Arc;
use trunkline_base::ids::ClientNumber;
use trunkline_base::subject;
use trunkline_shards::session::record::SubscriptionRecord;
use trunkline_shards::session::route::RemoteSubscription;
use trunkline_shards::shard::stats::SubscriptionFilter;

pub(super) async fn page(context: &MonitorContext, query: &Query) -> Result<Reply, Rejection> {
    let with_list = query.boolean("subs")?;
    let page = query.page()?;
    let test_subject = query.text("test");
    if !test_subject.is_empty() && !subject::is_pedantic_publish(test_subject.as_bytes()) {
        return Err(Rejection::BadRequest(format!(
            "invalid test subject, must be valid publish subject: {test_subject}"
        )));
    }

    let account_name = query.text("acc");
    let account = context.account_named(account_name).map(|(id, _)| id);
    let is_account_valid = account_name.is_empty() || account.is_some();
    let stats = match account {
        // No account was requested, so report on the whole server.
        None if is_account_valid => {
            let counts = context.collector.counts_for_totals().await?;
            Totals::from_shards(&counts).index.into()
        }
        None => SublistStats::default(),
        Some(account) => {
            let scan = context.collector.scan().await?;
            SublistStats::for_account(scan.subscription_count(account).await?)
        }
    };

    let mut subsz = Subsz {
        offset: page.offset,
        limit: page.limit,
        ..Subsz::new(context, stats)
    };
    if !with_list || !is_account_valid {
        return Ok(Reply::page(JSON, pretty(&subsz)));
    }

    // The list runs through the shards in order, so the offset counts across all of them.
    let filter = Arc::new(SubscriptionFilter {
        account,
        subject: (!test_subject.is_empty()).then(|| test_subject.as_bytes().into()),
        ..SubscriptionFilter::default()
    });
    let scan = context.collector.scan().await?;
    let mut records = Vec::new();
    for shard in context.collector.shards() {
        let skip = page.offset.saturating_sub(subsz.total);
        let take = page
            .limit
            .min(SUBSCRIPTIONS_MAX)
            .saturating_sub(records.len());
        let (found, match_count) = scan.subscriptions(shard, &filter, skip, take).await?;
        records.extend(found);
        subsz.total += match_count;
    }
    drop(scan);

    let details = records
        .iter()
        .map(|subscription| SubscriptionDetail::with_account(context, subscription));
    subsz.subscriptions_list = details.collect();
    Ok(Reply::page(JSON, pretty(&subsz)))
}

/// Maximum number of subscriptions on one page, regardless of `limit`. That is about 150 MB of
/// JSON.
const SUBSCRIPTIONS_MAX: usize = 1_000_000;

#[derive(Debug, Serialize)]
pub(super) struct Subsz<'a> {
    server_id: &'a str,
    now: Time,
    #[serde(flatten)]
    stats: SublistStats,
    total: usize,
    offset: usize,
    limit: usize,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    subscriptions_list: Vec<SubscriptionDetail<'a>>,
}

impl<'a> Subsz<'a> {
    /// The page without the list of subscriptions.
    pub(super) fn new(context: &'a MonitorContext, stats: SublistStats) -> Subsz<'a> {
        Subsz {
            server_id: &context.server_state.info.server_id,
            now: Time(context.now()),
            stats,
            total: 0,
            offset: 0,
            limit: DEFAULT_LIMIT,
            subscriptions_list: Vec::new(),
        }
    }
}

/// One subscription.
#[derive(Debug, Serialize)]
pub struct SubscriptionDetail<'a> {
    #[serde(skip_serializing_if = "str::is_empty")]
    account: &'a str,
    #[serde(skip_serializing_if = "str::is_empty")]
    account_tag: &'a str,
    subject: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    qgroup: String,
    sid: String,
    msgs: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    max: Option<u64>,
    cid: u64,
}

impl<'a> SubscriptionDetail<'a> {
    /// An entry without the account, for a connection's list, which already names the account.
    pub(super) fn without_account(record: &SubscriptionRecord) -> SubscriptionDetail<'a> {
        SubscriptionDetail {
            account: "",
            account_tag: "",
            subject: text(&record.subject),
            qgroup: text(&record.queue),
            sid: text(&record.sid),
            msgs: record.delivered,
            max: record.limit,
            cid: record.client.0,
        }
    }

    /// An entry for a subscription of another server. As in nats-server, its `sid` is its key.
    pub(super) fn from_route(
        context: &'a MonitorContext,
        link: ClientNumber,
        subscription: &RemoteSubscription,
    ) -> SubscriptionDetail<'a> {
        let account = context.account_name(subscription.account);
        let detail = SubscriptionDetail::from_gateway(link, subscription);
        let sid = format!("R {account} {} {}", detail.subject, detail.qgroup);
        SubscriptionDetail {
            sid: sid.trim_end().to_owned(),
            ..detail
        }
    }

    /// An entry for a subscription of another cluster, which has no `sid` in nats-server.
    pub(super) fn from_gateway(
        link: ClientNumber,
        subscription: &RemoteSubscription,
    ) -> SubscriptionDetail<'a> {
        SubscriptionDetail {
            account: "",
            account_tag: "",
            subject: text(&subscription.pattern),
            qgroup: text(&subscription.queue),
            sid: String::new(),
            msgs: 0,
            max: None,
            cid: link.0,
        }
    }

    /// An entry for a closed connection. As in nats-server, the subscription's `max` is not kept.
    pub(super) fn from_closed(
        context: &'a MonitorContext,
        record: &SubscriptionRecord,
    ) -> SubscriptionDetail<'a> {
        SubscriptionDetail {
            msgs: record.delivered,
            max: None,
            ..SubscriptionDetail::with_account(context, record)
        }
    }

    /// An entry for the list of all subscriptions. nats-server has a second entry, with its own
    /// count, for the shadow subscription that a stream import creates. Here one entry covers both.
    pub fn with_account(
        context: &'a MonitorContext,
        record: &SubscriptionRecord,
    ) -> SubscriptionDetail<'a> {
        let account = context.account_name(record.account);
        SubscriptionDetail {
            account,
            account_tag: account,
            msgs: record.delivered + record.imported,
            ..SubscriptionDetail::without_account(record)
        }
    }
}

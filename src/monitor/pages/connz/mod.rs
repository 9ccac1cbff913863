//! `/connz`: the list of connections. Field names, order, omissions and error messages match
//! nats-server's (`monitor.go`).
//!
//! First, the shards list the matching connections with their sort keys, at a few bytes each. Then
//! details are fetched only for the connections on the requested page, and finally their
//! subscriptions. A page is thus cheap for the shards, however many connections there are.

mod entry;

use crate::context::MonitorContext;
use crate::go_json::{Time, pretty};
use crate::query::{Page, Query, Subscriptions};
use crate::reply::{JSON, Rejection, Reply};
use crate::surveyor::Scan;
use entry::{ConnectionEntry, IncludedDetails};
use serde::Serialize;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use trunkline_base::ids::{AccountId, ClientNumber, ShardId, Slot};
use trunkline_base::subject::intersection;
use trunkline_routing::links::LinkFamily;
use trunkline_shards::session::record::{ClosedConnection, ConnectionRecord, SubscriptionRecord};
use trunkline_shards::shard::stats::{
    ConnectionFilter, RankedConnection, SortKey, SubscriptionFilter,
};
use trunkline_shards::shard::stats::{EdgeDetail, EdgeFilter, Inboxes};

/// Maximum number of subscriptions on one page. With details, that is about 100 MB of JSON.
const SUBSCRIPTIONS_MAX: usize = 1_000_000;

pub(super) async fn page(context: &MonitorContext, query: &Query) -> Result<Reply, Rejection> {
    let request = ConnzQuery::parse(query)?;
    let list = request.list(context).await?;
    Ok(Reply::page(JSON, pretty(&list)))
}

/// `/connz` for the dashboard, with an additional `search` parameter.
pub async fn search(context: &MonitorContext, query: &Query) -> Result<Reply, Rejection> {
    let mut request = ConnzQuery::parse(query)?;
    request.search_text = Some(query.text("search").trim().to_ascii_lowercase().into());
    let list = request.list(context).await?;
    Ok(Reply::page(JSON, pretty(&list)))
}

/// For the console: returns the number of matching connections, and the first `count` of them in
/// the given order, each with its key as `(sort value, cid)`. With `inboxes`, a client matches only
/// if it subscribes to one of them.
pub async fn first_sorted(
    context: &MonitorContext,
    query: &Query,
    sort: &str,
    is_reversed: bool,
    count: usize,
    inboxes: Option<Inboxes>,
) -> Result<(usize, Vec<((u64, u64), serde_json::Value)>), Rejection> {
    let mut request = ConnzQuery::parse(query)?;
    request.sort = Sort::parse(sort, request.state)?;
    request.details.auth = true;
    request.search_text = Some(query.text("search").trim().to_ascii_lowercase().into());

    let mut account = None;
    if let Some(name) = &request.account {
        let Some((id, _)) = context.account_named(name) else {
            return Ok((0, Vec::new()));
        };
        account = Some(id);
    }

    let scan = context.collector.scan().await?;
    let (candidates, _) = request.candidates(context, &scan, account).await?;
    let mut candidates = request.sorted(candidates);
    if inboxes.is_some() {
        let subscriptions = SubscriptionFilter {
            account,
            inboxes,
            ..SubscriptionFilter::default()
        };
        let numbers = subscribers(context, &scan, subscriptions).await?;
        candidates.retain(|candidate| numbers.contains(&candidate.number));
    }

    let total = candidates.len();
    if is_reversed {
        candidates.reverse();
    }
    candidates.truncate(count);

    // Invert the values of a descending sort, so that the returned keys always ascend in list
    // order.
    let is_descending = matches!(request.sort, Sort::By(_, Direction::Descending));
    let mut sort_keys: HashMap<u64, u64> = HashMap::new();
    for candidate in &candidates {
        let value = candidate.sort_value;
        let key = if is_descending { !value } else { value };
        sort_keys.insert(candidate.number.0, key);
    }

    let entries = request.entries(context, &scan, candidates).await?;
    let keyed_entries = entries.iter().map(|entry| {
        let mut row = serde_json::json!(entry);
        row["send_queue_bytes"] = entry.send_queue_bytes.into();
        row["unanswered_pings"] = entry.unanswered_pings.into();
        ((sort_keys[&entry.cid], entry.cid), row)
    });
    Ok((total, keyed_entries.collect()))
}

#[derive(Debug, Serialize)]
struct Connz<'a> {
    server_id: &'a str,
    now: Time,
    num_connections: usize,
    total: usize,
    offset: usize,
    limit: usize,
    connections: Option<Vec<ConnectionEntry<'a>>>,
}

/// The parsed query parameters of `/connz`.
#[derive(Debug)]
struct ConnzQuery {
    sort: Sort,
    details: IncludedDetails,
    page: Page,
    number: Option<ClientNumber>,
    state: StateFilter,
    user: Option<Box<str>>,
    /// The account's name.
    account: Option<String>,
    /// Only connections that contain this text.
    search_text: Option<Box<str>>,
    /// Only the MQTT client with this id.
    mqtt_client: Option<Box<str>>,
    /// Only connections with a subscription that overlaps this pattern.
    filter_subject: Option<Box<[u8]>>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum StateFilter {
    Open,
    Closed,
    Any,
}

/// The order of the list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Sort {
    By(SortKey, Direction),
    /// For closed connections: most recently closed first.
    Stop,
    /// For closed connections: by the text of the reason.
    Reason,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Direction {
    Ascending,
    Descending,
}

/// A matching connection with its sort key.
#[derive(Debug)]
struct Candidate {
    sort_value: u64,
    number: ClientNumber,
    connection: OpenOrClosed,
}

#[derive(Debug)]
enum OpenOrClosed {
    Open(ShardId, RankedConnection),
    Closed(Arc<ClosedConnection>),
}

/// The pattern that subscriptions must overlap. `>` overlaps all, so it is no filter.
pub(crate) fn subject_filter(query: &Query) -> Option<&str> {
    Some(query.text("filter_subject")).filter(|filter| !matches!(*filter, "" | ">"))
}

impl ConnzQuery {
    fn parse(query: &Query) -> Result<ConnzQuery, Rejection> {
        let non_empty = |name: &str| Some(query.text(name)).filter(|text| !text.is_empty());
        let auth = query.boolean("auth")?;
        let subscriptions = query.subscriptions()?;
        let mut page = query.page()?;
        let number = query.unsigned("cid")?;
        let state = StateFilter::parse(query.text("state"))?;
        let sort = Sort::parse(query.text("sort"), state)?;
        if number > 0 {
            page.limit = 1;
        }

        // Without an account, nats-server's HTTP page ignores this filter, whereas a `$SYS` request
        // is rejected.
        let account = non_empty("acc");
        let filter_subject = account.and_then(|_| subject_filter(query));

        Ok(ConnzQuery {
            sort,
            details: IncludedDetails {
                auth,
                subscriptions,
            },
            page,
            number: (number > 0).then_some(ClientNumber(number)),
            state,
            user: non_empty("user").map(Into::into),
            account: account.map(str::to_owned),
            search_text: None,
            mqtt_client: non_empty("mqtt_client").map(Into::into),
            filter_subject: filter_subject.map(|filter| filter.as_bytes().into()),
        })
    }

    async fn list<'a>(&self, context: &'a MonitorContext) -> Result<Connz<'a>, Rejection> {
        let mut list = Connz {
            server_id: &context.server_state.info.server_id,
            now: Time(context.now()),
            num_connections: 0,
            total: 0,
            offset: self.page.offset,
            limit: self.page.limit,
            connections: Some(Vec::new()),
        };

        let mut account = None;
        if let Some(name) = &self.account {
            let Some((id, _)) = context.account_named(name) else {
                // nats-server returns early here, leaving these two fields empty.
                list.server_id = "";
                list.connections = None;
                return Ok(list);
            };
            account = Some(id);
        }

        let scan = context.collector.scan().await?;
        let (candidates, total) = self.candidates(context, &scan, account).await?;
        list.total = total;
        let page = self.page.slice(self.sorted(candidates));
        let entries = self.entries(context, &scan, page).await?;
        list.num_connections = entries.len();
        list.connections = Some(entries);
        Ok(list)
    }

    /// All matching connections, and the number of connections in the account.
    async fn candidates(
        &self,
        context: &MonitorContext,
        scan: &Scan<'_>,
        account: Option<AccountId>,
    ) -> Result<(Vec<Candidate>, usize), Rejection> {
        let mut candidates = Vec::new();
        let mut total = 0;
        let now = context.server_state.clock.now();

        if self.state != StateFilter::Closed {
            let open = scan
                .connections(ConnectionFilter {
                    number: self.number,
                    account,
                    user: self.user.clone(),
                    search_text: self.search_text.clone(),
                    mqtt_client: self.mqtt_client.clone(),
                    sort_key: self.sort.sort_key(),
                })
                .await?;
            total += open.account_total;
            candidates.extend(open.ranked.into_iter().map(|(shard, ranked)| Candidate {
                sort_value: match self.sort.sort_key() {
                    SortKey::StartedAt => now.nanos().saturating_sub(ranked.sort_value),
                    _ => ranked.sort_value,
                },
                number: ranked.number,
                connection: OpenOrClosed::Open(shard, ranked),
            }));
        }

        if self.state != StateFilter::Open {
            let mut closed = scan.closed().await?;
            // Each shard keeps up to `max_closed_clients`, but that limit applies to the whole
            // server. So keep only the newest across all shards.
            closed.sort_unstable_by_key(|closed| closed.stopped_at);
            let closed_max = context.server_state.options.max_closed_clients;
            closed.drain(..closed.len().saturating_sub(closed_max));
            closed.retain(|closed| account.is_none_or(|account| account == closed.record.account));
            total += closed.len();
            // A `cid` that matched an open connection is not searched among the closed ones.
            if self.number.is_none() || candidates.is_empty() {
                let matching = closed
                    .into_iter()
                    .filter(|closed| self.matches(&closed.record));
                candidates.extend(matching.map(|closed| self.closed_candidate(closed)));
            }
        }

        if let Some(filter) = &self.filter_subject {
            let numbers = with_overlapping_subscriptions(context, scan, account, filter).await?;
            candidates.retain(|candidate| match candidate.connection {
                OpenOrClosed::Open(..) => numbers.contains(&candidate.number),
                OpenOrClosed::Closed(_) => true,
            });
        }
        Ok((candidates, total))
    }

    fn matches(&self, record: &ConnectionRecord) -> bool {
        let mqtt_client = self.mqtt_client.as_deref();
        let user = self.user.as_deref();
        let search_text = self.search_text.as_deref();

        self.number.is_none_or(|number| number == record.number)
            && mqtt_client.is_none_or(|id| record.mqtt_client() == Some(id))
            && user.is_none_or(|user| user == &*record.user)
            && search_text.is_none_or(|text| record.matches_search(text))
    }

    fn closed_candidate(&self, closed: Arc<ClosedConnection>) -> Candidate {
        let started_at = closed.record.started_at.nanos();
        let sort_value = match self.sort.sort_key() {
            SortKey::StartedAt => closed.stopped_at.nanos().saturating_sub(started_at),
            key => key.extract(&closed.record),
        };
        Candidate {
            sort_value,
            number: closed.record.number,
            connection: OpenOrClosed::Closed(closed),
        }
    }

    fn sorted(&self, mut candidates: Vec<Candidate>) -> Vec<Candidate> {
        // Break ties by connection number. Otherwise two pages could overlap or skip a connection.
        match self.sort {
            Sort::By(_, Direction::Ascending) => {
                candidates
                    .sort_unstable_by_key(|candidate| (candidate.sort_value, candidate.number.0));
            }
            Sort::By(_, Direction::Descending) => candidates.sort_unstable_by_key(|candidate| {
                (std::cmp::Reverse(candidate.sort_value), candidate.number.0)
            }),
            Sort::Stop => candidates.sort_by_key(|candidate| {
                let stopped_at = candidate.closed().map(|closed| closed.stopped_at);
                (std::cmp::Reverse(stopped_at), candidate.number.0)
            }),
            Sort::Reason => candidates.sort_by_cached_key(|candidate| {
                let reason = candidate.closed().map(|closed| closed.reason.to_string());
                (reason, candidate.number.0)
            }),
        }
        candidates
    }

    async fn entries<'a>(
        &self,
        context: &'a MonitorContext,
        scan: &Scan<'_>,
        page: Vec<Candidate>,
    ) -> Result<Vec<ConnectionEntry<'a>>, Rejection> {
        let mut open = OpenDetails::fetch(scan, &page).await?;
        if self.details.subscriptions != Subscriptions::None {
            open.fetch_subscriptions(scan).await?;
        }

        let now = context.server_state.clock.now();
        let mut entries = Vec::new();
        for candidate in page {
            let number = candidate.number.0;
            if let Some(closed) = candidate.closed() {
                entries.push(ConnectionEntry::closed(context, self.details, closed));
            } else if let Some(record) = open.records.remove(&number) {
                // A connection that has closed in the meantime has no record, and is left out.
                let listed = open.subscriptions.remove(&number).unwrap_or_default();
                entries.push(ConnectionEntry::open(
                    context,
                    self.details,
                    &record,
                    &listed,
                    now,
                ));
            }
        }
        Ok(entries)
    }
}

/// The connections of an account with a subscription that overlaps `pattern`.
async fn with_overlapping_subscriptions(
    context: &MonitorContext,
    scan: &Scan<'_>,
    account: Option<AccountId>,
    pattern: &[u8],
) -> Result<HashSet<ClientNumber>, Rejection> {
    let subscription_filter = SubscriptionFilter {
        account,
        overlapping: Some(pattern.into()),
        ..SubscriptionFilter::default()
    };
    let mut numbers = subscribers(context, scan, subscription_filter).await?;
    if context.server_state.options.leafnodes.is_some() {
        for subscription in leaf_subscriptions(scan, account, None).await? {
            if intersection(pattern, &subscription.subject).is_some() {
                numbers.insert(subscription.client);
            }
        }
    }
    Ok(numbers)
}

/// The clients that have a subscription matching `filter`.
async fn subscribers(
    context: &MonitorContext,
    scan: &Scan<'_>,
    filter: SubscriptionFilter,
) -> Result<HashSet<ClientNumber>, Rejection> {
    let filter = Arc::new(filter);
    let mut numbers = HashSet::new();
    for shard in context.collector.shards() {
        let found = scan.subscriptions(shard, &filter, 0, SUBSCRIPTIONS_MAX);
        numbers.extend(found.await?.0.iter().map(|record| record.client));
    }
    Ok(numbers)
}

/// The subscriptions of leaf nodes. As in nats-server, their `sid` is the subject followed by the
/// queue group.
async fn leaf_subscriptions(
    scan: &Scan<'_>,
    account: Option<AccountId>,
    numbers: Option<HashSet<ClientNumber>>,
) -> Result<Vec<SubscriptionRecord>, Rejection> {
    let filter = EdgeFilter {
        family: LinkFamily::Leafs,
        account,
        numbers,
        detail: EdgeDetail::Listed,
    };
    let mut records = Vec::new();
    for leaf in scan.edges(filter).await? {
        for subscription in leaf.subscriptions() {
            let sid = [&*subscription.pattern, b" ", &subscription.queue].concat();
            records.push(SubscriptionRecord {
                client: leaf.link.info.link.number,
                account: subscription.account,
                subject: subscription.pattern.clone(),
                queue: subscription.queue.clone(),
                sid: sid.trim_ascii_end().into(),
                delivered: 0,
                imported: 0,
                limit: None,
            });
        }
    }
    Ok(records)
}

/// The records and subscriptions of a page's open connections, keyed by connection number.
#[derive(Debug, Default)]
struct OpenDetails {
    records: HashMap<u64, ConnectionRecord>,
    slots_by_shard: HashMap<ShardId, HashSet<Slot>>,
    subscriptions: HashMap<u64, Vec<SubscriptionRecord>>,
}

impl OpenDetails {
    async fn fetch(scan: &Scan<'_>, page: &[Candidate]) -> Result<OpenDetails, Rejection> {
        let mut by_shard: HashMap<ShardId, Vec<_>> = HashMap::new();
        for candidate in page {
            if let OpenOrClosed::Open(shard, ranked) = &candidate.connection {
                by_shard.entry(*shard).or_default().push(ranked.id);
            }
        }

        let mut open = OpenDetails::default();
        for record in scan.records(&by_shard).await? {
            open.records.insert(record.number.0, record);
        }
        for (shard, ids) in by_shard {
            let slots = ids.iter().map(|id| id.slot).collect();
            open.slots_by_shard.insert(shard, slots);
        }
        Ok(open)
    }

    async fn fetch_subscriptions(&mut self, scan: &Scan<'_>) -> Result<(), Rejection> {
        let total: usize = self
            .records
            .values()
            .map(|record| record.subscriptions)
            .sum();
        if total > SUBSCRIPTIONS_MAX {
            return Err(Rejection::Unavailable(format!(
                "these connections have {total} subscriptions, more than one page can list: use limit to request fewer"
            )));
        }

        let leafs = self.records.values().filter(|record| record.is_leaf);
        let leafs: HashSet<ClientNumber> = leafs.map(|record| record.number).collect();
        if !leafs.is_empty() {
            self.add_subscriptions(leaf_subscriptions(scan, None, Some(leafs)).await?);
        }

        for (shard, slots) in std::mem::take(&mut self.slots_by_shard) {
            let filter = Arc::new(SubscriptionFilter {
                slots: Some(slots),
                ..SubscriptionFilter::default()
            });
            let (found, _) = scan
                .subscriptions(shard, &filter, 0, SUBSCRIPTIONS_MAX)
                .await?;
            self.add_subscriptions(found);
        }
        Ok(())
    }

    fn add_subscriptions(&mut self, subscriptions: Vec<SubscriptionRecord>) {
        for subscription in subscriptions {
            let of_client = self.subscriptions.entry(subscription.client.0).or_default();
            of_client.push(subscription);
        }
    }
}

impl Candidate {
    fn closed(&self) -> Option<&ClosedConnection> {
        match &self.connection {
            OpenOrClosed::Closed(closed) => Some(closed),
            OpenOrClosed::Open(..) => None,
        }
    }
}

impl StateFilter {
    fn parse(text: &str) -> Result<StateFilter, Rejection> {
        match text.to_lowercase().as_str() {
            "" | "open" => Ok(StateFilter::Open),
            "closed" => Ok(StateFilter::Closed),
            "any" | "all" => Ok(StateFilter::Any),
            _ => Err(Rejection::BadRequest(format!(
                "Error decoding state for {text}"
            ))),
        }
    }
}

impl Sort {
    fn parse(text: &str, state: StateFilter) -> Result<Sort, Rejection> {
        let descending = |key| Ok(Sort::By(key, Direction::Descending));
        match text {
            // Connection numbers are assigned in start order.
            "" | "cid" | "start" => Ok(Sort::By(SortKey::Number, Direction::Ascending)),
            "subs" => descending(SortKey::Subscriptions),
            "pending" => descending(SortKey::Pending),
            "msgs_to" => descending(SortKey::MessagesTo),
            "msgs_from" => descending(SortKey::MessagesFrom),
            "bytes_to" => descending(SortKey::BytesTo),
            "bytes_from" => descending(SortKey::BytesFrom),
            "last" => descending(SortKey::ActiveAt),
            // Longest idle first.
            "idle" => Ok(Sort::By(SortKey::ActiveAt, Direction::Ascending)),
            // The uptime is computed from the start time. Shortest first, as in nats-server.
            "uptime" => Ok(Sort::By(SortKey::StartedAt, Direction::Ascending)),
            "rtt" => descending(SortKey::RoundTrip),
            "stop" | "reason" if state != StateFilter::Closed => Err(Rejection::BadRequest(
                format!("sort by {text} only valid on closed connections"),
            )),
            "stop" => Ok(Sort::Stop),
            "reason" => Ok(Sort::Reason),
            _ => Err(Rejection::BadRequest(format!(
                "invalid sorting option: {text}"
            ))),
        }
    }

    fn sort_key(self) -> SortKey {
        match self {
            Sort::By(key, _) => key,
            Sort::Stop | Sort::Reason => SortKey::Number,
        }
    }
}

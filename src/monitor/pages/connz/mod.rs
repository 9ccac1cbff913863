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
use crate::reply::{JSON, Refusal, Reply};
use crate::surveyor::Scan;
use entry::{ConnectionEntry, IncludedDetails};
use serde::Serialize;
use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use trunkline_base::ids::{AccountId, ClientNumber, ShardId, Slot};
use trunkline_base::subject::intersection;
use trunkline_routing::links::Family;
use trunkline_shards::session::record::{ClosedConnection, ConnectionRecord, SubscriptionRecord};
use trunkline_shards::shard::survey::{ConnectionFilter, Rank, Ranked, SubscriptionFilter};
use trunkline_shards::shard::survey::{EdgeDetail, EdgeFilter, Inboxes};

/// Maximum number of subscriptions on one page. With details, that is about 100 MB of JSON.
const SUBSCRIPTIONS_MAX: usize = 1_000_000;

pub(super) async fn page(context: &MonitorContext, query: &Query) -> Result<Reply, Refusal> {
    let wanted = ConnzQuery::read(query)?;
    let list = wanted.list(context).await?;
    Ok(Reply::page(JSON, pretty(&list)))
}

/// `/connz` for the dashboard, with an additional `search` parameter.
pub async fn search(context: &MonitorContext, query: &Query) -> Result<Reply, Refusal> {
    let mut wanted = ConnzQuery::read(query)?;
    wanted.mentioning = Some(query.text("search").trim().to_ascii_lowercase().into());
    let list = wanted.list(context).await?;
    Ok(Reply::page(JSON, pretty(&list)))
}

/// For the console: returns the number of matching connections, and the first `count` of them in
/// the given order, each with its key as `(sort value, cid)`. With `inboxes`, a client matches only
/// if it subscribes to one of them.
pub async fn first(
    context: &MonitorContext,
    query: &Query,
    sort: &str,
    is_reversed: bool,
    count: usize,
    inboxes: Option<Inboxes>,
) -> Result<(usize, Vec<((u64, u64), serde_json::Value)>), Refusal> {
    let mut wanted = ConnzQuery::read(query)?;
    wanted.sort = Sort::read(sort, wanted.state)?;
    wanted.shown.auth = true;
    wanted.mentioning = Some(query.text("search").trim().to_ascii_lowercase().into());
    let account = match wanted
        .account
        .as_deref()
        .map(|name| context.account_named(name))
    {
        Some(None) => return Ok((0, Vec::new())),
        named => named.flatten().map(|(id, _)| id),
    };
    let scan = context.surveyor.scan().await?;
    let mut found = wanted.sorted(wanted.candidates(context, &scan, account).await?.0);
    if inboxes.is_some() {
        let subscriptions = SubscriptionFilter {
            account,
            inboxes,
            ..SubscriptionFilter::default()
        };
        let numbers = subscribers(context, &scan, subscriptions).await?;
        found.retain(|one| numbers.contains(&one.number));
    }
    let total = found.len();
    if is_reversed {
        found.reverse();
    }
    found.truncate(count);
    let is_down = matches!(wanted.sort, Sort::By(_, Direction::Down));
    // Invert the values of a descending sort, so that the returned keys always ascend in list
    // order.
    let figures: HashMap<u64, u64> = found
        .iter()
        .map(|one| (one.number.0, if is_down { !one.figure } else { one.figure }))
        .collect();
    let entries = wanted.entries(context, &scan, found).await?;
    let placed = entries
        .iter()
        .map(|entry| ((figures[&entry.cid], entry.cid), serde_json::json!(entry)));
    Ok((total, placed.collect()))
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
    shown: IncludedDetails,
    page: Page,
    number: Option<ClientNumber>,
    state: StateFilter,
    user: Option<Box<str>>,
    /// The account's name.
    account: Option<String>,
    /// Only connections that contain this text.
    mentioning: Option<Box<str>>,
    /// Only the MQTT client with this id.
    mqtt_client: Option<Box<str>>,
    /// Only connections with a subscription that overlaps this pattern.
    meeting: Option<Box<[u8]>>,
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
    By(Rank, Direction),
    /// For closed connections: most recently closed first.
    Stop,
    /// For closed connections: by the text of the reason.
    Reason,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Direction {
    Up,
    Down,
}

/// A matching connection with its sort key.
#[derive(Debug)]
struct Candidate {
    figure: u64,
    number: ClientNumber,
    connection: OpenOrClosed,
}

#[derive(Debug)]
enum OpenOrClosed {
    Open(ShardId, Ranked),
    Closed(Arc<ClosedConnection>),
}

/// The pattern that subscriptions must overlap. `>` overlaps all, so it is no filter.
pub(crate) fn subject_filter(query: &Query) -> Option<&str> {
    Some(query.text("filter_subject")).filter(|filter| !matches!(*filter, "" | ">"))
}

impl ConnzQuery {
    fn read(query: &Query) -> Result<ConnzQuery, Refusal> {
        let some = |name: &str| Some(query.text(name)).filter(|text| !text.is_empty());
        let auth = query.boolean("auth")?;
        let subscriptions = query.subscriptions()?;
        let mut page = query.page()?;
        let number = query.unsigned("cid")?;
        let state = StateFilter::read(query.text("state"))?;
        let sort = Sort::read(query.text("sort"), state)?;
        if number > 0 {
            page.limit = 1;
        }
        // Without an account, nats-server's HTTP page ignores this filter, whereas a `$SYS` request
        // is rejected.
        let meeting = subject_filter(query).filter(|_| some("acc").is_some());
        let meeting = meeting.map(|filter| filter.as_bytes().into());
        Ok(ConnzQuery {
            sort,
            shown: IncludedDetails {
                auth,
                subscriptions,
            },
            page,
            number: (number > 0).then_some(ClientNumber(number)),
            state,
            user: some("user").map(Into::into),
            account: some("acc").map(str::to_owned),
            mentioning: None,
            mqtt_client: some("mqtt_client").map(Into::into),
            meeting,
        })
    }

    async fn list<'a>(&self, context: &'a MonitorContext) -> Result<Connz<'a>, Refusal> {
        let mut list = Connz {
            server_id: &context.server_state.info.server_id,
            now: Time(context.now()),
            num_connections: 0,
            total: 0,
            offset: self.page.offset,
            limit: self.page.limit,
            connections: Some(Vec::new()),
        };
        let account = match &self.account {
            None => None,
            Some(name) => match context.account_named(name) {
                Some((id, _)) => Some(id),
                None => {
                    // nats-server returns early here, leaving these two fields empty.
                    list.server_id = "";
                    list.connections = None;
                    return Ok(list);
                }
            },
        };
        let scan = context.surveyor.scan().await?;
        let (candidates, total) = self.candidates(context, &scan, account).await?;
        list.total = total;
        let page = self.page.cut(self.sorted(candidates));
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
    ) -> Result<(Vec<Candidate>, usize), Refusal> {
        let mut candidates = Vec::new();
        let mut total = 0;
        let now = context.server_state.clock.now();
        if self.state != StateFilter::Closed {
            let open = scan
                .connections(ConnectionFilter {
                    number: self.number,
                    account,
                    user: self.user.clone(),
                    mentioning: self.mentioning.clone(),
                    mqtt_client: self.mqtt_client.clone(),
                    rank: self.sort.rank(),
                })
                .await?;
            total += open.of_account;
            candidates.extend(open.ranked.into_iter().map(|(shard, ranked)| Candidate {
                figure: match self.sort.rank() {
                    Rank::StartedAt => now.nanos().saturating_sub(ranked.figure),
                    _ => ranked.figure,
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
            let kept = closed
                .len()
                .saturating_sub(context.server_state.options.max_closed_clients);
            closed.drain(..kept);
            closed.retain(|closed| account.is_none_or(|account| account == closed.record.account));
            total += closed.len();
            // A `cid` that matched an open connection is not searched among the closed ones.
            if self.number.is_none() || candidates.is_empty() {
                let wanted = closed
                    .into_iter()
                    .filter(|closed| self.takes(&closed.record));
                candidates.extend(wanted.map(|closed| self.closed_candidate(closed)));
            }
        }

        if let Some(filter) = &self.meeting {
            let numbers = with_overlapping_subscriptions(context, scan, account, filter).await?;
            candidates.retain(|one| match one.connection {
                OpenOrClosed::Open(..) => numbers.contains(&one.number),
                OpenOrClosed::Closed(_) => true,
            });
        }
        Ok((candidates, total))
    }

    fn takes(&self, record: &ConnectionRecord) -> bool {
        self.number.is_none_or(|number| number == record.number)
            && self
                .mqtt_client
                .as_deref()
                .is_none_or(|id| record.mqtt_client() == Some(id))
            && self
                .user
                .as_deref()
                .is_none_or(|user| user == &*record.user)
            && self
                .mentioning
                .as_deref()
                .is_none_or(|text| record.mentions(text))
    }

    fn closed_candidate(&self, closed: Arc<ClosedConnection>) -> Candidate {
        let figure = match self.sort.rank() {
            Rank::StartedAt => closed
                .stopped_at
                .nanos()
                .saturating_sub(closed.record.started_at.nanos()),
            rank => rank.of(&closed.record),
        };
        Candidate {
            figure,
            number: closed.record.number,
            connection: OpenOrClosed::Closed(closed),
        }
    }

    fn sorted(&self, mut candidates: Vec<Candidate>) -> Vec<Candidate> {
        // Break ties by connection number. Otherwise two pages could overlap or skip a connection.
        match self.sort {
            Sort::By(_, Direction::Up) => {
                candidates.sort_unstable_by_key(|one| (one.figure, one.number.0));
            }
            Sort::By(_, Direction::Down) => {
                candidates.sort_unstable_by_key(|one| (std::cmp::Reverse(one.figure), one.number.0))
            }
            Sort::Stop => candidates.sort_by_key(|one| {
                (
                    std::cmp::Reverse(one.closed().map(|closed| closed.stopped_at)),
                    one.number.0,
                )
            }),
            Sort::Reason => candidates.sort_by_cached_key(|one| {
                (
                    one.closed().map(|closed| closed.reason.to_string()),
                    one.number.0,
                )
            }),
        }
        candidates
    }

    async fn entries<'a>(
        &self,
        context: &'a MonitorContext,
        scan: &Scan<'_>,
        page: Vec<Candidate>,
    ) -> Result<Vec<ConnectionEntry<'a>>, Refusal> {
        let mut open = OpenDetails::fetch(scan, &page).await?;
        if self.shown.subscriptions != Subscriptions::None {
            open.fetch_subscriptions(scan).await?;
        }
        let now = context.server_state.clock.now();
        let entries = page
            .into_iter()
            .filter_map(|candidate| match candidate.connection {
                OpenOrClosed::Open(..) => {
                    // The connection may have closed in the meantime.
                    let record = open.records.remove(&candidate.number.0)?;
                    let subscriptions = open.subscriptions.remove(&candidate.number.0);
                    let subscriptions = subscriptions.unwrap_or_default();
                    Some(ConnectionEntry::open(
                        context,
                        self.shown,
                        &record,
                        &subscriptions,
                        now,
                    ))
                }
                OpenOrClosed::Closed(closed) => {
                    Some(ConnectionEntry::closed(context, self.shown, &closed))
                }
            });
        Ok(entries.collect())
    }
}

/// The connections of an account with a subscription that overlaps `filter`.
async fn with_overlapping_subscriptions(
    context: &MonitorContext,
    scan: &Scan<'_>,
    account: Option<AccountId>,
    filter: &[u8],
) -> Result<HashSet<ClientNumber>, Refusal> {
    let wanted = SubscriptionFilter {
        account,
        meeting: Some(filter.into()),
        ..SubscriptionFilter::default()
    };
    let mut numbers = subscribers(context, scan, wanted).await?;
    if context.server_state.options.leafnodes.is_some() {
        let leafs = subscriptions_of_leafs(scan, account, None).await?;
        let overlaps = |one: &&SubscriptionRecord| intersection(filter, &one.subject).is_some();
        numbers.extend(leafs.iter().filter(overlaps).map(|one| one.client));
    }
    Ok(numbers)
}

/// The clients that have a subscription matching `wanted`.
async fn subscribers(
    context: &MonitorContext,
    scan: &Scan<'_>,
    wanted: SubscriptionFilter,
) -> Result<HashSet<ClientNumber>, Refusal> {
    let wanted = Arc::new(wanted);
    let mut numbers = HashSet::new();
    for shard in context.surveyor.shards() {
        let found = scan.subscriptions(shard, &wanted, 0, SUBSCRIPTIONS_MAX);
        numbers.extend(found.await?.0.iter().map(|record| record.client));
    }
    Ok(numbers)
}

/// The subscriptions of leaf nodes. As in nats-server, their `sid` is the subject followed by the
/// queue group.
async fn subscriptions_of_leafs(
    scan: &Scan<'_>,
    account: Option<AccountId>,
    numbers: Option<HashSet<ClientNumber>>,
) -> Result<Vec<SubscriptionRecord>, Refusal> {
    let wanted = EdgeFilter {
        family: Family::Leafs,
        account,
        numbers,
        detail: EdgeDetail::Listed,
    };
    let mut records = Vec::new();
    for leaf in scan.edges(wanted).await? {
        records.extend(leaf.subscriptions().map(|one| {
            SubscriptionRecord {
                client: leaf.link.facts.link.number,
                account: one.account,
                subject: one.pattern.clone(),
                queue: one.queue.clone(),
                sid: [&*one.pattern, b" ", &one.queue]
                    .concat()
                    .trim_ascii_end()
                    .into(),
                delivered: 0,
                imported: 0,
                limit: None,
            }
        }));
    }
    Ok(records)
}

/// The records and subscriptions of a page's open connections, keyed by connection number.
#[derive(Debug, Default)]
struct OpenDetails {
    records: HashMap<u64, ConnectionRecord>,
    shards: HashMap<ShardId, HashSet<Slot>>,
    subscriptions: HashMap<u64, Vec<SubscriptionRecord>>,
}

impl OpenDetails {
    async fn fetch(scan: &Scan<'_>, page: &[Candidate]) -> Result<OpenDetails, Refusal> {
        let mut by_shard: HashMap<ShardId, Vec<_>> = HashMap::new();
        for candidate in page {
            if let OpenOrClosed::Open(shard, ranked) = &candidate.connection {
                by_shard.entry(*shard).or_default().push(ranked.id);
            }
        }
        let mut open = OpenDetails::default();
        for (shard, of) in by_shard {
            let records = scan.records(shard, &of).await?;
            open.shards
                .insert(shard, of.iter().map(|id| id.slot).collect());
            open.records
                .extend(records.into_iter().map(|record| (record.number.0, record)));
        }
        Ok(open)
    }

    async fn fetch_subscriptions(&mut self, scan: &Scan<'_>) -> Result<(), Refusal> {
        let listed: usize = self
            .records
            .values()
            .map(|record| record.subscriptions)
            .sum();
        if listed > SUBSCRIPTIONS_MAX {
            return Err(Refusal::Unavailable(format!(
                "these connections have {listed} subscriptions, more than one page can list: use limit to request fewer"
            )));
        }
        let leafs = self.records.values().filter(|record| record.is_leaf);
        let leafs: HashSet<ClientNumber> = leafs.map(|record| record.number).collect();
        if !leafs.is_empty() {
            for one in subscriptions_of_leafs(scan, None, Some(leafs)).await? {
                self.subscriptions
                    .entry(one.client.0)
                    .or_default()
                    .push(one);
            }
        }
        for (shard, slots) in std::mem::take(&mut self.shards) {
            let wanted = Arc::new(SubscriptionFilter {
                slots: Some(slots),
                ..SubscriptionFilter::default()
            });
            let (found, _) = scan
                .subscriptions(shard, &wanted, 0, SUBSCRIPTIONS_MAX)
                .await?;
            for one in found {
                self.subscriptions
                    .entry(one.client.0)
                    .or_default()
                    .push(one);
            }
        }
        Ok(())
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
    fn read(text: &str) -> Result<StateFilter, Refusal> {
        match text.to_lowercase().as_str() {
            "" | "open" => Ok(StateFilter::Open),
            "closed" => Ok(StateFilter::Closed),
            "any" | "all" => Ok(StateFilter::Any),
            _ => Err(Refusal::Bad(format!("Error decoding state for {text}"))),
        }
    }
}

impl Sort {
    fn read(text: &str, state: StateFilter) -> Result<Sort, Refusal> {
        let down = |rank| Ok(Sort::By(rank, Direction::Down));
        match text {
            // Connection numbers are assigned in start order.
            "" | "cid" | "start" => Ok(Sort::By(Rank::Number, Direction::Up)),
            "subs" => down(Rank::Subscriptions),
            "pending" => down(Rank::Pending),
            "msgs_to" => down(Rank::MessagesTo),
            "msgs_from" => down(Rank::MessagesFrom),
            "bytes_to" => down(Rank::BytesTo),
            "bytes_from" => down(Rank::BytesFrom),
            "last" => down(Rank::ActiveAt),
            // Longest idle first.
            "idle" => Ok(Sort::By(Rank::ActiveAt, Direction::Up)),
            // The uptime is computed from the start time. Shortest first, as in nats-server.
            "uptime" => Ok(Sort::By(Rank::StartedAt, Direction::Up)),
            "rtt" => down(Rank::RoundTrip),
            "stop" | "reason" if state != StateFilter::Closed => Err(Refusal::Bad(format!(
                "sort by {text} only valid on closed connections"
            ))),
            "stop" => Ok(Sort::Stop),
            "reason" => Ok(Sort::Reason),
            _ => Err(Refusal::Bad(format!("invalid sorting option: {text}"))),
        }
    }

    fn rank(self) -> Rank {
        match self {
            Sort::By(rank, _) => rank,
            Sort::Stop | Sort::Reason => Rank::Number,
        }
    }
}

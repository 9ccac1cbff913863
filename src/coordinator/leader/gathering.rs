//! Builds responses that need stats from many streams: stream lists and account info. *Control
//! path.*
//!
//! Invariant: a `StatsQuery` keeps at most one response from each stream that it has queried.

use super::round::leader_subject;
use crate::catalog::Catalog;
use crate::context::Context;
use crate::setup::Network;
use crate::sums::{RECENT_MAX, Sum, clamped};
use crate::usage::Usage;
use serde::Serialize;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use trunkline_api::config::AccountLimits;
use trunkline_base::clock::MonoTime;
use trunkline_base::fair_queue::is_within_share;
use trunkline_jetstream::api::{self, AccountInfo, AccountStats, Call, List, Page, Server, Tier};
use trunkline_jetstream::cluster::messages::{self, ClientRequest, StreamUsage, ToReplica};
use trunkline_jetstream::cluster::{Assignment, Phase, subjects};

#[derive(Debug, Default)]
pub(crate) struct StatsQueries {
    /// Keyed by the random number that identifies the query in messages.
    in_progress: BTreeMap<u64, StatsQuery>,
}

/// A request that is waiting for responses from stream leaders.
#[derive(Debug, Default)]
pub(super) struct StatsQuery {
    client_request: ClientRequest,
    /// `None` for an account info request.
    page: Option<Page>,
    streams: Vec<Arc<Assignment>>,
    /// The responses so far, by stream number. They contain a stream info only for a list request.
    infos: BTreeMap<u64, Option<Value>>,
    expected_responses: usize,
    deadline: MonoTime,
}

#[derive(Debug, Default, Serialize)]
struct StreamList {
    #[serde(flatten)]
    list: List<Value>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    missing: Vec<String>,
}

/// Time limits for a query. Clients wait 5 s. Account info waits less, because the heartbeats
/// already give an approximate usage.
const LIST_TIMEOUT: Duration = Duration::from_secs(2);
const ACCOUNT_INFO_TIMEOUT: Duration = Duration::from_millis(250);
/// Maximum number of concurrent queries. One account can use half of them.
const CONCURRENT_QUERIES_MAX: usize = 512;

impl StatsQuery {
    /// Creates a query for a page of a list or, if `page` is `None`, for account info.
    pub(super) fn new(page: Option<Page>, streams: Vec<Arc<Assignment>>) -> Box<StatsQuery> {
        Box::new(StatsQuery {
            page,
            streams,
            ..StatsQuery::default()
        })
    }

    /// For an account with many streams, restricts the query to those that changed most recently,
    /// as known to the meta leader or the client's server. The usage of the other streams is taken
    /// from the last heartbeats.
    pub(super) fn limit_to_recent(
        &mut self,
        request: &ClientRequest,
        catalog: &Catalog,
        usage: &Usage,
    ) {
        if self.page.is_some() || self.streams.len() <= RECENT_MAX {
            return;
        }

        let account = &request.account;
        let mut numbers = BTreeSet::new();
        if let Some(sums) = usage.account_sums(account) {
            numbers.extend(sums.recent.iter().copied());
        }
        for name in &request.changed_streams {
            numbers.extend(
                catalog
                    .stream_by_name(account, name)
                    .map(|stream| stream.number),
            );
        }

        self.streams = numbers
            .iter()
            .filter_map(|number| catalog.streams.get(number))
            .filter(|stream| stream.phase != Phase::Creating)
            .cloned()
            .collect();
    }

    fn is_done(&self, context: &Context) -> bool {
        // Only a list waits longer while servers are slow.
        let is_late = self.deadline <= context.time.now
            && (self.page.is_none() || context.is_overdue(self.deadline));
        is_late || self.infos.len() >= self.expected_responses
    }

    /// Builds a page of a list from the responses so far.
    fn take_list(&mut self, mut page: Page) -> StreamList {
        let mut infos = Vec::new();
        let mut missing = Vec::new();
        for stream in &self.streams {
            match self.infos.remove(&stream.number).flatten() {
                Some(info) => infos.push(info),
                None => missing.push(stream.name().to_owned()),
            }
        }

        // Clients paginate by the number of streams that they have received, so the total must
        // exclude the missing ones.
        page.total -= missing.len();
        let streams = Some(infos);
        let list = List { page, streams };
        StreamList { list, missing }
    }
}

impl StatsQueries {
    pub(super) fn is_full_for(&self, account: &str) -> bool {
        let queries = self.in_progress.values();
        let of_account = queries.filter(|query| query.client_request.account == account);
        let total = self.in_progress.len();
        !is_within_share(of_account.count() + 1, total + 1, CONCURRENT_QUERIES_MAX)
    }

    /// Sends a query to each of its streams.
    pub(super) fn start(
        &mut self,
        client_request: ClientRequest,
        mut query: StatsQuery,
        context: &mut Context,
        network: &mut dyn Network,
    ) {
        let query_id = context.rng.next_u64();
        let with_info = query.page.is_some();
        let message = messages::encode(&ToReplica::Survey {
            number: query_id,
            from: context.known_peers.me,
            with_info,
        });

        let known_peers = &context.known_peers;
        for stream in &query.streams {
            let mut subject = leader_subject(stream, known_peers, network);
            // If a stream has no leader, any replica can describe it.
            if subject.is_none() && with_info && stream.group > 0 {
                let server = stream.live_servers(known_peers).next();
                subject =
                    server.map(|peer| subjects::replica(known_peers.cluster, peer, stream.number));
            }
            if let Some(subject) = subject {
                query.expected_responses += 1;
                context.outbox.publish(subject, message.clone());
            }
        }

        let timeout = if with_info {
            LIST_TIMEOUT
        } else {
            ACCOUNT_INFO_TIMEOUT
        };
        query.deadline = context.time.now.after(timeout);
        query.client_request = client_request;
        self.in_progress.insert(query_id, query);
    }

    pub(crate) fn handle_response(
        &mut self,
        query_id: u64,
        stream_usage: StreamUsage,
        info: Option<Value>,
        usage: &mut Usage,
    ) {
        let Some(query) = self.in_progress.get_mut(&query_id) else {
            return;
        };
        let number = stream_usage.number;
        if !query.streams.iter().any(|stream| stream.number == number) {
            return;
        }

        let is_first = query.infos.insert(number, info).is_none();
        if is_first && query.page.is_none() {
            usage.handle_queried_usage(stream_usage);
        }
        debug_assert!(query.infos.len() <= query.streams.len());
    }

    /// Abandons the queries, and returns their unanswered requests.
    pub(super) fn into_requests(self) -> impl Iterator<Item = ClientRequest> {
        (self.in_progress.into_values()).map(|query| query.client_request)
    }

    /// Responds to the requests that have all their stats, and to those that have timed out.
    pub(super) fn complete_ready(&mut self, usage: &Usage, context: &mut Context) {
        let done = self
            .in_progress
            .extract_if(.., |_, query| query.is_done(context));
        for (_, mut query) in done.collect::<Vec<_>>() {
            let request = &query.client_request;
            let call = Call::parse(request.subject.as_bytes());
            let response_type = call.map_or("", |call| call.response_type);
            let payload = if let Some(page) = query.page {
                api::serialize_response(response_type, Ok(query.take_list(page)))
            } else {
                let stats = account_stats(request, usage, &context.setup.server);
                api::serialize_response(response_type, Ok(AccountInfo { stats }))
            };
            context.respond(query.client_request, payload, false);
        }
    }
}

/// Builds an account's statistics from the usage of its streams. An untiered limit counts the bytes
/// of every replica, and a tiered limit counts those of only one.
fn account_stats(
    client_request: &ClientRequest,
    usage: &Usage,
    server: &Server,
) -> Option<AccountStats> {
    let limits = AccountLimits::from_numbers(&client_request.limits)?;
    let empty = |limits| Tier {
        memory: 0,
        storage: 0,
        reserved_memory: 0,
        reserved_storage: 0,
        streams: 0,
        consumers: 0,
        limits,
    };

    let mut tiers = BTreeMap::new();
    let mut whole = empty(limits);
    if limits.is_tier {
        whole.limits = AccountLimits::ZERO;
        for replicas in 1..=5 {
            if let Some(tier_limits) = limits.for_replicas(replicas) {
                tiers.insert(format!("R{replicas}"), empty(tier_limits));
            }
        }
    }

    let account = &client_request.account;
    let by_tier = usage.account_sums(account).map(|sums| &sums.by_tier);
    for (replicas, sums) in by_tier.into_iter().flatten().enumerate() {
        // Streams keep their tier when the account's JWT drops it.
        let name = format!("R{replicas}");
        if limits.is_tier && sums.iter().any(|sum| sum.streams + sum.consumers > 0) {
            tiers
                .entry(name.clone())
                .or_insert_with(|| empty(AccountLimits::ZERO));
        }
        if let Some(tier) = tiers.get_mut(&name) {
            add_usage(tier, sums, replicas);
        }
        add_usage(&mut whole, sums, replicas);
    }

    Some(AccountStats {
        whole,
        domain: server.domain.clone(),
        api: usage
            .requests
            .sum(account, client_request.origin, client_request.counts),
        tiers,
    })
}

/// Adds the sums of the streams with this many replicas to `tier`.
fn add_usage(tier: &mut Tier, sums: &[Sum; 2], replicas: usize) {
    let [in_memory, in_files] = sums;
    let add = |total: &mut u64, amount: i128| *total = total.saturating_add(clamped(amount));
    add(&mut tier.memory, in_memory.bytes * replicas as i128);
    add(&mut tier.storage, in_files.bytes * replicas as i128);
    add(&mut tier.reserved_memory, in_memory.reserved);
    add(&mut tier.reserved_storage, in_files.reserved);

    let count = |sum: i128| usize::try_from(sum).unwrap_or(usize::MAX);
    let consumers = count(in_memory.consumers + in_files.consumers);
    tier.streams += count(in_memory.streams + in_files.streams);
    tier.consumers = tier.consumers.saturating_add(consumers);
}

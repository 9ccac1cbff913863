//! Builds responses that need stats from many streams: stream lists and account info. *Control
//! path.*
//!
//! Invariant: a `StatsQuery` keeps at most one response from each stream that it has queried.

use super::round::leader_subject;
use crate::catalog::Catalog;
use crate::context::Context;
use crate::setup::Network;
use crate::sums::{RECENT_MAX, clamped};
use crate::usage::Usage;
use serde::Serialize;
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use trunkline_api::config::{AccountLimits, Storage};
use trunkline_base::clock::MonoTime;
use trunkline_base::fair_queue::is_within_share;
use trunkline_jetstream::api::{self, AccountInfo, AccountStats, Call, List, Page, Server, Tier};
use trunkline_jetstream::cluster::messages::{self, ClientRequest, StreamUsage, ToReplica};
use trunkline_jetstream::cluster::{Assignment, Phase, storage_index, subjects};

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
    deadline: Option<MonoTime>,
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
        let sums = usage.account_sums(&request.account);
        let recent = sums.into_iter().flat_map(|it| it.recent.iter().copied());
        let changed = request.changed_streams.iter();
        let changed = changed.filter_map(|name| catalog.stream_by_name(&request.account, name));
        let numbers: BTreeSet<u64> = recent.chain(changed.map(|it| it.number)).collect();
        let assignments = numbers.iter().filter_map(|it| catalog.streams.get(it));
        let created = assignments.filter(|it| it.phase != Phase::Creating);
        self.streams = created.cloned().collect();
    }
}

impl StatsQueries {
    pub(super) fn is_full_for(&self, account: &str) -> bool {
        let account_queries = self
            .in_progress
            .values()
            .filter(|it| it.client_request.account == account);
        !is_within_share(
            account_queries.count() + 1,
            self.in_progress.len() + 1,
            CONCURRENT_QUERIES_MAX,
        )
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
        for stream in &query.streams {
            let cluster = context.known_peers.cluster;
            // If a stream has no leader, any replica can describe it.
            let live_replica = stream
                .active
                .iter()
                .find(|peer| with_info && stream.group > 0 && context.known_peers.is_up(**peer));
            let subject = leader_subject(stream, &context.known_peers, network).or_else(|| {
                live_replica.map(|peer| subjects::replica(cluster, *peer, stream.number))
            });
            query.expected_responses += usize::from(subject.is_some());
            if let Some(subject) = subject {
                context.outbox.publish(subject, message.clone());
            }
        }
        query.deadline = Some(context.time.now.after(if with_info {
            LIST_TIMEOUT
        } else {
            ACCOUNT_INFO_TIMEOUT
        }));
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
        let was_queried = query
            .streams
            .iter()
            .any(|it| it.number == stream_usage.number);
        if was_queried
            && query.infos.insert(stream_usage.number, info).is_none()
            && query.page.is_none()
        {
            usage.handle_queried_usage(stream_usage);
        }
        debug_assert!(query.infos.len() <= query.streams.len());
    }

    /// Responds to the requests that have all their stats, and to those that have timed out.
    pub(super) fn complete_ready(&mut self, usage: &Usage, context: &mut Context) {
        let now = context.time.now;
        let is_done = |it: &StatsQuery| {
            let is_late = |at| at <= now && (it.page.is_none() || context.is_overdue(at));
            it.infos.len() >= it.expected_responses || it.deadline.is_some_and(is_late)
        };
        let (finished, unfinished) = std::mem::take(&mut self.in_progress)
            .into_iter()
            .partition(|(_, it)| is_done(it));
        self.in_progress = unfinished;
        for StatsQuery {
            client_request,
            page,
            streams,
            mut infos,
            ..
        } in BTreeMap::into_values(finished)
        {
            let response_type = Call::parse(client_request.subject.as_bytes())
                .map_or("", |call| call.response_type);
            let payload = match page {
                None => api::serialize_response(
                    response_type,
                    Ok(AccountInfo {
                        stats: account_stats(&client_request, usage, &context.setup.server),
                    }),
                ),
                Some(page) => {
                    let mut stream_infos = Vec::new();
                    let mut missing = Vec::new();
                    for stream in &streams {
                        match infos.remove(&stream.number).flatten() {
                            Some(info) => stream_infos.push(info),
                            None => missing.push(stream.name().to_owned()),
                        }
                    }
                    // Clients paginate by the number of streams that they have received, so the
                    // total must exclude the missing ones.
                    let page = Page {
                        total: page.total - missing.len(),
                        ..page
                    };
                    api::serialize_response(
                        response_type,
                        Ok(StreamList {
                            list: List {
                                page,
                                streams: Some(stream_infos),
                            },
                            missing,
                        }),
                    )
                }
            };
            context.respond(client_request, payload, false);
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
    let tiers = (1..=5)
        .filter(|_| limits.is_tier)
        .filter_map(|tier| Some((format!("R{tier}"), empty(limits.for_replicas(tier)?))));
    let mut tiers: BTreeMap<String, Tier> = tiers.collect();
    let mut total = empty(if limits.is_tier {
        AccountLimits::ZERO
    } else {
        limits
    });
    let sums = usage
        .account_sums(&client_request.account)
        .map(|it| it.by_tier);
    for (replicas, tier_sums) in sums.into_iter().flatten().enumerate() {
        let [in_memory, in_files] =
            [Storage::Memory, Storage::File].map(|it| tier_sums[storage_index(it)]);
        // Streams keep their tier when the account's JWT drops it.
        if limits.is_tier && tier_sums.iter().any(|it| it.streams + it.consumers > 0) {
            let tier = tiers.entry(format!("R{replicas}"));
            tier.or_insert_with(|| empty(AccountLimits::ZERO));
        }
        for sum in tiers
            .get_mut(&format!("R{replicas}"))
            .into_iter()
            .chain([&mut total])
        {
            let add = |sum: &mut u64, amount: i128| *sum = sum.saturating_add(clamped(amount));
            add(&mut sum.memory, in_memory.bytes * replicas as i128);
            add(&mut sum.storage, in_files.bytes * replicas as i128);
            add(&mut sum.reserved_memory, in_memory.reserved);
            add(&mut sum.reserved_storage, in_files.reserved);
            let count = |sum: i128| usize::try_from(sum).unwrap_or(usize::MAX);
            sum.streams += count(in_memory.streams + in_files.streams);
            sum.consumers = sum
                .consumers
                .saturating_add(count(in_memory.consumers + in_files.consumers));
        }
    }
    Some(AccountStats {
        whole: total,
        domain: server.domain.clone(),
        api: usage.requests.sum(
            &client_request.account,
            client_request.origin,
            client_request.counts,
        ),
        tiers,
    })
}

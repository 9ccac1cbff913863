//! The subscriptions that a shard believes to be behind one of its links, as the monitor gets them.

use super::model::{Wish, Wishes};
use crate::geography::ACCOUNTS;
use std::sync::Arc;
use trunkline::base::ids::ClientNumber;
use trunkline::links::LinkFamily;
use trunkline::model::builtin_accounts;
use trunkline::session::route::RemoteSubscription;
use trunkline::shard::Shard;
use trunkline::shard::command::{Command, CommandResponse};
use trunkline::shard::stats::{EdgeCursor, EdgeDetail, EdgeFilter, StatsPage, StatsQuery};

/// Without origins and weights, and without the subscriptions of the servers themselves.
pub(super) fn known_on(shard: &mut Shard, family: LinkFamily, link: ClientNumber) -> Wishes {
    let all = match family {
        LinkFamily::Routes => of_route(shard, link),
        LinkFamily::Leafs | LinkFamily::Gateways => of_edge(shard, family, link),
    };
    let first = builtin_accounts().len();
    let wish = |one: &RemoteSubscription| {
        let account = (one.account.0 as usize).checked_sub(first)?;
        let [pattern, group] = [&one.pattern, &one.queue].map(|it| String::from_utf8_lossy(it));
        let is_of_clients = account < ACCOUNTS && !pattern.starts_with(['$', '_']);
        is_of_clients.then(|| (Wish::new(account, &pattern, &group), 1))
    };
    Wishes(all.iter().filter_map(wish).collect())
}

fn of_route(shard: &mut Shard, link: ClientNumber) -> Vec<RemoteSubscription> {
    let mut all = Vec::new();
    let mut from = Some(0);
    while let Some(cursor) = from {
        let outcome = shard.run_command(&Command::RouteSubscriptions(link, cursor));
        let CommandResponse::RouteSubscriptions(page, next) = outcome else {
            unreachable!("the answer fits the question");
        };
        all.extend(page);
        from = next;
    }
    all
}

fn of_edge(shard: &Shard, family: LinkFamily, link: ClientNumber) -> Vec<RemoteSubscription> {
    let filter = Arc::new(EdgeFilter {
        numbers: Some([link].into()),
        detail: EdgeDetail::Listed,
        ..EdgeFilter::all(family)
    });
    let mut all = Vec::new();
    let mut cursor = Some(EdgeCursor::default());
    while let Some(from) = cursor {
        let filter = Arc::clone(&filter);
        let page = shard.query_stats(&StatsQuery::Edges { from, filter });
        let StatsPage::Edges { edges, next, .. } = page else {
            unreachable!("the answer fits the question");
        };
        all.extend(edges.iter().flat_map(|edge| edge.subscriptions()).cloned());
        cursor = next;
    }
    all
}

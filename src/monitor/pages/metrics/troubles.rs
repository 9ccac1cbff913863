//! The metrics that say what is wrong, and which rate limits slow clients down.

use super::family::{Families, Value};
use super::jetstream::STREAMS_MAX;
use crate::context::MonitorContext;
use crate::reply::Refusal;
use crate::surveyor::ShardCounts;
use crate::troubles::rules::{self, Level};

pub(super) async fn add(
    families: &mut Families,
    context: &MonitorContext,
    shards: &[ShardCounts],
) -> Result<(), Refusal> {
    let server = || ("server_name", context.server_state.info.server_name.clone());
    for trouble in rules::all(context).await?.into_iter().take(STREAMS_MAX) {
        let level = match trouble.level {
            Level::Critical => "critical",
            Level::Warning => "warning",
        };
        let labels = vec![
            server(),
            ("kind", trouble.kind.to_owned()),
            ("level", level.to_owned()),
            ("about", trouble.about),
            ("account", trouble.account),
            ("stream_name", trouble.stream),
            ("consumer_name", trouble.consumer),
        ];
        families.add(
            "trunkline_trouble",
            "Something is wrong, as the console shows it",
            labels,
            Value::Gauge(1.0),
        );
    }
    for (scope, name, limiter) in shards
        .iter()
        .take(1)
        .flat_map(|shard| shard.counts.limiters.iter())
    {
        let labels = vec![
            server(),
            ("scope", scope.to_owned()),
            ("name", name.to_owned()),
        ];
        let help = "Messages that have waited for a rate limit";
        families.add(
            "trunkline_rate_limit_waits",
            help,
            labels,
            Value::Count(limiter.waits()),
        );
    }
    Ok(())
}

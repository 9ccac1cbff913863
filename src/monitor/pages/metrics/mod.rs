//! `/metrics`: Prometheus metrics in the OpenMetrics format. `docs/reference/metrics.md` lists
//! them.
//!
//! There are two groups. `gnatsd_*`, `jetstream_*` and `nss_*` are the metrics of
//! prometheus-nats-exporter, derived from the monitoring pages by that exporter's rules. Dashboards
//! and alerts that were written for the exporter therefore work without it. `trunkline_*` are
//! Trunkline's own metrics.
//!
//! Invariant: label cardinality is bounded by the configuration, not by clients. A label identifies
//! a server, a shard, a lane, a link, an account or a reason. The exceptions have their own limits:
//! the last [`SLOW_CONSUMERS_MAX`] slow consumers, streams and their consumers ([`jetstream`],
//! [`replicas`], [`streaming`], [`alerts`]), and the first leaf nodes and gateways ([`edges`]).
//! Individual connections are only on `/connz`.

mod alerts;
mod archive;
mod cluster;
mod edges;
mod expiries;
mod exporter;
mod family;
mod jetstream;
mod ledger;
mod own;
mod replica_links;
mod replicas;
mod streaming;

use super::accounts::{AccountFlags, Accstatz};
use super::jsz::{JetstreamVarz, Jsz, JszQuery};
use super::routez::Routez;
use super::subsz::Subsz;
use super::varz::Varz;
use crate::context::MonitorContext;
use crate::exposition::OPEN_METRICS;
use crate::reply::{ChunkedBody, Rejection, Reply};
use crate::slow_consumers::newest_slow_consumers;
use crate::surveyor::streams_query;
use crate::totals::Totals;
use exporter::Exporter;
use family::Families;
use trunkline_shards::shard::stats::StreamListing;

/// Maximum number of recent slow consumers that get their own series.
const SLOW_CONSUMERS_MAX: usize = 16;

/// If the samples take more memory than this, the page is encoded incrementally while it is sent.
const BUFFERED_BYTES_MAX: usize = 1 << 20;

pub(super) async fn page(context: &MonitorContext) -> Result<Reply, Rejection> {
    let state = &context.server_state;
    let server_id = &state.info.server_id;
    let shards = context.collector.counts().await?;
    let accounts = context.collector.scan().await?.accounts().await?;
    let slow_consumers = newest_slow_consumers(context, SLOW_CONSUMERS_MAX).await?;
    let connection_totals = accounts.total().open;
    let totals = Totals::from_shards(&shards);
    let mut families = Families::default();

    // The metrics that prometheus-nats-exporter derives from the monitoring pages.
    let mut exporter = Exporter::new(&mut families, server_id);
    let health_query = streams_query(StreamListing::Health);
    let overview = context.overview(vec![health_query]).await?;
    let jetstream_varz = JetstreamVarz::new(context, &overview);
    exporter.add_page("varz", &Varz::new(context, &shards, jetstream_varz));
    exporter.add_page("subsz", &Subsz::new(context, totals.index.into()));
    let links = context.links().await?;
    exporter.add_page("routez", &Routez::new(context, &links));
    exporter.add_connections(&connection_totals);

    let flags = context
        .accounts()
        .map(|(_, account)| (&*account.name, AccountFlags::new(context, account)));
    // `true` includes the accounts that have no connections.
    exporter.add_accounts(
        &Accstatz::new(context, &accounts, true),
        context.system_account(),
        &flags.collect(),
    );
    let streams_are_healthy = super::healthz::streams_are_healthy(context, &overview);
    exporter.add_health(!totals.in_lame_duck, streams_are_healthy);

    let streams = Jsz::new(context, &JszQuery::for_metrics()).await?;
    jetstream::add(&mut families, &state.info, streams);
    streaming::add(&mut families, context).await?;
    edges::add(&mut families, context).await?;

    // Trunkline's own metrics.
    replicas::add(&mut families, context).await?;
    alerts::add(&mut families, context, &shards).await?;
    // Read the archive's status after the alerts, whose evaluation waits for the shards. That way,
    // a page with an archive alert also shows the lag behind it.
    archive::add(&mut families, context);
    expiries::add(&mut families, context);

    own::add(&mut families, server_id, &shards, &connection_totals);
    own::add_release(&mut families, &state.info.trunkline);
    own::add_driver(&mut families, state.io);
    own::add_memory_limit(&mut families, state.options.memory);
    own::add_threads(&mut families, &state.threads);

    if state.route_address.is_some() {
        cluster::add(&mut families, state, &links);
    }
    if state.options.is_replicated() {
        for shard in &shards {
            let labels = vec![("shard", shard.shard.to_string())];
            replica_links::add(&mut families, &labels, &shard.counts.snapshot.replica_links);
        }
    }

    own::add_log(&mut families, server_id, state.logger.lost_lines());
    if let Some(store) = &state.store {
        own::add_store(&mut families, server_id, &store.snapshot());
        let totals = overview.stream_totals();
        own::add_streams(&mut families, &overview.totals_by_shard);
        let options = state.options.jetstream.as_ref();
        own::add_memory(&mut families, server_id, &totals, options);
        own::add_store_failures(&mut families, server_id, &totals);
    }
    for slow_consumer in &slow_consumers {
        let account = context.account_name(slow_consumer.account);
        own::add_slow_consumer(&mut families, account, slow_consumer);
    }

    Ok(encode(families))
}

fn encode(families: Families) -> Reply {
    let held_bytes = families.bytes();
    if held_bytes <= BUFFERED_BYTES_MAX {
        let text: String = families.into_text().collect();
        return Reply::page(OPEN_METRICS, text);
    }

    let rest = Box::new(families.into_text().map(String::into_bytes));
    Reply::chunked(OPEN_METRICS, ChunkedBody { held_bytes, rest })
}

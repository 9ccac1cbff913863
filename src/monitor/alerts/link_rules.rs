//! Alerts for this server's cluster and links.
//!
//! A missing server causes many alerts. Each names it in `cause`, so that the console can group
//! them.

use super::history::record_servers;
use super::rules::Alert;
use super::snapshot::Stream;
use crate::context::MonitorContext;
use crate::dials;
use crate::events::pluralize;
use crate::go_json::Time;
use crate::reply::Rejection;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_jetstream::cluster::report::{CatalogReport, StrandedReport};
use trunkline_routing::links::RouteFailure;

/// How long the alert for another server with this server's name lasts after that server's last
/// handshake. This exceeds the maximum delay between dials.
const DUPLICATE_NAME_RETENTION: Duration = Duration::from_secs(40);

pub(super) async fn link_alerts(context: &MonitorContext) -> Result<Vec<Alert>, Rejection> {
    let state = &context.server_state;
    let mesh = &state.mesh;
    let now = context.clock();
    let server_name = &state.info.server_name;

    record_servers(context).await?;
    let mut alerts = duplicate_name_alerts(context);
    let has_duplicate_name = alerts.iter().any(|alert| alert.server == *server_name);

    let meta = context.meta_report().await?;
    let history = &context.alert_state.history;
    let missing = match &meta {
        Some(meta) => history.borrow_mut().record_down_servers(meta, now),
        None => history.borrow().departed(now),
    };
    let stranded = meta
        .as_ref()
        .map_or(&[][..], |report| &report.stranded_streams);
    alerts.extend(missing_server_alerts(context, missing, stranded).await?);

    if let Some(meta) = &meta {
        alerts.extend(meta_group_alerts(meta, server_name));
        // A server that is locked out because of its name cannot know whether the others have a
        // leader.
        if !has_duplicate_name {
            alerts.extend(leaderless_alert(meta));
        }
    }

    if state.options.jetstream.is_some() && state.capacity.domain.matches_hub.load(Relaxed) {
        let text = "has the JetStream domain of its hub, but streams of its own. Give it another \
                    domain, or move its streams to the hub and turn its JetStream off";
        alerts.push(Alert::critical("shared_domain", text).about(format!("Server {server_name}")));
    }

    let route_failures = mesh.route_failures.iter();
    for failure in route_failures.filter(|failure| !failure.is_duplicate_name) {
        alerts.push(route_alert(failure));
    }
    if mesh.links_missing > 0 {
        let text = format!(
            "lacks {} to other servers",
            pluralize(mesh.links_missing as u64, "link")
        );
        alerts.push(Alert::warning("route_down", text).about(format!("Server {server_name}")));
    }

    alerts.extend(edge_alerts(context));
    Ok(alerts)
}

/// Alerts for the configured leaf node and gateway links that are down.
fn edge_alerts(context: &MonitorContext) -> Vec<Alert> {
    let server_name = &context.server_state.info.server_name;
    let mut alerts = Vec::new();
    for (kind, link_type, dials) in [
        ("leaf_down", "leaf", dials::remotes(context)),
        ("gateway_down", "gateway", dials::gateways(context)),
    ] {
        for dial in dials.iter().filter(|dial| !dial.is_up) {
            let text = ["is down", dial.error].join(": ");
            let target = if dial.name.is_empty() {
                &dial.urls.join(", ")
            } else {
                dial.name
            };
            let about = format!("The {link_type} link from {server_name} to {target}");
            alerts.push(Alert::critical(kind, text.trim_end_matches(": ")).about(about));
        }
    }
    alerts
}

fn route_alert(failure: &RouteFailure) -> Alert {
    let problem = if failure.is_rejected {
        "fails its handshake"
    } else {
        "cannot reach any server"
    };
    let alert = Alert {
        cause: failure.departed.clone().unwrap_or_default(),
        ..Alert::warning("route_down", format!("{problem}: {}", failure.reason))
    };
    alert.about(format!("The route to {}", failure.address))
}

/// Alerts for names that are used by more than one server.
fn duplicate_name_alerts(context: &MonitorContext) -> Vec<Alert> {
    let state = &context.server_state;
    let mut names: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
    for entry in &state.mesh.duplicate_names {
        if entry
            .last_seen_at
            .is_none_or(|at| context.clock().since(at) < DUPLICATE_NAME_RETENTION)
        {
            // `last_seen_at` is set if the duplicate name is this server's own, so list its address
            // too.
            let local_address = entry.last_seen_at.and(state.route_address);
            let addresses = names.entry(&entry.name).or_default();
            addresses.extend(entry.addresses.iter().cloned());
            addresses.extend(local_address.map(|address| address.to_string()));
        }
    }

    let alerts = names.into_iter().map(|(name, addresses)| {
        let text = format!(
            "is used by the servers at {}. Give each server its own server_name",
            Vec::from_iter(addresses).join(" and ")
        );
        let alert = Alert {
            server: name.to_owned(),
            ..Alert::critical("duplicate_name", text)
        };
        alert.about(format!("The name {name}"))
    });
    alerts.collect()
}

/// Alerts for missing servers. `missing` holds their names, each with the time at which it was
/// first found missing.
async fn missing_server_alerts(
    context: &MonitorContext,
    missing: Vec<(String, MonoTime)>,
    stranded: &[StrandedReport],
) -> Result<Vec<Alert>, Rejection> {
    if missing.is_empty() {
        return Ok(Vec::new());
    }

    let state = &context.server_state;
    let links = context.links().await?;
    let alerts = missing.into_iter().map(|(name, noticed_at)| {
        let mut departures = state.mesh.departures.iter();
        let departure = departures.find(|departure| departure.name == name);
        let mut reason = if links.iter().any(|link| link.info.server_name == name) {
            "its routes are open, but its JetStream is not responding".to_owned()
        } else if let Some(departure) = departure {
            departure.reason.to_owned()
        } else {
            format!("{} has no route to it", state.info.server_name)
        };

        let mut route_failures = state.mesh.route_failures.iter();
        if let Some(failure) = route_failures.find(|entry| entry.departed.as_ref() == Some(&name)) {
            reason = format!(
                "{reason}, and a new route to {} fails: {}",
                failure.address, failure.reason
            );
        }

        let streams = stranded
            .iter()
            .filter(|stream| stream.servers.contains(&name));
        let offline = match streams.count() {
            0 => String::new(),
            count => format!(", with {} offline", pluralize(count as u64, "stream")),
        };

        let since = departure.map_or(noticed_at, |entry| entry.at.min(noticed_at));
        Alert {
            about: format!("Server {name}"),
            since: Some(Time(context.time_of_day(since))),
            server: name,
            reason: reason.clone(),
            ..Alert::critical("server_missing", format!("is missing{offline}: {reason}"))
        }
    });
    Ok(alerts.collect())
}

/// The alert for a stranded stream: one whose servers are all down.
pub fn stranded_alert(stream: &StrandedReport) -> Alert {
    let text = format!(
        "is offline: its servers are down ({})",
        stream.servers.join(", ")
    );
    let alert = Alert {
        cause: stream.servers.first().cloned().unwrap_or_default(),
        ..Alert::critical("stream_offline", text)
    };
    alert.for_stream(&stream.account, &stream.stream, "")
}

/// The alert for a stream whose only replica is on the stalled disk of the server `server_name`.
pub fn stalled_disk_alert(
    stream: &Stream,
    server_name: &str,
    stuck_for: Duration,
) -> Option<Alert> {
    (stream.replicas == 1 && !stream.is_in_memory()).then(|| {
        let text = format!(
            "cannot store messages: the disk of server {server_name} has not completed a write for {}s",
            stuck_for.as_secs()
        );
        Alert::critical("disk", text).for_stream(&stream.account, &stream.name, "")
    })
}

/// Alerts derived from the meta group's report. `server_name` is the name of this server.
pub fn meta_group_alerts(meta: &CatalogReport, server_name: &str) -> Vec<Alert> {
    let mut alerts: Vec<Alert> = meta.stranded_streams.iter().map(stranded_alert).collect();
    for left_out in &meta.excluded_streams {
        let text = format!("is not loaded on server {server_name}: {}", left_out.reason);
        let alert = if left_out.is_superseded {
            Alert::warning("stream_left_out", text)
        } else {
            Alert::critical("stream_left_out", text)
        };
        alerts.push(alert.for_stream(&left_out.account, &left_out.stream, ""));
    }

    if meta.was_rescued {
        let text = format!(
            "has continued from the metadata of {server_name}, without a majority. Streams that were \
             created, changed or deleted while that server was behind may be missing, or as they \
             were before"
        );
        alerts.push(Alert::critical("catalog_rescued", text).about("The cluster"));
    }
    for leaderless in &meta.leaderless_streams {
        let alert = Alert::critical("stream_waits", &leaderless.reason);
        alerts.push(alert.for_stream(&leaderless.account, &leaderless.stream, ""));
    }
    for (account, stream) in &meta.forked_streams {
        let text = format!(
            "has lost changes that only its replica on {server_name} had. That replica is replaced, and \
             its files are set aside"
        );
        alerts.push(Alert::critical("replica_forked", text).for_stream(account, stream, ""));
    }

    if let Some(stuck_for) = meta.disk_stuck_for {
        let text = format!(
            "cannot store messages: its disk has not completed a write for {}s",
            stuck_for.as_secs()
        );
        alerts.push(Alert::critical("disk", text).about(format!("Server {server_name}")));
    }
    if let Some(skew) = &meta.clock_skew {
        alerts.push(Alert::warning("clock_skew", skew).about(format!("Server {server_name}")));
    }
    if let Some(problem) = &meta.alert {
        let text = format!("has a problem with its JetStream cluster. {problem}");
        alerts.push(Alert::critical("catalog", text).about(format!("Server {server_name}")));
    }
    alerts
}

pub fn leaderless_alert(meta: &CatalogReport) -> Option<Alert> {
    if !meta.cluster.leader.is_empty() {
        return None;
    }

    let text = match &meta.awaited_servers {
        Some(absent_servers) => format!("is not formed yet: it is waiting for {absent_servers}"),
        None => "has no leader: streams and consumers cannot be created or changed".to_owned(),
    };
    Some(Alert::critical("no_leader", text).about("The cluster"))
}

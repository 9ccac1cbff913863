//! Alerts for this server's cluster and links.
//!
//! A missing server causes many alerts. Each names it in `cause`, so that the console can group
//! them.

use super::census::Stream;
use super::history::record_servers;
use super::rules::{Trouble, some};
use crate::context::MonitorContext;
use crate::dials;
use crate::go_json::Time;
use crate::reply::Refusal;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_jetstream::cluster::report::{CatalogReport, StrandedReport};
use trunkline_routing::links::RouteFailure;

/// How long the alert for another server with this server's name lasts after that server's last
/// handshake. This exceeds the maximum delay between dials.
const NAMESAKE_FOR: Duration = Duration::from_secs(40);

pub(super) async fn of_links(context: &MonitorContext) -> Result<Vec<Trouble>, Refusal> {
    let mesh = &context.server_state.mesh;
    let now = context.clock();
    let own = &context.server_state.info.server_name;
    record_servers(context).await?;
    let mut all = of_names(context);
    let has_namesake = all.iter().any(|one| one.server == *own);
    let catalog = context.catalog().await?;
    let missing = match &catalog {
        Some(catalog) => context
            .trends
            .history
            .borrow_mut()
            .record_down_servers(catalog, now),
        None => context.trends.history.borrow().departed(now),
    };
    let stranded = catalog.as_ref().map_or(&[][..], |it| &it.stranded);
    all.extend(of_missing(context, missing, stranded).await?);
    if let Some(catalog) = &catalog {
        all.extend(of_catalog(catalog, own));
        // A server that is locked out because of its name cannot know whether the others have a
        // leader.
        all.extend(leaderless(catalog).filter(|_| !has_namesake));
    }
    let state = &context.server_state;
    if state.options.jetstream.is_some() && state.capacity.domain.is_that_of_hub.load(Relaxed) {
        let text = "has the JetStream domain of its hub, but streams of its own. Give it another \
                    domain, or move its streams to the hub and turn its JetStream off";
        all.push(Trouble::critical("shared_domain", text).about(format!("Server {own}")));
    }
    let faults = mesh.route_faults.iter();
    all.extend(faults.filter(|one| !one.is_namesake).map(of_route));
    if mesh.links_missing > 0 {
        let text = format!(
            "lacks {} to other servers",
            some(mesh.links_missing as u64, "link")
        );
        all.push(Trouble::warning("route_down", text).about(format!("Server {own}")));
    }
    for (kind, what, dials) in [
        ("leaf_down", "leaf", dials::remotes(context)),
        ("gateway_down", "gateway", dials::gateways(context)),
    ] {
        for dial in dials.iter().filter(|dial| !dial.is_up) {
            let text = ["is down", dial.error].join(": ");
            let to = if dial.name.is_empty() {
                &dial.urls.join(", ")
            } else {
                dial.name
            };
            all.push(
                Trouble::critical(kind, text.trim_end_matches(": "))
                    .about(format!("The {what} link from {own} to {to}")),
            );
        }
    }
    Ok(all)
}

fn of_route(fault: &RouteFailure) -> Trouble {
    let what = if fault.is_refused {
        "is rejected"
    } else {
        "cannot reach any server"
    };
    let trouble = Trouble {
        cause: fault.departed.clone().unwrap_or_default(),
        ..Trouble::warning("route_down", format!("{what}: {}", fault.reason))
    };
    trouble.about(format!("The route to {}", fault.address))
}

/// Alerts for names that are used by more than one server.
fn of_names(context: &MonitorContext) -> Vec<Trouble> {
    let state = &context.server_state;
    let mut names: BTreeMap<&str, BTreeSet<String>> = BTreeMap::new();
    for one in &state.mesh.duplicate_names {
        if one
            .met_at
            .is_none_or(|at| context.clock().since(at) < NAMESAKE_FOR)
        {
            // `last_seen_at` is set if the duplicate name is this server's own, so list its address
            // too.
            let own = one.met_at.and(state.route_address);
            let addresses = names.entry(&one.name).or_default();
            addresses.extend(one.addresses.iter().cloned());
            addresses.extend(own.map(|address| address.to_string()));
        }
    }
    let troubles = names.into_iter().map(|(name, addresses)| {
        let text = format!(
            "is used by the servers at {}. Give each server its own server_name",
            Vec::from_iter(addresses).join(" and ")
        );
        let trouble = Trouble {
            server: name.to_owned(),
            ..Trouble::critical("duplicate_name", text)
        };
        trouble.about(format!("The name {name}"))
    });
    troubles.collect()
}

/// Alerts for missing servers. `missing` holds their names, each with the time at which it was
/// first found missing.
async fn of_missing(
    context: &MonitorContext,
    missing: Vec<(String, Now)>,
    stranded: &[StrandedReport],
) -> Result<Vec<Trouble>, Refusal> {
    if missing.is_empty() {
        return Ok(Vec::new());
    }
    let state = &context.server_state;
    let links = context.links().await?;
    let troubles = missing.into_iter().map(|(name, noticed_at)| {
        let departure = state.mesh.departures.iter().find(|one| one.name == name);
        let mut reason = match departure {
            _ if links.iter().any(|link| link.facts.server_name == name) => {
                "its routes are open, but its JetStream is not responding".to_owned()
            }
            Some(departure) => departure.reason.to_owned(),
            None => format!("{} has no route to it", state.info.server_name),
        };
        let mut faults = state.mesh.route_faults.iter();
        if let Some(fault) = faults.find(|one| one.departed.as_ref() == Some(&name)) {
            reason = format!(
                "{reason}, and a new route to {} fails: {}",
                fault.address, fault.reason
            );
        }
        let offline = match stranded
            .iter()
            .filter(|one| one.servers.contains(&name))
            .count()
        {
            0 => String::new(),
            count => format!(", with {} offline", some(count as u64, "stream")),
        };
        let since = departure.map_or(noticed_at, |one| one.at.min(noticed_at));
        Trouble {
            about: format!("Server {name}"),
            since: Some(Time(context.time_of_day(since))),
            server: name,
            reason: reason.clone(),
            ..Trouble::critical("server_missing", format!("is missing{offline}: {reason}"))
        }
    });
    Ok(troubles.collect())
}

/// The alert for a stranded stream: one whose servers are all down.
pub fn of_stranded(stream: &StrandedReport) -> Trouble {
    let text = format!(
        "is offline: its servers are down ({})",
        stream.servers.join(", ")
    );
    let trouble = Trouble {
        cause: stream.servers.first().cloned().unwrap_or_default(),
        ..Trouble::critical("stream_offline", text)
    };
    trouble.of(&stream.account, &stream.stream, "")
}

/// The alert for a stream whose only replica is on the stalled disk of the server `server_name`.
pub fn of_stalled(stream: &Stream, own: &str, stuck_for: Duration) -> Option<Trouble> {
    (stream.replicas == 1 && !stream.is_in_memory()).then(|| {
        let text = format!(
            "cannot store messages: the disk of server {own} has not completed a write for {}s",
            stuck_for.as_secs()
        );
        Trouble::critical("disk", text).of(&stream.account, &stream.name, "")
    })
}

/// Alerts derived from the meta group's report. `server_name` is the name of this server.
pub fn of_catalog(catalog: &CatalogReport, own: &str) -> Vec<Trouble> {
    let mut all: Vec<Trouble> = catalog.stranded.iter().map(of_stranded).collect();
    for left in &catalog.left_out {
        let text = format!("is not loaded on server {own}: {}", left.why);
        let trouble = if left.is_superseded {
            Trouble::warning("stream_left_out", text)
        } else {
            Trouble::critical("stream_left_out", text)
        };
        all.push(trouble.of(&left.account, &left.stream, ""));
    }
    if catalog.was_rescued {
        let text = format!(
            "has continued from the metadata of {own}, without a majority. Streams that were \
             created, changed or deleted while that server was behind may be missing, or as they \
             were before"
        );
        all.push(Trouble::critical("catalog_rescued", text).about("The cluster"));
    }
    for wait in &catalog.waits {
        all.push(Trouble::critical("stream_waits", &wait.why).of(&wait.account, &wait.stream, ""));
    }
    for (account, stream) in &catalog.forked {
        let text = format!(
            "has lost changes that only its replica on {own} had. That replica is replaced, and \
             its files are set aside"
        );
        all.push(Trouble::critical("replica_forked", text).of(account, stream, ""));
    }
    if let Some(time) = catalog.disk_stuck_for {
        let text = format!(
            "cannot store messages: its disk has not completed a write for {}s",
            time.as_secs()
        );
        all.push(Trouble::critical("disk", text).about(format!("Server {own}")));
    }
    if let Some(skew) = &catalog.clock_skew {
        all.push(Trouble::warning("clock_skew", skew).about(format!("Server {own}")));
    }
    if let Some(why) = &catalog.trouble {
        let text = format!("has a problem with its JetStream cluster. {why}");
        all.push(Trouble::critical("catalog", text).about(format!("Server {own}")));
    }
    all
}

pub fn leaderless(catalog: &CatalogReport) -> Option<Trouble> {
    let text = match &catalog.awaited {
        _ if !catalog.cluster.leader.is_empty() => return None,
        Some(absent) => format!("is not formed yet: it is waiting for {absent}"),
        None => "has no leader: streams and consumers cannot be created or changed".to_owned(),
    };
    Some(Trouble::critical("no_leader", text).about("The cluster"))
}

//! What an operator sees of the servers and does to them. Client `n` is connected to server `n`.

use super::{end, info};
use crate::storage::app::App;
use crate::storage::disks::Backup;
use crate::storage::model::stream::Message;
use crate::storage::rules::{Checked, Rule};
use crate::storage::seen::trace;
use crate::storage::server::End;
use crate::storage::verdicts::Survey;
use serde_json::{Value, json};
use std::time::Duration;
use trunkline::base::clock::MonoTime;
use trunkline::jetstream::cluster::report::ReplicaReport;
use trunkline::shard::stats::{StatsPage, StatsQuery, StreamCursor};

pub(super) fn name(place: usize) -> String {
    format!("n{place}")
}

pub(super) fn place_of(name: &Value) -> usize {
    let digits = name.as_str().and_then(|it| it.strip_prefix('n'));
    digits.and_then(|it| it.parse().ok()).expect("a server")
}

/// The servers of a stream, with its leader first.
pub(super) fn servers_in(info: &Value) -> Vec<usize> {
    let cluster = &info["cluster"];
    let others = cluster["replicas"].as_array().into_iter().flatten();
    let names = [&cluster["leader"]].into_iter();
    let names = names.chain(others.map(|it| &it["name"]));
    names.map(place_of).collect()
}

pub(super) async fn servers_of_stream(app: &App) -> Checked<Vec<usize>> {
    Ok(servers_in(&info(app, |_| true).await?))
}

/// `None` while the server is down.
pub(super) fn survey(app: &App, place: usize) -> Option<Survey> {
    let server = &app.stage().cluster.servers[place];
    server.is_up().then(|| Survey::of(server))
}

/// The text of an alert of this kind, on any server.
pub(super) fn alert(app: &App, kind: &str) -> Option<String> {
    let surveys = (0..app.plan.servers).filter_map(|place| survey(app, place));
    let mut alerts = surveys.flat_map(|it| it.alerts());
    alerts.find(|it| it.kind == kind).map(|it| it.text)
}

/// The replica of `S` on a server.
pub(super) fn replica(app: &App, place: usize) -> Option<ReplicaReport> {
    let from = StreamCursor::default();
    let stage = app.stage();
    let mut shards = stage.cluster.servers[place].host.shards.iter();
    shards.find_map(|shard| {
        let query = StatsQuery::Replicas { from: from.clone() };
        let StatsPage::Replicas { replicas, .. } = shard.query_stats(&query) else {
            unreachable!("a page fits its query");
        };
        let mut all = replicas.into_iter().map(|(_, it)| it);
        all.find(|it| it.stream == "S")
    })
}

/// Checks after every step, so that a fault can strike at an exact moment.
pub(super) async fn step_until<T>(
    app: &App,
    what: &str,
    find: impl Fn() -> Option<T>,
) -> Checked<T> {
    let end = app.now().after(app.stage().patience);
    loop {
        if let Some(found) = find() {
            return Ok(found);
        }
        Rule::Progress.check(app.now() < end, || format!("it never happens: {what}"))?;
        app.next_step().await;
    }
}

/// Waits as a rolling update does.
pub(super) async fn await_healthz(app: &App, place: usize) -> Checked {
    let mut deadline = app.deadline();
    loop {
        app.sleep(Duration::from_millis(200)).await;
        let fault = survey(app, place)
            .map_or_else(|| Some("it is down".to_owned()), |it| it.health_fault());
        let Some(fault) = fault else {
            return Ok(());
        };
        deadline
            .pause(Rule::Health, || format!("n{place}: {fault}"))
            .await?;
    }
}

/// `call` is `EVACUATE` or `REMOVE`.
pub(super) async fn change_peer(app: &App, call: &str, place: usize) -> Checked {
    let body = json!({"peer": name(place)});
    app.insist(&format!("STREAM.PEER.{call}.S"), &body)
        .await
        .map(drop)
}

/// Breaks all links between these servers and the others.
pub(super) fn partition(app: &App, side: &[usize]) {
    trace(app.now(), || format!("{side:?} are cut off"));
    for other in (0..app.plan.servers).filter(|it| !side.contains(it)) {
        for one in side {
            app.stage()
                .cluster
                .links
                .sever(*one, other, MonoTime::NEVER);
        }
    }
}

/// The server loses its disk, and stays down until it is started.
pub(super) fn wipe(app: &App, place: usize) {
    end(app, place, End::PowerCut);
    trace(app.now(), || format!("n{place} loses its disk"));
    let cluster = &mut app.stage().cluster;
    cluster.servers[place].disks.put_back(&Backup::default());
}

pub(super) fn start(app: &App, place: usize) {
    app.stage().cluster.servers[place].down_until = MonoTime::ZERO;
}

/// Publishes to `S` through these servers in turn. Returns how many messages are acknowledged.
pub(super) async fn publish_for(app: &App, seconds: u64, servers: &[usize]) -> Checked<u32> {
    let end = app.now().after(Duration::from_secs(seconds));
    let mut acknowledged = 0;
    for client in servers.iter().cycle() {
        if app.now() >= end {
            break;
        }
        let number = app.new_message("S", Message::to("s.0"), 9);
        acknowledged += u32::from(app.store("S", number, *client).await?.is_some());
        app.sleep(Duration::from_secs(2)).await;
    }
    Ok(acknowledged)
}

/// `S` has every message that it has acknowledged. Returns whether it reports a loss anyway.
pub(super) async fn check_messages(app: &App) -> Checked<bool> {
    let picture = app.picture("S").await?;
    let record = app.record("S");
    let mut missing = record.seen.keys();
    let missing = missing.find(|it| !picture.messages.contains_key(it));
    Rule::Durable.check(missing.is_none(), || format!("{missing:?} is lost"))?;
    Ok(!picture.lost.is_empty())
}

/// The same for a run in which no loss may be reported.
pub(super) async fn check_nothing_is_lost(app: &App) -> Checked {
    let is_reported = check_messages(app).await?;
    Rule::LossIsReported.check(!is_reported, || "a false alarm".to_owned())
}

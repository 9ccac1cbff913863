//! The ends of a run: the comparison of all replicas, damage to the only copy, and the deletion of
//! everything.

use super::app::publishing::NO_STREAM;
use super::faults::Fault;
use super::mutant::Mutant;
use super::rules::{Checked, Rule};
use super::run::Run;
use super::server::{End, Server};
use super::workloads::Workload;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use trunkline::base::clock::MonoTime;

/// By server and name: what a server has taken of its budgets, and the sizes of its tables.
pub(super) type Levels = Vec<BTreeMap<&'static str, u64>>;

/// By then the background check has read everything.
const SCRUBBED_AFTER: Duration = Duration::from_secs(65);

impl Run {
    /// The replicas of each stream have the same files, and these have what the leader shows.
    pub(super) async fn compare_replicas(&self) -> Checked {
        let app = &self.app;
        if std::mem::take(&mut app.stage().faults.has_damaged) {
            app.sleep(SCRUBBED_AFTER).await;
            app.settle().await?;
            app.await_quiet().await?;
        }
        let mut members = BTreeMap::new();
        for name in app.stream_names().await? {
            let info = app
                .insist(&format!("STREAM.INFO.{name}"), &Value::Null)
                .await?;
            let others = info["cluster"]["replicas"].as_array().into_iter().flatten();
            let names = others
                .map(|it| &it["name"])
                .chain([&info["cluster"]["leader"]]);
            let names: BTreeSet<String> =
                names.filter_map(Value::as_str).map(str::to_owned).collect();
            if info["config"]["storage"] == "memory" {
                self.compare_in_memory(&name, &names).await?
            } else {
                drop(members.insert(name, names))
            }
        }
        // A stream in memory would not outlast the stop.
        if app.plan.streams.in_memory {
            return Ok(());
        }
        let pictures = self.look_at_all().await?;

        {
            let stage = &mut *app.stage();
            (0..app.plan.servers)
                .for_each(|place| stage.cluster.end(place, End::Stopped, MonoTime::ZERO));
            for (name, members) in &members {
                let mut contents = Vec::new();
                for (place, server) in stage.cluster.servers.iter_mut().enumerate() {
                    let is_member = members.contains(&server.name);
                    // The files of a replica that the catalog does not know are left out, and stay.
                    let may_be_left = stage.faults.set_back == Some(place);
                    let folders = server.disks.streams();
                    if may_be_left && folders.iter().filter(|it| *it == name).count() > 1 {
                        continue;
                    }
                    match server.disks.content(name) {
                        Some(Ok(content)) if is_member => contents.push(content),
                        Some(_) if !is_member && may_be_left => {}
                        None if !is_member => {}
                        other => {
                            let found = other.map(|it| it.map(drop));
                            return Rule::ReplicasAgree
                                .broken(format!("n{place} has {name}: {found:?}"));
                        }
                    }
                }

                // Such a stream changes by itself, also between the stops.
                let record = stage.model.streams.get(name);
                if record.is_none_or(|it| it.config["allow_msg_ttl"] != true) {
                    let difference = contents.iter().find_map(|it| it.difference(&contents[0]));
                    Rule::ReplicasAgree
                        .check(difference.is_none(), || format!("{name}: {difference:?}"))?;
                    let sequences = contents[0].messages.keys();
                    let is_shown = pictures
                        .get(name)
                        .is_none_or(|it| sequences.eq(it.messages.keys()));
                    Rule::ReplicasAgree.check(is_shown, || {
                        format!("the files of {name} differ from its leader")
                    })?;
                }
            }
        }
        app.count("comparisons of replicas");
        app.settle().await?;
        app.await_health().await?;
        app.await_quiet().await
    }

    /// A replica in memory shows what it has when it leads.
    async fn compare_in_memory(&self, stream: &str, members: &BTreeSet<String>) -> Checked {
        let app = &self.app;
        let before = app.picture(stream).await?;
        for name in members {
            let body = json!({"placement": {"preferred": name}});
            app.call(&format!("STREAM.LEADER.STEPDOWN.{stream}"), &body)
                .await;
            let shown = app.picture(stream).await?;
            let agrees = shown.messages == before.messages && shown.state == before.state;
            let may_change = before
                .consumers
                .values()
                .any(|it| it.ack_pending + it.pending > 0);
            Rule::ReplicasAgree.check(agrees || may_change, || format!("{name} has {shown:?}"))?;
        }
        Ok(())
    }

    /// Bits change on the disk of a single server, or that lies about its syncs. What the damage
    /// hits may be lost, and the server says so. It gives no client a wrong byte, and lives on.
    pub(super) async fn damage_the_only_copy(&mut self) -> Checked {
        let app = self.app.clone();
        let names: Vec<String> = app.stage().unmoved.iter().cloned().collect();
        app.stage().note_fault(Fault::Damage);
        if names.is_empty() || app.plan.mutant == Mutant::None && app.chance(20) {
            app.stage().cluster.servers[0].disks.lies = app.range(1, 10);
        } else {
            self.flip_bits(&app.pick(&names)).await?;
        }

        {
            let mut stage = app.stage();
            stage.model.context.is_damaged = true;
            stage.judged.get_or_insert(&[Rule::Integrity]);
        }
        let stormed = self.storm().await;
        app.report(stormed);
        app.stage().cluster.heal(None);
        app.sleep(Duration::from_secs(2)).await;
        Ok(())
    }

    async fn flip_bits(&self, stream: &str) -> Checked {
        let app = &self.app;
        // If the last commit batches are damaged, they look torn.
        let mut config = app.record(stream).config.clone();
        for number in 0..4 {
            config["description"] = json!(format!("last {number}"));
            app.insist(&format!("STREAM.UPDATE.{stream}"), &config)
                .await?;
            app.sleep(Duration::from_millis(450)).await;
        }
        let before = app.look(stream).await?;

        let how = app.pick(&[End::Killed, End::Stopped]);
        let bits = app.range(1, 3);
        {
            let stage = &mut *app.stage();
            stage.cluster.end(0, how, MonoTime::ZERO);
            stage.cluster.servers[0].disks.flip(stream, bits);
            stage.model.context.is_damaged = true;
            stage
                .judged
                .get_or_insert(&[Rule::Integrity, Rule::LossIsReported]);
        }
        // A start need not read all segments. The first picture does, and the second one shows what
        // that has found. Without its configuration, the stream is offline, as each client sees.
        let after = match app.picture(stream).await {
            Ok(_) => app.picture(stream).await?,
            Err(broken) if broken.rule == Rule::Progress => {
                let info = app
                    .call(&format!("STREAM.INFO.{stream}"), &Value::Null)
                    .await;
                return Rule::LossIsReported.check(info["error"].is_object(), || broken.text);
            }
            Err(broken) => return Err(broken),
        };

        let stage = &mut *app.stage();
        let record = stage.model.stream(stream);
        for sequence in before
            .messages
            .keys()
            .filter(|it| !after.messages.contains_key(it))
        {
            let is_logged = stage.cluster.servers[0]
                .disks
                .has_told_of(stream, *sequence);
            let is_shown = after.lost.contains(sequence);
            stage
                .seen
                .count_if(is_shown && !is_logged, "damage that a read finds");
            let is_told = is_logged || is_shown && app.plan.mutant != Mutant::SilentDamage;
            let may_go = record.may_be_gone(*sequence, before.state.last);
            Rule::LossIsReported.check(is_told || may_go, || {
                format!("{stream} has lost {sequence}, and no report says so")
            })?;
        }
        stage.seen.count("damage without replicas");
        Ok(())
    }

    /// The services have made their own streams by then.
    pub(super) async fn levels_at_first(&self) -> Checked<Levels> {
        let app = &self.app;
        app.sleep(Duration::from_secs(1)).await;
        app.settle().await?;
        app.await_quiet().await?;
        Ok(app.stage().cluster.servers.iter().map(levels).collect())
    }

    /// The cache empties by itself. After the deletion of all streams, nothing else stays either.
    pub(super) async fn delete_everything(&self, at_first: &Levels) -> Checked {
        let app = &self.app;
        if app.plan.is_single() {
            self.check_cache().await?;
        }
        {
            let stage = &mut *app.stage();
            stage.unmoved.clear();
            stage.model.streams.clear();
            stage.clients.unsubscribe_all(&mut stage.cluster);
        }
        for name in app.stream_names().await? {
            let is_gone =
                |it: &Value| it["success"] == true || it["error"]["err_code"] == NO_STREAM;
            app.call_until(&format!("STREAM.DELETE.{name}"), &Value::Null, is_gone)
                .await?;
        }

        let names = app.stream_names().await?;
        let has_devices = app.plan.workloads.contains(&Workload::Mqtt);
        let has_services = |names: &[String]| names.iter().all(|it| it.starts_with('$'));
        Rule::NothingStays.check(has_services(&names), || {
            format!("{names:?} are still there")
        })?;
        app.await_state(Rule::NothingStays, |stage| {
            let mut servers = stage.cluster.servers.iter().zip(at_first).enumerate();
            servers.find_map(|(place, (server, at_first))| {
                let now = levels(server);
                let files = server.disks.streams();
                let services = files.len() as u64 + u64::from(has_devices);
                let mut levels = now.iter();
                let higher = levels
                    .find(|(name, level)| **level > at_first[*name] + services * of_service(name));
                // An old store may have brought files that the catalog does not know. They stay.
                let may_keep = stage.faults.set_back == Some(place);
                (higher.is_some() || !has_services(&files) && !may_keep)
                    .then(|| format!("n{place} has {files:?} and {higher:?}, after {at_first:?}"))
            })
        })
        .await?;
        app.count("deletions of everything");
        app.await_health().await
    }

    /// A piece that was read for a client that is gone stays for two rounds of the cache. The
    /// consumers that sources have left behind go after a minute, which writes a last record.
    async fn check_cache(&self) -> Checked {
        let app = &self.app;
        for (seconds, max) in [(5, app.plan.cache_bytes_max), (110, 0)] {
            app.sleep(Duration::from_secs(seconds)).await;
            let bytes = app.stage().cluster.servers[0].capacity().cache.used();
            Rule::Budget.check(bytes <= max, || {
                format!("the cache has {bytes} bytes, not {max}")
            })?;
        }
        Ok(())
    }
}

fn levels(server: &Server) -> BTreeMap<&'static str, u64> {
    let capacity = server.capacity();
    let snapshots: Vec<_> = server.host.shards.iter().map(|it| it.snapshot()).collect();
    let memory = &capacity.memory;
    let storage = &capacity.storage;
    BTreeMap::from([
        ("cache", capacity.cache.used()),
        ("index", capacity.index.used()),
        ("assets", capacity.assets.used()),
        ("replication", capacity.replication.used()),
        ("waiting", capacity.disk.pending_bytes()),
        ("memory", memory.max() - memory.free()),
        ("storage", storage.max() - storage.free()),
        ("reserved memory", memory.max() - memory.unreserved()),
        ("reserved storage", storage.max() - storage.unreserved()),
        (
            "subscriptions",
            snapshots.iter().map(|it| it.subscriptions as u64).sum(),
        ),
        (
            "responses",
            snapshots.iter().map(|it| it.responses_awaited as u64).sum(),
        ),
    ])
}

/// The stores of MQTT and of NATS Streaming make their streams again. Each may take so much.
fn of_service(level: &str) -> u64 {
    match level {
        "assets" => 16_000,
        "cache" | "index" | "replication" | "storage" => 4_096,
        "subscriptions" => 25,
        _ => 0,
    }
}

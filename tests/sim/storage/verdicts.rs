//! Compares what the servers say of themselves with the model: their health, their ledgers, and
//! the figures of the account. `model/picture.rs` does the same for `state.lost`.

use super::app::App;
use super::model::picture::Picture;
use super::model::shown::{Compared, Shown};
use super::model::stream::Record;
use super::mutant::Mutant;
use super::rules::{Checked, Rule};
use super::server::Server;
use super::world::Stage;
use serde_json::Value;
use std::collections::BTreeMap;
use std::ops::ControlFlow;
use trunkline::jetstream::api::StreamInfo;
use trunkline::jetstream::cluster::report::CatalogReport;
use trunkline::jetstream::json::Time;
use trunkline::monitor::alerts::rules::Alert;
use trunkline::monitor::alerts::{link_rules, stream_rules};
use trunkline::monitor::health::{AccountHealth, Scope, check_meta_group, check_streams};
use trunkline::shard::stats::{AccountStreams, StatsPage, StatsQuery, StreamCursor, StreamListing};

#[derive(Debug, Default)]
pub(super) struct Verdicts {
    steps: usize,
    /// By server: its last start, and what it must have before it calls itself healthy.
    starts: BTreeMap<usize, (u32, Option<Lasts>)>,
}

/// By stream, a last sequence.
type Lasts = BTreeMap<String, u64>;

/// A survey of each stream after each step would take most of a run's time.
const STEPS_A_CHECK: usize = 12;

impl Stage {
    pub(super) fn check_verdicts(&mut self) -> Checked {
        self.verdicts.steps += 1;
        let turn = self.verdicts.steps / STEPS_A_CHECK;
        let rest = self.verdicts.steps % STEPS_A_CHECK;
        if self.model.context.is_damaged {
            return Ok(());
        }
        (0..self.plan.servers).try_for_each(|place| self.check_start(place, rest == 0))?;

        let count = self.model.streams.len();
        let name = self.model.streams.keys().nth(turn % count.max(1));
        let Some(name) = name.filter(|_| rest == 1).cloned() else {
            return Ok(());
        };
        self.compare_ledgers(&name, Record::compare_bounds)
            .map(drop)
    }

    /// A rolling update goes on when a server is healthy. So that server must then have what was
    /// acknowledged before it began.
    fn check_start(&mut self, place: usize, is_due: bool) -> Checked {
        let server = &self.cluster.servers[place];
        let (boot, wanted) = self.verdicts.starts.entry(place).or_default();
        if *boot != server.boot {
            *boot = server.boot;
            let last = |name: &String| (name.clone(), self.model.streams[name].last_seen());
            *wanted = Some(self.unmoved.iter().map(last).collect());
        }
        // What its shards are about to tell each other, or to apply, counts as known.
        if wanted.is_none() || !is_due || !server.is_up() || !server.is_quiet() {
            return Ok(());
        }
        let survey = Survey::of(server);
        if survey.health_fault().is_some() && self.plan.mutant != Mutant::AlwaysHealthy {
            return Ok(());
        }

        self.seen.count("healthy starts");
        let lasts = survey.lasts();
        let has_all = self.plan.replicas == self.plan.servers;
        for (name, wanted) in wanted.take().into_iter().flatten() {
            let last = lasts.get(&name);
            let holds = last.map_or(!has_all, |it| *it >= wanted) || !self.unmoved.contains(&name);
            Rule::Health.check(holds, || {
                format!("n{place} is healthy, and has {name} up to {last:?} of {wanted}")
            })?;
        }
        Ok(())
    }

    /// The stream is at rest, and the picture is current.
    pub(super) fn check_ledgers_at_rest(&mut self, name: &str, picture: &Picture) -> Checked {
        let compare = |record: &mut Record, shown: &Shown| {
            record.compare_bounds(shown)?;
            // A TTL may have ended since the picture was taken.
            let has_changed = record.config["allow_msg_ttl"] == true
                && shown.stream.held != picture.messages.len() as u64;
            if has_changed {
                Ok(())
            } else {
                record.compare_at_rest(shown, picture)
            }
        };
        // No shard has a stream while it moves.
        let has_ledger = self.compare_ledgers(name, compare)?;
        self.seen.count_if(has_ledger, "comparisons of ledgers");
        Ok(())
    }

    /// Compares the ledgers of each server that believes it leads the stream. Returns whether any
    /// does.
    fn compare_ledgers(
        &mut self,
        name: &str,
        compare: impl Fn(&mut Record, &Shown) -> Compared,
    ) -> Checked<bool> {
        let mut has_leader = false;
        for server in &self.cluster.servers {
            let Some(mut shown) = Shown::of(&server.host, name) else {
                continue;
            };
            has_leader = true;
            distort(self.plan.mutant, &mut shown);
            if let Err(text) = compare(self.model.stream(name), &shown) {
                return Rule::Accounted
                    .broken(format!("{name} on {}: {text}: {shown:?}", server.name));
            }
        }
        Ok(has_leader)
    }
}

fn distort(mutant: Mutant, shown: &mut Shown) {
    for counts in shown.consumers.values_mut() {
        match mutant {
            Mutant::TermAsAck => counts.acknowledged += std::mem::take(&mut counts.terminated),
            Mutant::ForgetLosses | Mutant::LeaderForgetsLosses => {
                let mut times = counts.lost.entries().iter().map(|it| it.last_at);
                if times.all(|at| Time::since_epoch(at) < counts.since) {
                    counts.lost = Default::default();
                }
            }
            _ => {}
        }
    }
}

/// The alerts that may not outlast the faults.
const PASSING_ALERTS: [&str; 5] = [
    "catalog",
    "no_leader",
    "replica_missing",
    "stream_offline",
    "stream_waits",
];

/// What the monitor of a running server gets from its shards.
pub(super) struct Survey {
    pub(super) catalog: Option<CatalogReport>,
    accounts: Vec<AccountStreams>,
}

impl Survey {
    pub(super) fn of(server: &Server) -> Survey {
        let StatsPage::MetaGroup(catalog) =
            server.host.shards[0].query_stats(&StatsQuery::MetaGroup)
        else {
            unreachable!("a page fits its query");
        };
        let mut all = Vec::new();
        for shard in &server.host.shards {
            let mut cursor = Some(StreamCursor::default());
            while let Some(from) = cursor {
                let listing = StreamListing::Infos;
                let StatsPage::Streams { accounts, next } =
                    shard.query_stats(&StatsQuery::Streams { from, listing })
                else {
                    unreachable!("a page fits its query");
                };
                all.extend(accounts);
                cursor = next;
            }
        }
        Survey {
            catalog: catalog.map(|it| CatalogReport::clone(&it)),
            accounts: all,
        }
    }

    /// Why `/healthz` fails, if it does.
    pub(super) fn health_fault(&self) -> Option<String> {
        let scope = Scope::default();
        let accounts = self.accounts.iter().map(|it| AccountHealth {
            name: "",
            is_restoring: it.is_restoring,
            unhealthy_failure: &it.unhealthy,
        });
        let failure = match self.catalog.as_ref().map(|it| check_meta_group(it, scope)) {
            Some(ControlFlow::Break(verdict)) => verdict,
            _ => check_streams(&accounts.collect::<Vec<_>>(), scope),
        };
        failure.map(|it| it.detail.error)
    }

    /// The alerts about the cluster and the streams.
    pub(super) fn alerts(&self) -> Vec<Alert> {
        let mut all = Vec::new();
        if let Some(catalog) = &self.catalog {
            all.extend(link_rules::meta_group_alerts(catalog, ""));
            all.extend(link_rules::leaderless_alert(catalog));
        }
        all.extend((self.streams()).flat_map(|it| stream_rules::stream_alerts(it, None, &[])));
        all
    }

    pub(super) fn streams(&self) -> impl Iterator<Item = &StreamInfo> {
        self.accounts.iter().flat_map(|it| &it.streams)
    }

    fn lasts(&self) -> Lasts {
        let last = |it: &StreamInfo| (it.config.name.clone(), it.state.last_seq);
        self.streams().map(last).collect()
    }

    /// What a server reports although all faults are over.
    fn false_alarm(&self) -> Option<String> {
        self.health_fault().or_else(|| {
            let mut alerts = self.alerts().into_iter();
            let alert = alerts.find(|it| PASSING_ALERTS.contains(&it.kind))?;
            Some(format!("{}: {}", alert.kind, alert.text))
        })
    }
}

impl App {
    /// When all is well, each server says so.
    pub(super) async fn await_health(&self) -> Checked {
        self.await_state(Rule::Health, |stage| {
            stage.cluster.servers.iter().find_map(|server| {
                if server.is_up() {
                    Some(format!(
                        "{}: {}",
                        server.name,
                        Survey::of(server).false_alarm()?
                    ))
                } else {
                    Some(format!("{} is down", server.name))
                }
            })
        })
        .await
    }

    /// The figures of the account are the sums over its streams, on whichever shards these are.
    pub(super) async fn check_account(&self) -> Checked {
        let mut deadline = self.deadline();
        loop {
            let list = self.insist("STREAM.LIST", &Value::Null).await?;
            let info = self.insist("INFO", &Value::Null).await?;
            let number = |value: &Value| value.as_u64().unwrap_or(0);
            let mut sums = [0; 3];
            for stream in list["streams"].as_array().into_iter().flatten() {
                let replicas = number(&stream["config"]["num_replicas"]);
                sums[0] += 1;
                sums[1] += number(&stream["state"]["consumer_count"]);
                if self.plan.mutant != Mutant::ForgetHost || stream["config"]["name"] != "N0" {
                    sums[2] += number(&stream["state"]["bytes"]) * replicas;
                }
            }

            let bytes = number(&info["storage"]) + number(&info["memory"]);
            let shown = [number(&info["streams"]), number(&info["consumers"]), bytes];
            if shown == sums {
                return Ok(());
            }
            let text = || format!("the account shows {shown:?}, and has {sums:?}");
            deadline.pause(Rule::Counts, text).await?;
        }
    }
}

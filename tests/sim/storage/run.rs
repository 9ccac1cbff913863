//! The course of a run: the founding, rounds of storm, calm and rest, and the end.
//!
//! ```text
//! founding ─► rest ─► storm ─► healing ─► calm ─► rest ─► the workloads end ─► all is deleted
//!                       ▲                           │
//!                       └───────────────────────────┘
//! ```

use super::app::App;
use super::ending::Levels;
use super::faults::Fault;
use super::model::picture::Picture;
use super::model::removals::Removed;
use super::mutant::Mutant;
use super::plan::{SMALL_STORE_BYTES, Weather};
use super::rules::{Checked, Rule};
use super::seen::trace;
use super::server::End;
use super::tasks::Inbox;
use super::world::Phase;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;

pub(super) struct Run {
    pub(super) app: App,
    /// The gates of the workloads that wait for the next storm, by their places in the plan.
    waiting: BTreeMap<usize, Inbox<bool>>,
    /// The workloads that neither wait nor have ended.
    busy: usize,
}

/// Without frames for so long, all replicas have everything.
const QUIET_FOR: Duration = Duration::from_millis(1_200);

pub(super) async fn run(app: App) -> Checked {
    let mut run = Run {
        app: app.clone(),
        waiting: BTreeMap::new(),
        busy: 0,
    };
    let levels = run.found().await?;
    // The comparison restarts the servers, after which a leak in their memory would be gone.
    let compared = app.plan.rounds - u32::from(app.plan.mutant == Mutant::None && app.chance(50));
    for round in 1..=app.plan.rounds {
        run.storm().await?;
        run.calm().await?;
        run.rest().await?;
        if round == compared && !app.plan.is_single() {
            run.compare_replicas().await?;
        }
    }

    if app.plan.is_single() && app.plan.has(Fault::Damage) && app.chance(50) {
        return run.damage_the_only_copy().await;
    }
    app.stage().phase = Phase::Calm;
    while let Some((_, gate)) = run.waiting.pop_first() {
        gate.put(false);
        run.busy = 1;
        run.await_workloads().await;
    }
    run.delete_everything(&levels).await
}

impl Run {
    async fn found(&mut self) -> Checked<Levels> {
        let app = self.app.clone();
        if app.plan.loses_bytes() && app.plan.mutant == Mutant::None && app.chance(40) {
            for _ in 0..4 {
                app.sleep(Duration::from_millis(app.range(0, 300).into()))
                    .await;
                app.stage().strike(true);
            }
            app.stage().cluster.heal(None);
        }
        app.await_health().await?;
        let levels = self.levels_at_first().await?;

        // These lie about all syncs, and so would lose the streams themselves.
        let lies = matches!(
            app.plan.mutant,
            Mutant::AckAtWritten | Mutant::UnwrittenVote | Mutant::EarlyCompaction
        );
        self.give_disks(if lies { Mutant::None } else { app.plan.mutant });
        for (place, workload) in app.plan.workloads.iter().enumerate() {
            let mut own = app.clone();
            let workload = *workload;
            own.place = place;
            app.spawn(async move {
                let outcome = workload.run(own.clone()).await;
                own.stage().arrivals.put((place, None));
                outcome
            });
            self.busy += 1;
        }
        self.await_workloads().await;

        app.settle().await?;
        app.await_quiet().await?;
        self.give_disks(app.plan.mutant);
        let stage = &mut *app.stage();
        if !app.plan.rebalances() {
            stage.unmoved = stage.model.streams.keys().cloned().collect();
        }
        Ok(levels)
    }

    fn give_disks(&self, mutant: Mutant) {
        let lies = matches!(
            mutant,
            Mutant::AnswerBeforeSync
                | Mutant::DeliverBeforeSync
                | Mutant::KeyBeforeSync
                | Mutant::SessionBeforeSync
        );
        let has_streams = !self.waiting.is_empty();
        for server in &mut self.app.stage().cluster.servers {
            server.disks.mutant = mutant;
            server.disks.lies = u32::from(lies && has_streams);
        }
    }

    /// Waits until each workload waits for the next storm, or has ended.
    async fn await_workloads(&mut self) {
        let arrivals = self.app.stage().arrivals.clone();
        while self.busy > 0 {
            let (place, gate) = arrivals.next().await.expect("it is never closed");
            self.waiting.extend(gate.map(|gate| (place, gate)));
            self.busy -= 1;
        }
    }

    fn enter(&self, phase: Phase) {
        trace(self.app.now(), || format!("PHASE {phase:?}"));
        self.app.stage().phase = phase;
    }

    pub(super) async fn storm(&mut self) -> Checked {
        let app = self.app.clone();
        self.enter(Phase::Storm);
        app.stage().strike_at_rest();
        let began = app.now();
        let campaigns = app.stage().cluster.links.wiretap.campaigns;
        self.busy = self.waiting.len();
        std::mem::take(&mut self.waiting)
            .values()
            .for_each(|gate| gate.put(true));

        let longer = if app.plan.weather == Weather::LongPauses {
            150
        } else {
            0
        };
        let mut paces = app.range(100, 250) + longer;
        loop {
            // A single server is back at once, so it would hardly ever get anything done.
            let rarer = if app.plan.is_single() { 2 } else { 1 };
            let gap = app
                .range(0, 2 * rarer * app.plan.fault_paces + 1)
                .min(paces);
            app.sleep(app.plan.pace * gap).await;
            paces -= gap;
            if paces == 0 {
                break;
            }
            // A fault strikes while requests are under way.
            while !app.chance(10) {
                app.next_step().await;
            }
            app.stage().strike(false);
        }

        self.enter(Phase::Healing);
        if app.plan.weather == Weather::BriefPauses {
            let end = app.stage().faults.pauses_end;
            app.sleep(end.since(app.now())).await;
            let has_campaigned = app.stage().cluster.links.wiretap.campaigns > campaigns;
            Rule::SlowIsNotDead.check(!has_campaigned, || "a member campaigns".to_owned())?;
        }
        if app.plan.loses_bytes() {
            return Ok(());
        }
        app.stage().cluster.heal(None);
        let ended = app.now();
        app.await_state(Rule::Answered, |stage| {
            let open = stage
                .clients
                .unanswered(began..ended, !stage.plan.drops_requests());
            (!open.is_empty()).then(|| format!("no answer to {open:?}"))
        })
        .await
    }

    async fn calm(&mut self) -> Checked {
        let app = self.app.clone();
        app.stage().faults.bucket_fails_until = app.now();
        if app.plan.weather == Weather::UnequalRoom {
            self.make_room().await?;
        }
        if app.plan.loses_bytes() && app.chance(40) {
            self.serve_without_one().await?;
        }
        app.stage().cluster.heal(None);
        app.next_step().await;
        app.stage().excuse_doubts();
        app.settle().await?;
        self.enter(Phase::Calm);
        self.await_workloads().await;
        Ok(())
    }

    /// The streams have stayed within the room of a majority. Then `S` is emptied, which frees
    /// that room.
    async fn make_room(&self) -> Checked {
        let app = &self.app;
        let bytes = app.look("S").await?.state.bytes;
        let most = SMALL_STORE_BYTES + 4 * u64::from(app.plan.payload_max);
        Rule::Room.check(bytes <= most, || format!("S has {bytes} bytes"))?;
        app.stage()
            .seen
            .count_if(bytes > SMALL_STORE_BYTES / 2, "full majorities");
        let mut deadline = app.deadline();
        loop {
            app.remove("S", ">", Removed::Before(0));
            if app.picture("S").await?.messages.is_empty() {
                return Ok(());
            }
            deadline
                .pause(Rule::Progress, || "S cannot be purged".to_owned())
                .await?;
        }
    }

    /// A majority takes changes. A wiped or suspect replica is no part of one, so no other server
    /// may stay down.
    async fn serve_without_one(&self) -> Checked {
        let app = &self.app;
        let plan = &self.app.plan;
        let name = app.stage().unmoved.first().cloned();
        let Some(name) = name.filter(|_| plan.replicas >= 3) else {
            return Ok(());
        };
        let weakest = plan.victim.or_else(|| plan.only_power_cut());
        let left_out = weakest.unwrap_or_else(|| app.range(0, 3) as usize);
        app.stage().end(left_out, End::Killed);
        app.stage().cluster.heal(Some(left_out));
        app.next_step().await;
        // A kill in the midst of a write leaves a doubt too.
        if app
            .stage()
            .cluster
            .servers
            .iter()
            .any(|it| it.is_up() && it.is_suspect)
        {
            return Ok(());
        }
        app.count("calms without one server");
        let purge = json!({"filter": "none"});
        app.insist(&format!("STREAM.PURGE.{name}"), &purge)
            .await
            .map(drop)
    }

    /// All streams equal the model, and the servers' verdicts agree with it.
    async fn rest(&mut self) -> Checked {
        let app = self.app.clone();
        self.enter(Phase::Rest);
        app.settle().await?;
        app.await_quiet().await?;
        let pictures = self.look_at_all().await?;
        app.await_health().await?;
        app.check_account().await?;
        if app.plan.is_single() && !app.plan.streams.in_memory && app.chance(50) {
            self.restart_at_rest(&pictures).await?;
        }
        Ok(())
    }

    pub(super) async fn look_at_all(&self) -> Checked<BTreeMap<String, Picture>> {
        let names: Vec<String> = self.app.stage().model.streams.keys().cloned().collect();
        let mut pictures = BTreeMap::new();
        for name in names {
            let picture = self.app.look(&name).await?;
            pictures.insert(name, picture);
        }
        Ok(pictures)
    }

    /// What has come to rest is on the disk, so the next server must show the same.
    async fn restart_at_rest(&self, before: &BTreeMap<String, Picture>) -> Checked {
        let app = &self.app;
        let how = app.pick(&[End::PowerCut, End::Stopped]);
        // A stream between two shards writes no checkpoint.
        app.stage().cluster.are_streams_moved = false;
        app.sleep(Duration::from_millis(200)).await;
        {
            let stage = &mut *app.stage();
            let now = stage.cluster.now;
            stage.cluster.are_streams_moved = true;
            stage.cluster.end(0, how, now);
            if how == End::Stopped {
                let ahead = stage.cluster.servers[0].disks.ahead_of_its_checkpoint();
                Rule::Checkpointed.check(ahead.is_none(), || format!("{ahead:?}"))?;
                let consumers = stage
                    .model
                    .streams
                    .values_mut()
                    .flat_map(|it| &mut it.consumers);
                consumers.for_each(|it| it.losses.mark_stored());
            }
        }

        for (name, after) in self.look_at_all().await? {
            let record = app.record(&name);
            // A wait for an ack may end meanwhile, and so may a TTL.
            let awaits_ack = before[&name]
                .consumers
                .values()
                .any(|it| it.ack_pending > 0);
            let may_change = awaits_ack || record.is_fed || record.config["allow_msg_ttl"] == true;
            Rule::Changes.check(may_change || after.is_same(&before[&name]), || {
                format!(
                    "{name} had {:?}\nand after a restart {after:?}",
                    before[&name]
                )
            })?;
        }
        Ok(())
    }
}

impl App {
    pub(super) async fn stream_names(&self) -> Checked<Vec<String>> {
        let answer = self.insist("STREAM.NAMES", &Value::Null).await?;
        Ok(serde_json::from_value(answer["streams"].clone()).unwrap_or_default())
    }

    /// Waits until each stream has a leader, and all its replicas are current.
    pub(super) async fn settle(&self) -> Checked {
        for name in self.stream_names().await? {
            let is_settled = |info: &Value| {
                let others = info["cluster"]["replicas"].as_array();
                let others = others.map_or(&[][..], Vec::as_slice);
                let is_whole = info["config"]["num_replicas"] == others.len() + 1
                    && others.iter().all(|it| it["current"] == true);
                let is_led = self.plan.is_single() || info["cluster"]["leader"].is_string();
                is_led && is_whole || info["error"]["err_code"] == super::app::publishing::NO_STREAM
            };
            self.call_until(&format!("STREAM.INFO.{name}"), &Value::Null, is_settled)
                .await?;
        }
        Ok(())
    }

    /// Waits until no frames are sent any more.
    pub(super) async fn await_quiet(&self) -> Checked {
        self.await_state(Rule::Rest, |stage| {
            let last = stage.cluster.links.wiretap.last_frame_at;
            let is_quiet = stage.plan.is_single() || stage.cluster.now.since(last) >= QUIET_FOR;
            (!is_quiet).then(|| "frames are still sent".to_owned())
        })
        .await
    }
}

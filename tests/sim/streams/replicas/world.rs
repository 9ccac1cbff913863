//! One run: the founding of a cluster, rounds of storm and calm, and a comparison of all replicas.

use super::accounting::{Accounting, JOBS_MAX};
use super::clients::{Clients, Request, config_of_s, data_of, origin_of};
use super::cluster::Cluster;
use super::faults::Faults;
use super::ledger::KEYS;
use super::plan::{Checked, Mutant, Plan, Rule, SMALL_STORE_BYTES, Seen, Weather, trace};
use super::server::End;
use crate::chance::{Rngs, chance, range};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::time::Duration;
use trunkline::base::clock::Now;
use trunkline::base::keyed;
use trunkline::log::EARLY_SEQUENCES_MAX;

#[derive(Debug)]
pub(super) struct World {
    pub(super) plan: Plan,
    cluster: Cluster,
    clients: Clients,
    faults: Faults,
    accounting: Accounting,
}

/// How long anything may take in a calm.
const CALM_MAX: Duration = Duration::from_secs(20);
const QUIET_FOR: Duration = Duration::from_millis(1_200);
/// By then the background check has read everything.
const SCRUBBED_AFTER: Duration = Duration::from_secs(65);

impl World {
    pub(super) fn new(seed: u64, mutant: Mutant) -> World {
        keyed::make_repeatable();
        let mut rngs = Rngs::new(seed);
        let mut plan = Plan::new(mutant, &mut rngs.workload);
        plan.has_dead_letters |= mutant == Mutant::None && seed % 3 == 2;
        // Half of the seeds of each weather.
        plan.has_consistent_reads |= mutant == Mutant::None && (seed + seed / 10) % 2 == 1;
        plan.is_written = mutant == Mutant::None && seed % 7 < 3;
        // Jobs are counted by their sequences, and a stream skips some if it may have lost writes.
        let may_skip = plan.is_written && plan.victim.is_some();
        plan.loses_jobs |= mutant == Mutant::None && seed % 5 == 1 && !may_skip;
        let plan = plan.with_weather(seed);
        World {
            cluster: Cluster::new(&plan, rngs),
            clients: Clients::new(&plan),
            faults: Faults::default(),
            accounting: Accounting::default(),
            plan,
        }
    }

    pub(super) fn age(&self) -> Duration {
        self.cluster.now.since(Now::ZERO)
    }

    pub(super) fn seen(&self) -> Seen {
        let mut seen = self.clients.seen.clone();
        seen.add(&self.faults.seen);
        seen.add(&self.cluster.links.wiretap.seen);
        seen.count("runs");
        seen
    }

    pub(super) fn run(&mut self) -> Checked {
        self.found()?;
        for _ in 0..self.plan.rounds {
            self.storm()?;
            self.calm()?;
        }
        self.compare()
    }

    fn step(&mut self) -> Checked {
        self.cluster.step()?;
        self.clients.step(&mut self.cluster)?;
        match self.plan.is_accounted() {
            true => self
                .accounting
                .check(&self.plan, &self.cluster, &self.clients.ledger),
            false => Ok(()),
        }
    }

    fn wait(&mut self, time: Duration) -> Checked {
        let end = self.cluster.now.after(time);
        while self.cluster.now < end {
            self.step()?;
        }
        Ok(())
    }

    fn wait_for_answers(&mut self) -> Checked {
        while self.clients.is_waiting() {
            self.step()?;
        }
        Ok(())
    }

    /// Repeats a request until its answer suits.
    fn ask(
        &mut self,
        subject: &str,
        body: &Value,
        suits: impl Fn(&Value) -> bool,
    ) -> Checked<Value> {
        let (end, subject) = (
            self.cluster.now.after(CALM_MAX),
            format!("$JS.API.{subject}"),
        );
        let body = if body.is_null() {
            String::new()
        } else {
            body.to_string()
        };
        loop {
            self.clients
                .send(&mut self.cluster, Request::Plain, &subject, "", &body);
            self.wait_for_answers()?;
            match self.clients.answer.take() {
                Some(answer) if suits(&answer) => return Ok(answer),
                answer if self.cluster.now >= end => {
                    let shown = answer.map(|it| {
                        [&it["error"], &it["cluster"], &it["num_ack_pending"]].map(Value::to_string)
                    });
                    return Err(Rule::Progress.broken(format!("{subject}: {shown:?}")));
                }
                _ => self.wait(Duration::from_millis(200))?,
            }
        }
    }

    fn insist(&mut self, subject: &str, body: &Value) -> Checked<Value> {
        self.ask(subject, body, |answer| answer.get("error").is_none())
    }

    fn found(&mut self) -> Checked {
        let plan = self.plan.clone();
        let is_rough = plan.mutant == Mutant::None && plan.weather == Weather::Breakdowns;
        if is_rough && chance(&mut self.cluster.rngs.faults, 40) {
            // Nobody loses data before the catalog has all servers.
            let early = Plan {
                victim: None,
                in_memory: false,
                ..plan.clone()
            };
            for _ in 0..4 {
                let millis = self.cluster.rngs.faults.below(300);
                self.wait(Duration::from_millis(millis.into()))?;
                self.faults.strike(&early, &mut self.cluster);
            }
            self.cluster.heal(None);
        }
        let bucket = json!({"name": "K", "subjects": ["k.*"], "num_replicas": 3, "max_msgs_per_subject": 2, "allow_direct": true,
            "metadata": plan.metadata()});
        self.insist("STREAM.CREATE.S", &config_of_s(&plan, plan.replicas))?;
        self.insist("STREAM.CREATE.K", &bucket)?;
        let mut consumer =
            json!({"durable_name": "C", "ack_policy": "explicit", "ack_wait": 700_000_000});
        if plan.has_dead_letters {
            let most = if plan.mutant == Mutant::LostLetters {
                1
            } else {
                -1
            };
            let letters = json!({"name": "D", "subjects": ["d"], "num_replicas": 3,
                "max_msgs": most, "duplicate_window": 3_600_000_000_000_u64});
            self.insist("STREAM.CREATE.D", &letters)?;
            consumer["max_deliver"] = json!(2);
            consumer["metadata"] = json!({"trunkline.dead_letter_subject": "d"});
        } else if self.cluster.servers.len() > 3 || plan.erases {
            consumer["backoff"] = json!([consumer["ack_wait"]]);
            consumer["metadata"] = json!({"trunkline.nak_backoff": "true", "trunkline.redeliver_on_disconnect": "true"});
        }
        self.insist(
            "CONSUMER.CREATE.S.C",
            &json!({"stream_name": "S", "config": consumer}),
        )?;
        for _ in 0..self.cluster.rngs.workload.below(30) {
            self.clients.publish(&mut self.cluster);
        }
        if plan.loses_jobs {
            self.create_job_queue()?;
        }
        self.settle()?;
        self.account_for_jobs()?;
        for server in &mut self.cluster.servers {
            (server.store.is_watched, server.store.mutant) = (true, plan.mutant);
        }
        Ok(())
    }

    fn create_job_queue(&mut self) -> Checked {
        let queue = json!({"name": "L", "subjects": ["l"], "num_replicas": 3,
            "retention": "workqueue", "max_msgs": JOBS_MAX});
        self.insist("STREAM.CREATE.L", &queue)?;
        let consumer = json!({"durable_name": "C", "ack_policy": "explicit"});
        self.insist(
            "CONSUMER.CREATE.L.C",
            &json!({"stream_name": "L", "config": consumer}),
        )?;
        (0..3 * JOBS_MAX).for_each(|_| self.publish_job());
        Ok(())
    }

    fn publish_job(&mut self) {
        self.accounting.jobs_sent += 1;
        self.clients
            .send(&mut self.cluster, Request::Change, "l", "", "job");
    }

    fn account_for_jobs(&mut self) -> Checked {
        if !self.plan.loses_jobs {
            return Ok(());
        }
        let info = self.insist("STREAM.INFO.L", &Value::Null)?;
        let jobs = info["state"]["last_seq"].as_u64().expect("a sequence");
        if jobs > JOBS_MAX {
            self.clients.seen.count("lost jobs");
        }
        self.accounting.check_jobs(&self.plan, &self.cluster, jobs)
    }

    /// Compares all messages of `S`, and the ledgers, with what clients know.
    fn judge_at_rest(&mut self, messages: &BTreeMap<u64, String>) -> Checked {
        let plan = &self.plan;
        let ledger = &mut self.clients.ledger;
        ledger.judge(plan, messages)?;
        if plan.is_accounted() {
            self.accounting
                .check_at_rest(plan, &self.cluster, ledger, messages.len() as u64)?;
        }
        self.account_for_jobs()
    }

    fn storm(&mut self) -> Checked {
        trace(self.cluster.now, || "STORM".to_owned());
        self.faults.strike_at_rest(&self.plan, &mut self.cluster);
        self.clients.answers.begin();
        let campaigns = self.cluster.links.wiretap.campaigns;
        let after = |cluster: &mut Cluster, least: u32, most: u32| {
            cluster.now.after(Duration::from_millis(
                range(&mut cluster.rngs.clock, least, most).into(),
            ))
        };
        let (mut end, mut act_at) = (after(&mut self.cluster, 2_000, 5_000), Now::ZERO);
        if self.plan.weather == Weather::LongPauses {
            end = end.after(Duration::from_secs(3));
        }
        let mut strike_at = after(&mut self.cluster, 0, 2 * self.plan.fault_millis);
        while self.cluster.now < end {
            // A fault strikes while requests are under way.
            if strike_at <= self.cluster.now && chance(&mut self.cluster.rngs.faults, 10) {
                self.faults.strike(&self.plan, &mut self.cluster);
                strike_at = after(&mut self.cluster, 0, 2 * self.plan.fault_millis);
            }
            if act_at <= self.cluster.now {
                (0..range(&mut self.cluster.rngs.workload, 1, 5))
                    .for_each(|_| self.clients.act(&mut self.cluster));
                if self.plan.loses_jobs && chance(&mut self.cluster.rngs.workload, 30) {
                    self.publish_job();
                }
                act_at = after(&mut self.cluster, 0, 100);
            }
            self.step()?;
        }
        if self.plan.weather == Weather::BriefPauses {
            self.wait(self.faults.slowness.ends_at().since(self.cluster.now))?;
            self.wait_for_all_answers()?;
            self.clients.answers.check_no_trouble()?;
            let has_campaigned = self.cluster.links.wiretap.campaigns > campaigns;
            Rule::SlowIsNotDead.check(!has_campaigned, || "a member campaigns".to_owned())?;
        }
        Ok(())
    }

    /// Also for the answers that the clients have given up.
    fn wait_for_all_answers(&mut self) -> Checked {
        let end = self.cluster.now.after(CALM_MAX);
        while self.clients.answers.are_missing() && self.cluster.now < end {
            self.step()?;
        }
        self.clients.answers.check_all_came()
    }

    /// The streams have stayed within the room of a majority. Then `S` is emptied, which frees
    /// that room.
    fn make_room(&mut self) -> Checked {
        let bytes = self.insist("STREAM.INFO.S", &Value::Null)?["state"]["bytes"].as_u64();
        let most = SMALL_STORE_BYTES + 4 * u64::from(self.plan.payload_max);
        Rule::Room.check(bytes <= Some(most), || format!("S has {bytes:?} bytes"))?;
        if bytes > Some(SMALL_STORE_BYTES / 2) {
            self.clients.seen.count("full majorities");
        }
        let messages = self.messages()?;
        self.clients.ledger.judge(&self.plan, &messages)?;
        self.clients.ledger.doomed.extend(messages.keys());
        self.insist("STREAM.PURGE.S", &Value::Null).map(drop)
    }

    fn calm(&mut self) -> Checked {
        trace(self.cluster.now, || "CALM".to_owned());
        if self.plan.weather != Weather::Breakdowns {
            self.cluster.heal(None);
            self.wait_for_all_answers()?;
        }
        if self.plan.weather == Weather::UnequalRoom {
            self.make_room()?;
        }
        // A wiped or suspect replica is no part of a majority, so no other server may stay down.
        let left_out = self
            .plan
            .victim
            .or_else(|| self.plan.only_power_cut())
            .unwrap_or_else(|| self.cluster.rngs.faults.below(3) as usize);
        if self.plan.weather == Weather::Breakdowns && chance(&mut self.cluster.rngs.faults, 40) {
            let Cluster {
                servers, now, rngs, ..
            } = &mut self.cluster;
            servers[left_out].end(End::Killed, *now, rngs);
            self.cluster.heal(Some(left_out));
            self.insist("STREAM.PURGE.K", &json!({"filter": "k.none"}))?;
        }
        self.cluster.heal(None);
        self.settle()?;
        let messages = self.messages()?;
        self.judge_letters(|sequence| messages.contains_key(&sequence))?;
        self.judge_at_rest(&messages)?;
        (0..KEYS).for_each(|key| self.clients.get(&mut self.cluster, key));
        self.wait_for_answers()?;
        match self.plan.has_consistent_reads {
            true => self.read_at_rest(),
            false => Ok(()),
        }
    }

    /// In a calm, consistent gets have their answers soon, whichever replicas get them.
    fn read_at_rest(&mut self) -> Checked {
        let end = self.cluster.now.after(CALM_MAX);
        loop {
            let (before, count) = (self.clients.consistent_answers, 4 * KEYS);
            (0..count).for_each(|it| self.clients.get_directly(&mut self.cluster, it % KEYS));
            self.wait_for_answers()?;
            if self.clients.consistent_answers == before + count {
                return Ok(());
            }
            Rule::Progress.check(self.cluster.now < end, || {
                "consistent gets have no answers".to_owned()
            })?;
            self.wait(Duration::from_millis(200))?;
        }
    }

    /// Waits until the streams have all their replicas, and no frames are sent any more.
    fn settle(&mut self) -> Checked {
        self.wait_for_answers()?;
        let end = self.cluster.now.after(CALM_MAX);
        for stream in ["S", "K"]
            .into_iter()
            .chain(self.plan.has_dead_letters.then_some("D"))
            .chain(self.plan.loses_jobs.then_some("L"))
        {
            self.ask(&format!("STREAM.INFO.{stream}"), &Value::Null, |info| {
                let others = info["cluster"]["replicas"]
                    .as_array()
                    .map_or(&[][..], Vec::as_slice);
                info["cluster"]["leader"].is_string()
                    && info["config"]["num_replicas"] == others.len() + 1
                    && others.iter().all(|it| it["current"] == true)
            })?;
        }
        while self
            .cluster
            .now
            .since(self.cluster.links.wiretap.last_frame_at)
            < QUIET_FOR
        {
            Rule::Rest.check(self.cluster.now < end.after(CALM_MAX), || {
                "frames are still sent".to_owned()
            })?;
            self.step()?;
        }
        Ok(())
    }

    /// All messages of `S`, as its leader has them.
    fn messages(&mut self) -> Checked<BTreeMap<u64, String>> {
        let answers = self.read_all("S")?.into_iter();
        Ok(answers
            .map(|(sequence, answer)| (sequence, data_of(&answer)))
            .collect())
    }

    /// See [`super::ledger::Ledger::judge_letters`].
    fn judge_letters(&mut self, is_open: impl Fn(u64) -> bool) -> Checked {
        if !self.plan.has_dead_letters {
            return Ok(());
        }
        let mut letters = Vec::new();
        for answer in self.read_all("D")?.values() {
            self.clients.seen.count("dead letters");
            letters.push((origin_of(answer), data_of(answer)));
        }
        self.clients.ledger.judge_letters(&letters, is_open)
    }

    /// The answer to a get for each message of a stream.
    fn read_all(&mut self, stream: &str) -> Checked<BTreeMap<u64, Value>> {
        let (mut messages, mut from) = (BTreeMap::new(), 1);
        let suits =
            |answer: &Value| answer["message"].is_object() || answer["error"]["code"] == 404;
        loop {
            let answer = self.ask(
                &format!("STREAM.MSG.GET.{stream}"),
                &json!({"seq": from, "next_by_subj": ">"}),
                suits,
            )?;
            let Some(sequence) = answer["message"]["seq"].as_u64() else {
                return Ok(messages);
            };
            messages.insert(sequence, answer);
            from = sequence + 1;
        }
    }

    /// The consumer gets all that it lacks.
    fn drain(&mut self) -> Checked {
        self.clients.is_draining = true;
        // A letter waits until a time of day, which a clock may have shown 30 s too early.
        let may_wait = self.plan.has_dead_letters && self.faults.seen.has("clock jumps");
        for _ in 0..if may_wait { 200 } else { 30 } {
            self.clients.pull(&mut self.cluster);
            self.wait_for_answers()?;
            let info = self.insist("CONSUMER.INFO.S.C", &Value::Null)?;
            if info["num_pending"] == 0 && info["num_ack_pending"] == 0 {
                self.judge_letters(|_| false)?;
                return self.clients.ledger.judge_consumer();
            }
        }
        Err(Rule::Progress.broken("the consumer does not finish".to_owned()))
    }

    fn compare(&mut self) -> Checked {
        self.drain()?;
        if self.faults.has_damaged {
            self.wait(SCRUBBED_AFTER)?;
        }
        self.settle()?;
        let messages = self.messages()?;
        self.judge_at_rest(&messages)?;
        let info = self.insist("STREAM.INFO.S", &Value::Null)?;
        let others = info["cluster"]["replicas"]
            .as_array()
            .cloned()
            .unwrap_or_default();
        let has_skipped = info["state"]["last_seq"].as_u64() > Some(EARLY_SEQUENCES_MAX);
        Rule::LossIsReported.check(!has_skipped || self.plan.victim.is_some(), || {
            "a loss without a cause".to_owned()
        })?;
        // A replica in memory shows what it has when it leads.
        for name in others
            .iter()
            .map(|it| &it["name"])
            .filter(|_| self.plan.in_memory)
            .collect::<Vec<_>>()
        {
            let leads = |info: &Value| info["cluster"]["leader"] == *name;
            self.ask(
                "STREAM.LEADER.STEPDOWN.S",
                &json!({"placement": {"preferred": name}}),
                |_| true,
            )?;
            let shown = self.ask("STREAM.INFO.S", &Value::Null, |it| {
                it["cluster"]["leader"].is_string()
            })?;
            let agrees = self.messages()? == messages && shown["state"] == info["state"];
            Rule::ReplicasAgree.check(agrees, || {
                format!("{name} leads: {}; {}", leads(&shown), shown["state"])
            })?;
        }
        // The files of a replica that the catalog does not know are left out, and stay.
        let is_replica = |name: &str| {
            info["cluster"]["leader"] == name || others.iter().any(|it| it["name"] == name)
        };
        let left_out = self.faults.set_back.clone().filter(|it| !is_replica(it));
        let Cluster {
            servers, now, rngs, ..
        } = &mut self.cluster;
        servers
            .iter_mut()
            .for_each(|server| server.end(End::Stopped, *now, rngs));
        for (stream, replicas) in [
            ("K", 3),
            (
                "S",
                if self.plan.in_memory {
                    0
                } else {
                    others.len() + 1
                },
            ),
        ] {
            let found = servers
                .iter_mut()
                .filter(|server| stream != "S" || left_out.as_ref() != Some(&server.name))
                .filter_map(|server| server.store.content(stream));
            let found = found
                .collect::<Result<Vec<_>, _>>()
                .map_err(|why| Rule::ReplicasAgree.broken(why))?;
            Rule::ReplicasAgree.check(found.len() == replicas, || {
                format!("{} servers have {stream}", found.len())
            })?;
            let difference = found
                .windows(2)
                .find_map(|pair| pair[0].difference(&pair[1]));
            Rule::ReplicasAgree
                .check(difference.is_none(), || format!("{stream}: {difference:?}"))?;
            let has_all = stream == "K"
                || found
                    .iter()
                    .all(|it| it.messages.keys().eq(messages.keys()));
            Rule::ReplicasAgree.check(has_all, || {
                "the files differ from what the leader shows".to_owned()
            })?;
        }
        Ok(())
    }
}

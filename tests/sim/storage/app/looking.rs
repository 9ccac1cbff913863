//! Reads all of a stream when it has come to rest, and lets the model judge that picture.

use super::publishing::Way;
use super::{App, bytes_of};
use crate::storage::clients::TIMEOUT;
use crate::storage::model::gets::{Get, Got};
use crate::storage::model::picture::{Counts, Picture, State};
use crate::storage::model::removals::Removed;
use crate::storage::model::{Id, consumer::Consumer};
use crate::storage::mutant::Mutant;
use crate::storage::rules::{Checked, Rule};
use crate::storage::tasks::Inbox;
use serde_json::{Value, json};
use std::time::Duration;

/// After this time, the progress of consumers is on the disk.
const IDLE_FOR: Duration = Duration::from_millis(450);
/// So many single messages are asked for.
const GETS: usize = 3;
/// Other workloads may keep the server busy meanwhile, but not in so many steps in a row.
const STEPS_TO_REST: u32 = 100_000;
const DAMAGED: &str = "the message is damaged";
const NO_CONSUMER: u64 = 10_014;
const DAMAGED_CONSUMER: u64 = 10_195;

impl App {
    /// Checks all that a stream has and says.
    pub(in crate::storage) async fn look(&self, stream: &str) -> Checked<Picture> {
        let mut picture = self.picture(stream).await?;
        self.distort(stream, &mut picture);
        let mut stage = self.stage();
        let checked = picture.check(stage.model.stream(stream));
        stage.report(checked);
        let checked = stage.check_ledgers_at_rest(stream, &picture);
        stage.report(checked);
        Ok(picture)
    }

    /// Waits until a stream has copies of these messages of other streams, and checks it.
    pub(in crate::storage) async fn await_copies(
        &self,
        stream: &str,
        wanted: &[Id],
        rule: Rule,
    ) -> Checked<Picture> {
        // A copy that has lost its origin waits for up to ten seconds, and then pauses.
        let mut deadline = self.deadline().extend(Duration::from_secs(60));
        loop {
            let picture = self.look(stream).await?;
            let missing = {
                let record = self.record(stream);
                let numbers: Vec<&usize> = picture.messages.values().collect();
                let is_there = |id: &&Id| {
                    record
                        .copies
                        .get(id)
                        .is_some_and(|it| numbers.contains(&it))
                };
                wanted.iter().find(|id| !is_there(id))
            };
            let Some(missing) = missing else {
                return Ok(picture);
            };
            self.sleep(Duration::from_secs(1)).await;
            deadline
                .pause(rule, || format!("{stream} lacks {missing:?}"))
                .await?;
        }
    }

    /// Waits until no client has anything under way with the stream.
    pub(in crate::storage) async fn await_rest(&self, stream: &str) -> Checked {
        self.await_state(Rule::Progress, |stage| {
            let record = stage.model.stream(stream);
            let is_idle = record.busy_at.after(IDLE_FOR) <= record.context.now;
            let open = record.open_requests;
            (open > 0 || !is_idle).then(|| format!("{stream} is busy with {open} requests"))
        })
        .await?;
        let mut steps = 0..STEPS_TO_REST;
        while self.plan.is_single() && !self.stage().cluster.servers[0].is_quiet() {
            Rule::Rest.check(steps.next().is_some(), || {
                format!(
                    "the server is never quiet: {}",
                    self.stage().cluster.servers[0].host.unrest()
                )
            })?;
            self.next_step().await;
        }
        let mut record = self.record(stream);
        if record.busy_at.after(IDLE_FOR) <= record.context.now {
            record.consumers.iter_mut().for_each(Consumer::rested);
        }
        Ok(())
    }

    /// What the stream shows at one moment. An ack wait or a TTL can end while the picture is
    /// taken, and then another one is.
    pub(in crate::storage) async fn picture(&self, stream: &str) -> Checked<Picture> {
        let mut deadline = self.deadline();
        loop {
            self.await_rest(stream).await?;
            let busy_at = self.record(stream).busy_at;
            if let Some(picture) = self.try_picture(stream).await?
                && self.record(stream).busy_at == busy_at
            {
                return Ok(picture);
            }
            deadline
                .pause(Rule::Progress, || format!("{stream} cannot be read"))
                .await?;
        }
    }

    async fn try_picture(&self, stream: &str) -> Checked<Option<Picture>> {
        let call = format!("STREAM.INFO.{stream}");
        let body = json!({"subjects_filter": ">"});
        let is_led = |info: &Value| {
            info["state"].is_object()
                && (self.plan.is_single() || info["cluster"]["leader"].is_string())
        };
        let info = self.call_until(&call, &body, is_led).await?;
        let mut picture = Picture::of(&info);
        // Any replica answers a direct get.
        let others = info["cluster"]["replicas"].as_array();
        let mut is_direct = info["config"]["allow_direct"] == true
            && others.is_none_or(|all| all.iter().all(|it| it["current"] == true));
        let mut read = None;
        if is_direct {
            read = self.read_in_one_batch(stream).await?;
            // One that is current may still lack the last few entries.
            let is_level = |all: &Vec<u64>| info["state"]["messages"] == all.len();
            is_direct = self.plan.is_single() || read.as_ref().is_none_or(is_level);
        }
        if !is_direct {
            read = self.read_one_by_one(stream).await?;
        }
        let Some(sequences) = read else {
            return Ok(None);
        };
        for sequence in sequences {
            let number = self.record(stream).seen[&sequence].message;
            picture.messages.insert(sequence, number);
        }

        for _ in 0..GETS {
            let get = {
                let stage = &mut *self.stage();
                Get::any(stage.model.stream(stream), &mut stage.cluster.rngs.workload)
            };
            let way = if is_direct { Way::Direct } else { Way::Api };
            match self.get(stream, &get, way, self.some_client()).await? {
                Got::Error if self.record(stream).context.is_damaged => {}
                Got::Error => return Ok(None),
                got => picture.gets.push((get, got)),
            }
        }

        let names: Vec<String> = self
            .record(stream)
            .consumers
            .iter()
            .map(|it| it.name.clone())
            .collect();
        for (place, name) in names.iter().enumerate() {
            let info = self
                .call(&format!("CONSUMER.INFO.{stream}.{name}"), &Value::Null)
                .await;
            if info["name"].is_string() {
                picture.consumers.insert(place, Counts::of(&info));
            } else if ![NO_CONSUMER, DAMAGED_CONSUMER]
                .iter()
                .any(|it| info["error"]["err_code"] == *it)
            {
                return Ok(None);
            }
        }

        let again = self.call(&call, &body).await;
        let has_stayed = State::of(&again) == picture.state
            && again["cluster"]["leader"] == info["cluster"]["leader"];
        Ok(has_stayed.then_some(picture))
    }

    /// `None` if an answer is an error, or does not come.
    async fn read_in_one_batch(&self, stream: &str) -> Checked<Option<Vec<u64>>> {
        let client = self.some_client();
        let inbox = Inbox::default();
        let reply = format!("read.{}", self.record(stream).context.tick);
        let sid = self.subscribe(client, &reply, &inbox);
        let body = bytes_of(&json!({"seq": 1, "batch": 1_000_000}));
        self.say_with_reply(
            client,
            &format!("$JS.API.DIRECT.GET.{stream}"),
            &reply,
            &body,
        );

        let mut sequences = Vec::new();
        let is_whole = loop {
            let answer = self.next_within(&inbox, TIMEOUT).await;
            let is_cut_short = answer
                .as_ref()
                .is_some_and(|it| it.status() == 204 && it.header("Nats-Num-Pending") != "0");
            match answer.map(|it| self.take_direct(stream, it)).transpose()? {
                Some(Got::Message(sequence)) => sequences.push(sequence),
                Some(Got::Nothing) if is_cut_short => {
                    let from = sequences.last().map_or(1, |last| last + 1);
                    let body = bytes_of(&json!({"seq": from, "batch": 1_000_000}));
                    self.say_with_reply(
                        client,
                        &format!("$JS.API.DIRECT.GET.{stream}"),
                        &reply,
                        &body,
                    );
                }
                got => break got == Some(Got::Nothing),
            }
        };
        self.unsubscribe(sid);
        Ok(is_whole.then_some(sequences))
    }

    async fn read_one_by_one(&self, stream: &str) -> Checked<Option<Vec<u64>>> {
        let mut sequences = Vec::new();
        let mut from = 1;
        loop {
            let body = json!({"seq": from, "next_by_subj": ">"});
            let answer = self.call(&format!("STREAM.MSG.GET.{stream}"), &body).await;
            match self.take_stored(stream, &answer)? {
                Got::Message(sequence) => {
                    sequences.push(sequence);
                    from = sequence + 1;
                }
                Got::Error if answer["error"]["description"] == DAMAGED => from += 1,
                got => return Ok((got == Got::Nothing).then_some(sequences)),
            }
        }
    }

    /// Makes the mistakes of mutants.
    fn distort(&self, stream: &str, picture: &mut Picture) {
        let record = self.record(stream);
        let mut done = record.removals.iter().filter(|it| it.has_succeeded);
        let comes_back = match self.plan.mutant {
            Mutant::ForgetRemoval if record.context.life.number > 1 => {
                done.find_map(|it| match it.what {
                    Removed::One(sequence) => Some(sequence),
                    _ => None,
                })
            }
            Mutant::ExpireSegments if record.limits.max_age.is_some() => Some(1),
            Mutant::ForgetPurge if done.next().is_some() => {
                picture
                    .consumers
                    .values_mut()
                    .for_each(|it| it.pending += 1);
                None
            }
            Mutant::FalseAlarm => {
                picture.lost.push(picture.state.last + 1);
                None
            }
            _ => None,
        };
        if let Some((sequence, seen)) = comes_back.and_then(|it| record.seen.get_key_value(&it)) {
            picture.messages.insert(*sequence, seen.message);
        }
    }
}

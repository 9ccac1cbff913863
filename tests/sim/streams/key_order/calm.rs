//! The parts of a run without faults. Workers repeat their requests until the answers suit.

use super::history::{Kept, Promise};
use super::setup::{LETTERS, STREAM};
use super::workers::Workers;
use serde_json::{Value, json};
use std::time::Duration;

/// A simulator in which workers run.
pub(crate) trait Stage {
    /// The pauses between attempts grow from the one to the other.
    const PAUSE_MIN: Duration;
    const PAUSE_MAX: Duration;
    /// How long the consumer may stand still.
    const PATIENCE: Duration;

    fn workers(&mut self) -> &mut Workers;

    /// Lets the servers and the workers go on for this time.
    fn pass(&mut self, time: Duration) -> Kept;
}

const CONSUMER_INFO: &str = "CONSUMER.INFO.O.W";
const STREAM_INFO: &str = "STREAM.INFO.O";

/// Creates the streams and the consumer.
pub(crate) fn create(stage: &mut impl Stage) -> Kept {
    let setup = stage.workers().setup;
    let is_made = |answer: &Value| answer["config"].is_object();
    let config = setup.stream(setup.replicas);
    insist(stage, &format!("STREAM.CREATE.{STREAM}"), &config, is_made)?;
    if setup.has_dead_letters {
        let subject = format!("STREAM.CREATE.{LETTERS}");
        insist(stage, &subject, &setup.letters(), is_made)?;
    }
    insist(stage, "CONSUMER.CREATE.O.W", &setup.consumer(), is_made)
}

/// Repeats a request until its answer suits.
pub(crate) fn insist(
    stage: &mut impl Stage,
    subject: &str,
    body: &Value,
    suits: impl Fn(&Value) -> bool,
) -> Kept {
    let ask = |workers: &mut Workers| workers.ask(subject, body);
    repeat(stage, ask, |workers| match workers.answer(subject) {
        answer if suits(answer) => Ok(()),
        answer => Promise::Progress.broken(format!("{subject}: {answer}")),
    })
}

/// All keys but the stuck one finish, and then that one does.
pub(crate) fn finish_round(stage: &mut impl Stage) -> Kept {
    let workers = stage.workers();
    workers.is_calm = true;
    workers.finish_held();
    repeat(stage, pull_and_look, only_the_stuck_key_is_left)?;
    let workers = stage.workers();
    if workers.answer(CONSUMER_INFO)["num_deferred"].as_u64() > Some(5) {
        workers.met.insert("backlogs of stuck keys");
    }
    workers.stuck += 1;
    repeat(stage, pull_and_look, nothing_is_left)?;
    stage.workers().is_calm = false;
    Ok(())
}

/// Lets the workers `ask` until `judge` is content. Returns its last verdict.
fn repeat<S: Stage>(
    stage: &mut S,
    ask: impl Fn(&mut Workers),
    judge: impl Fn(&Workers) -> Kept,
) -> Kept {
    stage.workers().forget_answers();
    let (mut waited, mut least_pending) = (Duration::ZERO, u64::MAX);
    loop {
        ask(stage.workers());
        let pause = (waited / 2).clamp(S::PAUSE_MIN, S::PAUSE_MAX);
        stage.pass(pause)?;
        waited += pause;
        let workers = stage.workers();
        let pending = workers.answer(CONSUMER_INFO)["num_pending"].as_u64();
        if let Some(pending) = pending.filter(|pending| *pending < least_pending) {
            (waited, least_pending) = (Duration::ZERO, pending);
        }
        let verdict = judge(workers);
        if verdict.is_ok() || waited > S::PATIENCE {
            return verdict;
        }
    }
}

fn pull_and_look(workers: &mut Workers) {
    workers.pull(50);
    workers.ask(CONSUMER_INFO, &Value::Null);
    let filter = json!({"subjects_filter": format!("o.{}.>", workers.stuck)});
    workers.ask(STREAM_INFO, &filter);
}

/// The consumer's info, and the number of its deliveries.
fn consumer_info(workers: &Workers) -> Kept<(&Value, u64)> {
    let info = workers.answer(CONSUMER_INFO);
    match info["delivered"]["consumer_seq"].as_u64() {
        Some(deliveries) => Ok((info, deliveries)),
        None => Promise::Progress.broken(format!("the consumer's info is {info}")),
    }
}

fn only_the_stuck_key_is_left(workers: &Workers) -> Kept {
    let (info, deliveries) = consumer_info(workers)?;
    if let Some(message) = workers.history.unfinished(deliveries, Some(workers.stuck)) {
        return Promise::OthersGoOn.broken(format!("{message:?} does not come: {info}"));
    }
    // The stuck key then moves too.
    if workers.setup.max_deliver > 0 {
        return Ok(());
    }
    let state = &workers.answer(STREAM_INFO)["state"];
    let counts = state["subjects"].as_object().into_iter().flatten();
    let stored: u64 = counts.filter_map(|(_, count)| count.as_u64()).sum();
    let deferred = stored.saturating_sub(1);
    let (order, key) = (&info["order_by"], format!("o.{}.>", workers.stuck));
    let longest = &order["longest_blocked"][0];
    let is_named =
        order["blocked_keys"] == 1 && longest["key"] == key && longest["num_deferred"] == deferred;
    let is_exact = state.is_object()
        && info["num_ack_pending"] == stored - deferred
        && info["num_pending"] == deferred
        && info["num_deferred"].as_u64().unwrap_or(0) == deferred
        && (deferred == 0 || is_named);
    match is_exact {
        true => Ok(()),
        false => Promise::Counts.broken(format!("{key} has {stored} messages: {info}")),
    }
}

fn nothing_is_left(workers: &Workers) -> Kept {
    let (info, deliveries) = consumer_info(workers)?;
    if info["num_pending"] != 0 || info["num_ack_pending"] != 0 {
        return Promise::Progress.broken(format!("the consumer does not finish: {info}"));
    }
    if let Some(message) = workers.history.unfinished(deliveries, None) {
        return Promise::NothingSkipped.broken(format!("{message:?} is not finished: {info}"));
    }
    match info["num_deferred"].is_null() && info["order_by"]["blocked_keys"].as_u64() < Some(1) {
        true => Ok(()),
        false => Promise::Counts.broken(format!("keys are still blocked: {info}")),
    }
}

//! The handle by which a workload acts as an application does: it waits, makes requests and
//! subscribes. All that it learns of a stream goes into the model.
//!
//! | file | what |
//! |---|---|
//! | `publishing` | streams, publishes, removals and gets |
//! | `consuming` | consumers, and the workers for their deliveries |
//! | `looking` | reads all of a stream at rest, and lets the model judge it |

pub(super) mod consuming;
mod looking;
pub(super) mod publishing;

use super::clients::{Heard, TIMEOUT, gets_no_errors};
use super::model::stream::Record;
use super::plan::Plan;
use super::rules::{Checked, Rule};
use super::tasks::Inbox;
use super::world::{Phase, Stage};
use crate::chance::{chance, pick, range};
use serde_json::Value;
use std::cell::{RefCell, RefMut};
use std::future::poll_fn;
use std::rc::Rc;
use std::task::Poll;
use std::time::Duration;
use trunkline::base::clock::MonoTime;
use trunkline::base::rng::Rng;

#[derive(Clone)]
pub(super) struct App {
    stage: Rc<RefCell<Stage>>,
    pub(super) plan: Rc<Plan>,
    /// The place of its workload in the plan.
    pub(super) place: usize,
}

/// The place of the tasks that belong to no workload.
const OF_RUN: usize = usize::MAX;

/// Limits the time for which an attempt is repeated. The time of a storm does not count.
pub(super) struct Deadline {
    app: App,
    since: MonoTime,
    pause: Duration,
}

impl App {
    pub(super) fn new(stage: Stage) -> App {
        App {
            plan: Rc::clone(&stage.plan),
            stage: Rc::new(RefCell::new(stage)),
            place: OF_RUN,
        }
    }

    pub(super) fn stage(&self) -> RefMut<'_, Stage> {
        self.stage.borrow_mut()
    }

    /// What the model knows of a stream.
    pub(super) fn record(&self, stream: &str) -> RefMut<'_, Record> {
        RefMut::map(self.stage(), |stage| stage.model.stream(stream))
    }

    pub(super) fn now(&self) -> MonoTime {
        self.stage().cluster.now
    }

    pub(super) fn is_stormy(&self) -> bool {
        self.stage().phase == Phase::Storm
    }

    /// Counts a case that the fixed seeds must meet.
    pub(super) fn count(&self, case: &'static str) {
        self.stage().seen.count(case);
    }

    /// Notes a broken rule, and lets the task go on.
    pub(super) fn report(&self, checked: Checked) {
        self.stage().report(checked);
    }

    /// The task runs beside this one. Its error ends the run.
    pub(super) fn spawn(&self, task: impl Future<Output = Checked> + 'static) {
        self.stage().new_tasks.push(Box::pin(task));
    }

    // Chance.

    pub(super) fn rng(&self) -> RefMut<'_, Rng> {
        RefMut::map(self.stage(), |stage| &mut stage.cluster.rngs.workload)
    }

    pub(super) fn chance(&self, percent: u32) -> bool {
        chance(&mut self.rng(), percent)
    }

    pub(super) fn range(&self, from: u32, to: u32) -> u32 {
        range(&mut self.rng(), from, to)
    }

    pub(super) fn pick<T: Clone>(&self, from: &[T]) -> T {
        pick(&mut self.rng(), from).clone()
    }

    /// One whose server is up, if there is any.
    pub(super) fn some_client(&self) -> usize {
        let stage = &mut *self.stage();
        let is_up = |client: &usize| stage.cluster.servers[client % self.plan.servers].is_up();
        let up: Vec<usize> = (0..self.plan.clients).filter(is_up).collect();
        up.first()
            .map_or(0, |_| *pick(&mut stage.cluster.rngs.workload, &up))
    }

    // Time.

    /// Waits for the next storm, while the run checks all streams. Returns `false` after the last
    /// one, when the workloads end one after the other.
    pub(super) async fn storm_begins(&self) -> bool {
        let gate = Inbox::default();
        self.stage().arrivals.put((self.place, Some(gate.clone())));
        gate.next().await == Some(true)
    }

    /// Waits until it is time for the next action. After the storm, it waits until all streams
    /// serve again, and returns `false`.
    pub(super) async fn acts(&self) -> bool {
        if self.chance(40) {
            let others = u32::try_from(self.plan.workloads.len() / 2).expect("few");
            let pause = self.plan.pace * self.range(0, 500) * others.max(1) / 100;
            self.sleep(pause).await;
        }
        if self.is_stormy() {
            return true;
        }
        self.await_calm().await;
        false
    }

    pub(super) async fn await_calm(&self) {
        while matches!({ self.stage().phase }, Phase::Storm | Phase::Healing) {
            self.sleep(Duration::from_millis(50)).await;
        }
    }

    pub(super) async fn sleep(&self, time: Duration) {
        self.next_within(&Inbox::<()>::default(), time).await;
    }

    /// Waits until the servers have gone on a little.
    pub(super) async fn next_step(&self) {
        let mut has_waited = false;
        poll_fn(|context| {
            if std::mem::replace(&mut has_waited, true) {
                return Poll::Ready(());
            }
            self.stage().steppers.push(context.waker().clone());
            Poll::Pending
        })
        .await;
    }

    /// `None` if nothing comes in time, or the inbox is closed.
    pub(super) async fn next_within<T>(&self, inbox: &Inbox<T>, time: Duration) -> Option<T> {
        let end = self.now().after(time);
        let mut has_timer = false;
        poll_fn(|context| match inbox.poll(context) {
            Poll::Pending if self.now() >= end => Poll::Ready(None),
            Poll::Pending if !has_timer => {
                has_timer = true;
                let waker = context.waker().clone();
                self.stage().timers.entry(end).or_default().push(waker);
                Poll::Pending
            }
            other => other,
        })
        .await
    }

    pub(super) fn deadline(&self) -> Deadline {
        Deadline {
            app: self.clone(),
            since: self.now(),
            pause: Duration::from_millis(10),
        }
    }

    /// Waits until `fault` finds nothing wrong.
    pub(super) async fn await_state(
        &self,
        rule: Rule,
        fault: impl Fn(&mut Stage) -> Option<String>,
    ) -> Checked {
        let mut deadline = self.deadline();
        while let Some(text) = { fault(&mut self.stage()) } {
            deadline.pause(rule, || text).await?;
        }
        Ok(())
    }

    // Messages.

    /// Publishes without a reply subject.
    pub(super) fn say(&self, client: usize, subject: &str, payload: &[u8]) {
        self.say_with_reply(client, subject, "", payload);
    }

    pub(super) fn say_with_reply(&self, client: usize, subject: &str, reply: &str, payload: &[u8]) {
        let stage = &mut *self.stage();
        (stage.clients).publish(&mut stage.cluster, client, subject, reply, "", payload);
    }

    /// Sends a request at once, with these header lines. Its answer is `None` if it is lost.
    pub(super) fn request(
        &self,
        client: usize,
        subject_and_lines: [&str; 2],
        payload: &[u8],
    ) -> impl Future<Output = Option<Heard>> + use<> {
        let stage = &mut *self.stage();
        let [subject, lines] = subject_and_lines;
        let answers = (stage.clients).request(&mut stage.cluster, client, subject, lines, payload);
        let may_be_silent = self.plan.drops_requests() && gets_no_errors(subject);
        let time = if self.plan.loses_bytes() || may_be_silent {
            TIMEOUT
        } else {
            3 * stage.patience
        };
        let app = self.clone();
        async move { app.next_within(&answers, time).await }
    }

    /// Sends a request to the JetStream API at once. Its answer is `null` unless it is JSON.
    pub(super) fn call(&self, call: &str, body: &Value) -> impl Future<Output = Value> + use<> {
        let subject = format!("$JS.API.{call}");
        let answer = self.request(self.some_client(), [&subject, ""], &bytes_of(body));
        async move { answer.await.map(|it| it.json()).unwrap_or_default() }
    }

    /// Repeats a call until its answer suits.
    pub(super) async fn call_until(
        &self,
        call: &str,
        body: &Value,
        suits: impl Fn(&Value) -> bool,
    ) -> Checked<Value> {
        let mut deadline = self.deadline();
        loop {
            let answer = self.call(call, body).await;
            if answer.is_object() && suits(&answer) {
                return Ok(answer);
            }
            let shown = [&answer["error"], &answer["cluster"], &answer["state"]];
            let text = || format!("{call}: {}", shown.map(Value::to_string).join(" "));
            deadline.pause(Rule::Progress, text).await?;
        }
    }

    /// Repeats a call until it succeeds.
    pub(super) async fn insist(&self, call: &str, body: &Value) -> Checked<Value> {
        self.call_until(call, body, |it| it["error"].is_null())
            .await
    }

    /// `words` are a subject and perhaps a queue group. Returns the sid.
    pub(super) fn subscribe(&self, client: usize, words: &str, inbox: &Inbox<Heard>) -> u64 {
        let stage = &mut *self.stage();
        (stage.clients).subscribe(&mut stage.cluster, client, words, inbox)
    }

    pub(super) fn unsubscribe(&self, sid: u64) {
        let stage = &mut *self.stage();
        stage.clients.unsubscribe(&mut stage.cluster, sid);
    }
}

impl Deadline {
    /// Waits before the next attempt, or breaks the rule if there have been enough.
    pub(super) async fn pause(&mut self, rule: Rule, text: impl FnOnce() -> String) -> Checked {
        let (now, phase, patience) = {
            let stage = self.app.stage();
            (stage.cluster.now, stage.phase, stage.patience)
        };
        let is_of_run = self.app.place == OF_RUN;
        if phase == Phase::Storm || phase == Phase::Healing && !is_of_run {
            self.since = now;
        }
        rule.check(now <= self.since.after(patience), text)?;
        self.app.sleep(self.pause).await;
        self.pause = (self.pause * 2).min(Duration::from_millis(300));
        Ok(())
    }

    /// Something is due only after this time.
    pub(super) fn extend(mut self, time: Duration) -> Deadline {
        self.since = self.since.after(time);
        self
    }
}

/// The body of a request: nothing for `null`.
pub(super) fn bytes_of(body: &Value) -> Vec<u8> {
    match body {
        Value::Null => Vec::new(),
        body => body.to_string().into_bytes(),
    }
}

pub(super) fn nanos(time: Duration) -> u64 {
    u64::try_from(time.as_nanos()).expect("a few hours")
}

//! The consumer `W` of the stream `Y` keeps each key in order (`trunkline.order_by`). The subjects
//! are `y.<key>.<event>`, and those with two tokens have no key.
//!
//! In each storm, no worker finishes a message of one key. In the calm, all other keys must go on,
//! and then that key must finish too. `history` has the promises.

mod history;

use crate::storage::app::consuming::{Job, Reply, Workers};
use crate::storage::app::{App, nanos};
use crate::storage::model::removals::Removed;
use crate::storage::model::stream::Message;
use crate::storage::mutant::Mutant;
use crate::storage::plan::Weather;
use crate::storage::rules::{Checked, Rule};
use history::{History, Key};
use serde_json::{Value, json};
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

#[derive(Clone)]
struct Clients {
    app: App,
    workers: Workers,
    setup: Setup,
    state: Rc<RefCell<State>>,
}

#[derive(Clone, Copy)]
struct Setup {
    /// Beside the stuck one.
    keys: u32,
    /// 0: none.
    max_deliver: u64,
    ack_wait: Duration,
    is_push: bool,
    /// Clients delete and purge messages.
    removes: bool,
    /// The stream keeps one message of each subject.
    replaces: bool,
}

struct State {
    history: History,
    /// The key whose messages no worker finishes. Each round has a new one.
    stuck: u32,
    /// Messages on which a worker still works. Their ack waits may end meanwhile.
    held: Vec<Job>,
}

/// Above all keys that are not stuck.
const FIRST_STUCK: u32 = 100;
/// The event of which the stream may keep only the last message.
const REPLACED: &str = "state";

pub(super) async fn run(app: App) -> Checked {
    let clients = Clients::create(&app).await?;
    let own = clients.clone();
    app.spawn(async move {
        loop {
            let job = own.workers.next().await;
            let checked = own.take_delivery(job);
            own.app.report(checked);
        }
    });

    while app.storm_begins().await {
        while app.acts().await {
            clients.act();
        }
        let held = std::mem::take(&mut clients.state.borrow_mut().held);
        held.into_iter().for_each(|job| clients.work_on(job));
        app.await_state(Rule::Answered, |stage| {
            (stage.model.stream("Y").open_requests > 0).then(|| "Y does not answer".to_owned())
        })
        .await?;
        clients
            .pull_until(Clients::only_the_stuck_key_is_left)
            .await?;
        clients.state.borrow_mut().stuck += 1;
        clients.pull_until(Clients::nothing_is_left).await?;
    }
    Ok(())
}

fn key_of(subject: &str) -> Key {
    subject.split('.').nth(1)?.parse().ok()
}

impl Clients {
    async fn create(app: &App) -> Checked<Clients> {
        // Removals and `max_deliver` would excuse much of what a mutant does.
        let mutant = app.plan.mutant;
        let is_true = app.plan.mutant == Mutant::None;
        let waits: &[u64] = if app.plan.is_single() {
            &[30_000, 30_000, 40, 5]
        } else {
            &[700]
        };
        let setup = Setup {
            keys: app.pick(&[1, 3, 12]),
            max_deliver: if is_true && app.chance(30) { 3 } else { 0 },
            ack_wait: Duration::from_millis(app.pick(waits)),
            is_push: app.chance(30),
            removes: is_true && app.chance(35),
            replaces: is_true && app.chance(25),
        };
        let retention = app.pick(&["limits", "limits", "interest", "workqueue"]);
        app.create_stream(json!({
            "name": "Y", "subjects": ["y.>"], "retention": if is_true { retention } else { "limits" },
            "max_msgs_per_subject": u32::from(setup.replaces),
        }))
        .await?;

        let pattern = match mutant {
            Mutant::KeyIsSubject => "subject",
            Mutant::OneKey => "*.>",
            _ => "y.*.>",
        };
        let mut config = json!({
            "durable_name": "W", "ack_policy": "explicit", "ack_wait": nanos(setup.ack_wait),
            // The stuck key takes one.
            "max_ack_pending": app.pick(&[2, 5, 100]), "max_deliver": setup.max_deliver,
            "metadata": {"trunkline.order_by": pattern},
        });
        // A dead letter that finds no room rightly holds its key.
        if is_true && app.chance(25) && app.plan.weather != Weather::UnequalRoom {
            app.create_stream(json!({"name": "X", "subjects": ["x"]}))
                .await?;
            app.record("X").is_fed = true;
            config["metadata"]["trunkline.dead_letter_subject"] = json!("x");
        }
        if setup.is_push {
            config["deliver_subject"] = json!("pushed");
            config["deliver_group"] = json!("workers");
        }
        match mutant {
            Mutant::NoOrder => config["metadata"] = json!({}),
            Mutant::SkipsOfKey => config["filter_subjects"] = json!(["y.*.a", "y.*"]),
            _ => {}
        }
        let workers = Workers::new(app, "Y");
        workers.create_surely(&config).await?;

        let state = State {
            history: History::new(setup.max_deliver),
            stuck: FIRST_STUCK,
            held: Vec::new(),
        };
        Ok(Clients {
            app: app.clone(),
            workers,
            setup,
            state: Rc::new(RefCell::new(state)),
        })
    }

    fn act(&self) {
        let app = &self.app;
        match app.range(0, 100) {
            0..30 if !app.is_waiting("Y") => (0..app.range(1, 4)).for_each(|_| self.publish()),
            30..45 if !self.state.borrow().held.is_empty() => {
                app.count("late answers");
                let job = self.state.borrow_mut().held.remove(0);
                self.work_on(job);
            }
            45..49 if self.setup.removes => self.remove(),
            45..49 if app.plan.mutant == Mutant::GoesBack => {
                drop(app.call("CONSUMER.RESET.Y.W", &Value::Null));
            }
            _ => self.workers.pull(),
        }
    }

    fn publish(&self) {
        let app = &self.app;
        let key = if app.chance(30) {
            self.state.borrow().stuck
        } else {
            app.range(0, self.setup.keys)
        };
        let number = app.record("Y").messages.len();
        let subject = match (app.range(0, 10), self.setup.replaces) {
            (0, _) => format!("y.free-{number}"),
            (1..4, true) => format!("y.{key}.{REPLACED}"),
            (_, true) => format!("y.{key}.{number}"),
            (_, false) => format!("y.{key}.{}", app.pick(&["a", "b"])),
        };
        app.new_message("Y", Message::to(&subject), 200);

        let stored = app.store("Y", number, app.some_client());
        let state = Rc::clone(&self.state);
        app.spawn(async move {
            let Some(sequence) = stored.await? else {
                return Ok(());
            };
            let history = &mut state.borrow_mut().history;
            history.stored(key_of(&subject), sequence, subject.ends_with(REPLACED))
        });
    }

    /// Deletes one of the last messages, or purges those before it, mostly of one key.
    fn remove(&self) {
        let app = &self.app;
        let state = &mut *self.state.borrow_mut();
        // A purge up to 0 would remove all messages.
        let sequence = state
            .history
            .last()
            .saturating_sub(app.range(0, 12).into())
            .max(1);
        if app.chance(70) {
            state.history.may_remove(None, sequence..sequence + 1);
            return app.remove("Y", ">", Removed::One(sequence));
        }
        let key = app.pick(&[None, Some(0), Some(state.stuck)]);
        state.history.may_remove(key, 0..sequence + 1);
        let filter = key.map_or_else(|| ">".to_owned(), |key| format!("y.{key}.>"));
        app.remove("Y", &filter, Removed::Before(sequence + 1));
    }

    fn take_delivery(&self, job: Job) -> Checked {
        let subject = &job.message.subject;
        let numbers = job.numbers;
        let key = key_of(subject);
        let may_be_replaced = subject.ends_with(REPLACED);
        if key.is_some() && numbers.count > 1 {
            self.app.count("redeliveries of keys");
        }
        let checked = self
            .state
            .borrow_mut()
            .history
            .delivered(key, numbers, may_be_replaced);
        self.work_on(job);
        checked
    }

    fn work_on(&self, job: Job) {
        const FINISHING: u32 = 70;
        let app = &self.app;
        let state = &mut *self.state.borrow_mut();
        let key = key_of(&job.message.subject);
        let choice = match (key == Some(state.stuck), app.is_stormy()) {
            (true, false) => return,
            (true, true) => app.range(FINISHING, 100),
            (false, false) => 0,
            (false, true) => app.range(0, 100),
        };
        if choice < FINISHING {
            state.history.finished(key, job.numbers.sequence);
        }
        let reply = match choice {
            0..47 => Reply::Ack,
            47..62 => Reply::DoubleAck,
            62..FINISHING => Reply::Term,
            FINISHING..78 => Reply::Nak,
            78..82 => Reply::DelayedNak,
            82..84 => Reply::InProgress,
            // The worker has crashed.
            84..86 => return,
            _ => return state.held.push(job),
        };
        self.workers.reply(&job, reply);
    }

    /// Pulls until `judge` is content with the infos of the consumer and of the stream.
    async fn pull_until(&self, judge: fn(&Clients, &Value, &Value) -> Checked) -> Checked {
        let app = &self.app;
        // A wait outlasts a restart as a date, and the clock may have been set back.
        let longest_wait = self.setup.ack_wait + app.record("Y").context.clock_error;
        let mut deadline = app.deadline().extend(longest_wait);
        let mut least = u64::MAX;
        loop {
            if !self.setup.is_push {
                self.workers.pull_from("W", 50);
            }
            let consumer = app.insist("CONSUMER.INFO.Y.W", &Value::Null).await?;
            let filter = json!({"subjects_filter": format!("y.{}.>", self.state.borrow().stuck)});
            let stream = app.insist("STREAM.INFO.Y", &filter).await?;
            let Err(broken) = judge(self, &consumer, &stream) else {
                return Ok(());
            };

            let left = consumer["num_pending"].as_u64().expect("a number");
            if left < least {
                least = left;
                deadline = app.deadline().extend(longest_wait);
            } else if app.plan.is_single() {
                app.sleep(longest_wait.min(Duration::from_secs(300)) / 10)
                    .await;
            }
            deadline.pause(broken.rule, || broken.text).await?;
        }
    }

    fn only_the_stuck_key_is_left(&self, info: &Value, stream: &Value) -> Checked {
        let state = self.state.borrow();
        let deliveries = info["delivered"]["consumer_seq"]
            .as_u64()
            .expect("a number");
        let unfinished = state.history.unfinished(deliveries, Some(state.stuck));
        Rule::OthersGoOn.check(unfinished.is_none(), || {
            format!("{unfinished:?} does not come: {info}")
        })?;
        // The stuck key then moves too.
        if self.setup.max_deliver > 0 {
            return Ok(());
        }

        let counts = stream["state"]["subjects"]
            .as_object()
            .into_iter()
            .flatten();
        let stored: u64 = counts.filter_map(|(_, count)| count.as_u64()).sum();
        let deferred = stored.saturating_sub(1);
        let order = &info["order_by"];
        let key = format!("y.{}.>", state.stuck);
        let longest = &order["longest_blocked"][0];
        let is_named = order["blocked_keys"] == 1
            && longest["key"] == key
            && longest["num_deferred"] == deferred;
        let is_exact = info["num_ack_pending"] == stored - deferred
            && info["num_pending"] == deferred
            && info["num_deferred"].as_u64().unwrap_or(0) == deferred
            && (deferred == 0 || is_named);
        self.app
            .stage()
            .seen
            .count_if(is_exact && deferred > 5, "backlogs of stuck keys");
        Rule::Counts.check(is_exact, || format!("{key} has {stored} messages: {info}"))
    }

    fn nothing_is_left(&self, info: &Value, _: &Value) -> Checked {
        let is_idle = info["num_pending"] == 0 && info["num_ack_pending"] == 0;
        Rule::Progress.check(is_idle, || format!("the consumer does not finish: {info}"))?;
        let deliveries = info["delivered"]["consumer_seq"]
            .as_u64()
            .expect("a number");
        let unfinished = self.state.borrow().history.unfinished(deliveries, None);
        Rule::NothingSkipped.check(unfinished.is_none(), || {
            format!("{unfinished:?} is not finished: {info}")
        })?;
        let is_free =
            info["num_deferred"].is_null() && info["order_by"]["blocked_keys"].as_u64() < Some(1);
        Rule::Counts.check(is_free, || format!("keys are still blocked: {info}"))
    }
}

//! Creates consumers, takes their deliveries into the model, and answers these as workers do.

use super::{App, bytes_of, nanos};
use crate::storage::clients::Heard;
use crate::storage::model::consumer::{Consumer, Deletion, Numbers, Policy};
use crate::storage::mutant::Mutant;
use crate::storage::rules::{Checked, Rule};
use crate::storage::tasks::Inbox;
use serde_json::{Value, json};
use std::cell::RefCell;
use std::rc::Rc;
use std::time::Duration;

/// The workers of all consumers of one stream. Each client has one.
#[derive(Clone)]
pub(in crate::storage) struct Workers {
    app: App,
    stream: Rc<str>,
    inbox: Inbox<Heard>,
    /// Messages on which a worker still works. Their ack waits may end meanwhile.
    held: Rc<RefCell<Vec<Job>>>,
}

#[derive(Clone, Debug)]
pub(in crate::storage) struct Job {
    /// The place of its consumer in the stream's record.
    consumer: usize,
    pub(in crate::storage) numbers: Numbers,
    pub(in crate::storage) message: Heard,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(in crate::storage) enum Reply {
    Ack,
    /// An ack that asks for a confirmation.
    DoubleAck,
    /// An ack that asks for the next message.
    Next,
    Term,
    Nak,
    DelayedNak,
    InProgress,
}

const NAK_DELAY: Duration = Duration::from_millis(3);

impl Workers {
    /// They take no delivery until [`Workers::next`] or [`Workers::work`].
    pub(in crate::storage) fn new(app: &App, stream: &str) -> Workers {
        let inbox = Inbox::default();
        for client in 0..app.plan.clients {
            app.subscribe(client, &format!("pull.{stream}.{client}"), &inbox);
        }
        Workers {
            app: app.clone(),
            stream: stream.into(),
            inbox,
            held: Rc::default(),
        }
    }

    /// Sends the request for a durable consumer at once. Returns whether it has succeeded.
    pub(in crate::storage) fn create(&self, config: &Value) -> impl Future<Output = bool> + use<> {
        let app = self.app.clone();
        let stream = Rc::clone(&self.stream);
        let (index, call, body) = self.announce(config);
        let subject = format!("$JS.API.{call}");
        let answer = app.ask(&stream, app.some_client(), [&subject, ""], &bytes_of(&body));
        async move {
            let answer = answer.await.filter(|it| !it.is_outcome_unknown());
            let answer = answer.map(|it| it.json()).unwrap_or_default();
            let record = &mut *app.record(&stream);
            let consumer = &mut record.consumers[index];
            consumer.is_rejected = answer["error"].is_object() && app.plan.is_single();
            consumer.created = answer["name"].is_string().then_some(record.context.tick);
            consumer.created.is_some()
        }
    }

    /// Creates a durable consumer in a calm.
    pub(in crate::storage) async fn create_surely(&self, config: &Value) -> Checked {
        let (index, call, body) = self.announce(config);
        self.app.insist(&call, &body).await?;
        let record = &mut *self.app.record(&self.stream);
        record.consumers[index].created = Some(record.context.tick);
        Ok(())
    }

    /// Tells the model and the subscribers of a consumer. Returns its place, and the request.
    fn announce(&self, config: &Value) -> (usize, String, Value) {
        let app = &self.app;
        let stream = &*self.stream;
        match (
            config["deliver_subject"].as_str(),
            config["deliver_group"].as_str(),
        ) {
            (Some(subject), Some(group)) => {
                for client in 0..app.plan.clients {
                    app.subscribe(client, &format!("{subject} {group}"), &self.inbox);
                }
            }
            (Some(subject), None) => drop(app.subscribe(app.some_client(), subject, &self.inbox)),
            _ => {}
        }
        let mut record = app.record(stream);
        let consumer = Consumer::new(config, record.is_exact);
        let call = format!("CONSUMER.DURABLE.CREATE.{stream}.{}", consumer.name);
        record.consumers.push(consumer);
        let body = json!({"stream_name": stream, "config": config});
        (record.consumers.len() - 1, call, body)
    }

    /// Asks to delete the newest consumer.
    pub(in crate::storage) fn delete_one(&self) {
        let app = self.app.clone();
        let stream = Rc::clone(&self.stream);
        let Some(index) = app
            .record(&stream)
            .consumers
            .iter()
            .rposition(Consumer::is_there)
        else {
            return;
        };
        let subject = {
            let consumer = &mut app.record(&stream).consumers[index];
            consumer.ask_for_deletion();
            format!("$JS.API.CONSUMER.DELETE.{stream}.{}", consumer.name)
        };
        let answer = app.ask(&stream, app.some_client(), [&subject, ""], b"");
        self.app.spawn(async move {
            if answer.await.is_some_and(|it| it.json()["success"] == true) {
                app.record(&stream).consumers[index].deletion = Deletion::Done;
            }
            Ok(())
        });
    }

    /// Some client asks some consumer for messages.
    pub(in crate::storage) fn pull(&self) {
        let names = self.pulled(Consumer::is_there);
        if !names.is_empty() {
            self.pull_from(&self.app.pick(&names), self.app.range(1, 20));
        }
    }

    pub(in crate::storage) fn pull_from(&self, consumer: &str, batch: u32) {
        let app = &self.app;
        let stream = &self.stream;
        let client = self.app.some_client();
        let body = if app.chance(40) {
            json!({"batch": batch, "no_wait": true})
        } else {
            json!({"batch": batch, "expires": 200_000_000})
        };
        let subject = format!("$JS.API.CONSUMER.MSG.NEXT.{stream}.{consumer}");
        app.say_with_reply(
            client,
            &subject,
            &format!("pull.{stream}.{client}"),
            &bytes_of(&body),
        );
    }

    fn pulled(&self, is_wanted: impl Fn(&Consumer) -> bool) -> Vec<String> {
        let record = self.app.record(&self.stream);
        let all = record
            .consumers
            .iter()
            .filter(|it| is_wanted(it) && !it.plan.is_push);
        all.map(|it| it.name.clone()).collect()
    }

    /// Waits for the next delivery that needs an answer.
    pub(in crate::storage) async fn next(&self) -> Job {
        loop {
            let heard = self.inbox.next().await.expect("it is never closed");
            if heard.reply.starts_with("$JS.ACK.") {
                match self.take_delivery(heard) {
                    Ok(Some(job)) => return job,
                    other => self.app.report(other.map(drop)),
                }
                continue;
            }

            // The end of a pull, a heartbeat, or a question about flow control.
            let checked = Rule::Answered.check(heard.status() > 0, || format!("{heard:?}"));
            self.app.report(checked);
            let asked = match heard.header("Nats-Consumer-Stalled") {
                "" => &heard.reply,
                subject => subject,
            };
            if !asked.is_empty() {
                self.app.say(heard.client, asked, b"");
            }
        }
    }

    fn take_delivery(&self, mut message: Heard) -> Checked<Option<Job>> {
        // $JS.ACK.<stream>.<consumer>.<count>.<sequence>.<consumer's sequence>.<time>.<left>
        let words: Vec<&str> = message.reply.rsplit('.').collect();
        let number = |place: usize| words[place].parse().expect("a number");
        let numbers = Numbers {
            count: number(4),
            sequence: number(3),
            consumer_sequence: number(2),
        };
        let stage = &mut *self.app.stage();
        stage.seen.count(if numbers.count > 1 {
            "redeliveries"
        } else {
            "deliveries"
        });
        if stage.plan.mutant == Mutant::WrongByte && stage.model.context.life.number > 0 {
            *message.payload.last_mut().expect("a payload") ^= 1;
        }
        // A stream that is being restored has no record.
        if !stage.model.streams.contains_key(&*self.stream) {
            return Ok(None);
        }

        let number = stage.model.read(&self.stream, numbers.sequence, &message)?;
        let record = stage.model.stream(&self.stream);
        record.busy_at = record.context.now;
        let mut consumers = record.consumers.iter();
        let place = consumers
            .position(|it| it.name == words[5])
            .expect("a consumer of ours");
        let consumer = &mut record.consumers[place];
        let sent = &record.messages[number];
        let checked = consumer.delivered(
            numbers,
            sent,
            message.client,
            &record.context,
            record.is_exact,
        );
        let job = (consumer.plan.policy != Policy::None).then_some(Job {
            consumer: place,
            numbers,
            message,
        });
        stage.report(checked);
        Ok(job)
    }

    pub(in crate::storage) fn reply(&self, job: &Job, reply: Reply) {
        let app = &self.app;
        let stream = &self.stream;
        let sequence = job.numbers.sequence;
        let (is_known, is_push) = {
            let record = &mut *app.record(stream);
            record.busy_at = record.context.now;
            let consumer = &mut record.consumers[job.consumer];
            // The server may have forgotten the deliveries of an earlier life.
            let is_known = consumer.has_delivered(sequence, record.context.life.number);
            match reply {
                Reply::Ack | Reply::DoubleAck | Reply::Next | Reply::Term => {
                    consumer.finish(sequence, reply == Reply::Term, is_known && record.is_exact);
                }
                Reply::Nak => consumer.nak(sequence, Duration::ZERO, &record.context),
                Reply::DelayedNak => consumer.nak(sequence, NAK_DELAY, &record.context),
                Reply::InProgress => {}
            }
            (is_known, consumer.plan.is_push)
        };

        let client = job.message.client;
        let subject = &job.message.reply;
        match reply {
            Reply::DoubleAck if is_known => {
                let answer = app.ask(stream, client, [subject, ""], b"+ACK");
                let workers = self.clone();
                let place = job.consumer;
                app.spawn(async move {
                    if answer.await.is_some_and(|it| it.status() == 0) {
                        workers.app.count("confirmed acks");
                        workers.app.record(&workers.stream).consumers[place].confirmed(sequence);
                    }
                    Ok(())
                });
            }
            Reply::Next if !is_push => {
                app.say_with_reply(client, subject, &format!("pull.{stream}.{client}"), b"+NXT");
            }
            Reply::Ack | Reply::DoubleAck | Reply::Next => app.say(client, subject, b"+ACK"),
            Reply::Nak if app.plan.mutant == Mutant::NakFrees => app.say(client, subject, b"+TERM"),
            Reply::Nak => app.say(client, subject, b"-NAK"),
            Reply::DelayedNak => {
                let body = format!("-NAK {}", json!({"delay": nanos(NAK_DELAY)}));
                app.say(client, subject, body.as_bytes());
            }
            Reply::Term => app.say(client, subject, b"+TERM no use"),
            Reply::InProgress => app.say(client, subject, b"+WPI"),
        }
    }

    /// From now on, each delivery gets a random answer. In a calm, each one is finished.
    pub(in crate::storage) fn work(&self) {
        let own = self.clone();
        self.app.spawn(async move {
            loop {
                let job = own.next().await;
                own.work_on(job);
            }
        });
    }

    fn work_on(&self, job: Job) {
        let app = &self.app;
        if app.plan.mutant == Mutant::FloorPastPending && app.chance(5) {
            // The model does not learn of this ack.
            return app.say(job.message.client, &job.message.reply, b"+ACK");
        }
        let reply = match app.range(0, if app.is_stormy() { 100 } else { 70 }) {
            0..45 => Reply::Ack,
            45..65 => Reply::DoubleAck,
            65..75 => Reply::Term,
            75..80 => Reply::Next,
            80..85 => Reply::Nak,
            85..88 => Reply::DelayedNak,
            88..91 => Reply::InProgress,
            _ => return self.held.borrow_mut().push(job),
        };
        self.reply(&job, reply);
    }

    /// Some workers get done with what they have held. In a calm, all do.
    pub(in crate::storage) fn finish_held(&self) {
        let held = std::mem::take(&mut *self.held.borrow_mut());
        held.into_iter().for_each(|job| self.work_on(job));
    }

    /// Fetches and finishes everything, and checks that no consumer has left anything out.
    pub(in crate::storage) async fn drain(&self) -> Checked {
        let app = &self.app;
        let stream = &*self.stream;
        self.finish_held();
        let longest_wait = {
            let record = app.record(stream);
            let waits = record.consumers.iter().map(|it| it.plan.ack_wait);
            // A wait outlasts a restart as a date, and the clock may have been set back.
            waits.max().unwrap_or_default() + record.context.clock_error
        };

        let mut deadline = app.deadline().extend(longest_wait);
        let mut least = u64::MAX;
        loop {
            let mut left = 0;
            let mut can_go_on = false;
            let names: Vec<String> = {
                let record = app.record(stream);
                let there = record.consumers.iter().filter(|it| it.is_there());
                there.map(|it| it.name.clone()).collect()
            };
            for name in self.pulled(Consumer::is_there) {
                self.pull_from(&name, 200);
            }
            for name in names {
                let info = app
                    .insist(&format!("CONSUMER.INFO.{stream}.{name}"), &Value::Null)
                    .await?;
                let [waiting, pending] =
                    ["num_pending", "num_ack_pending"].map(|it| info[it].as_u64());
                left += waiting.unwrap_or(0) + pending.unwrap_or(0);
                can_go_on |= pending == Some(0) && waiting > Some(0);
            }

            if left == 0 {
                let picture = app.look(stream).await?;
                if picture.consumers.iter().all(|(place, it)| {
                    it.pending + it.ack_pending == 0
                        || !app.record(stream).consumers[*place].is_there()
                }) {
                    return picture.check_delivered(&app.record(stream));
                }
            } else if left < least {
                least = left;
                deadline = app.deadline().extend(longest_wait);
            } else if !can_go_on && app.plan.is_single() {
                app.sleep(longest_wait.min(Duration::from_secs(300)) / 10)
                    .await;
            }
            let text = || format!("{left} messages of {stream} stay with its consumers");
            deadline.pause(Rule::Delivered, text).await?;
        }
    }
}

//! A client of NATS Streaming publishes to a channel, and has a durable subscription to it. Now and
//! then it connects anew, as it does when it has missed its pings.
//!
//! An acknowledged message is stored once, and reaches the subscription under its sequence.

use crate::storage::app::App;
use crate::storage::clients::Heard;
use crate::storage::model::stream::Message;
use crate::storage::mutant::Mutant;
use crate::storage::rules::{Checked, Rule};
use crate::storage::tasks::Inbox;
use serde_json::Value;
use std::cell::RefCell;
use std::collections::BTreeSet;
use std::rc::Rc;
use trunkline::stan::protocol::{self, Message as _};

const CHANNEL: &str = "ch";
const STREAM: &str = "STAN_ch";
const SUBJECT: &str = "STAN.ch";
const CLIENT_ID: &str = "client";

/// The numbers of the messages that were acknowledged, and of those that were delivered.
#[derive(Default)]
struct Numbers {
    acknowledged: BTreeSet<usize>,
    delivered: BTreeSet<usize>,
}

struct Connection {
    client: usize,
    id: String,
    publish_prefix: String,
    /// Its subscriptions to heartbeats and to deliveries.
    sids: Vec<u64>,
}

pub(super) async fn run(app: App) -> Checked {
    let numbers = Rc::new(RefCell::new(Numbers::default()));
    let mut connection = Some(connect_surely(&app, &numbers).await?);
    let info = app
        .insist(&format!("STREAM.INFO.{STREAM}"), &Value::Null)
        .await?;
    app.stage().model.add_stream(&info["config"]).is_fed = true;

    while app.storm_begins().await {
        while app.acts().await {
            match &connection {
                Some(own) if !app.chance(3) => publish(&app, own, &numbers),
                _ => {
                    connection.take().into_iter().for_each(|it| it.forget(&app));
                    connection = connect(&app, &numbers).await;
                }
            }
        }

        connection.take().into_iter().for_each(|it| it.forget(&app));
        connection = Some(connect_surely(&app, &numbers).await?);
        let picture = app.look(STREAM).await?;
        let stored: BTreeSet<usize> = picture.messages.into_values().collect();
        let lost = numbers
            .borrow()
            .acknowledged
            .difference(&stored)
            .next()
            .copied();
        Rule::Durable.check(lost.is_none(), || format!("the channel has lost {lost:?}"))?;

        let mut deadline = app
            .deadline()
            .extend(app.record(STREAM).context.clock_error);
        while let Some(missing) = {
            stored
                .difference(&numbers.borrow().delivered)
                .next()
                .copied()
        } {
            deadline
                .pause(Rule::Delivered, || {
                    format!("the durable never gets {missing}")
                })
                .await?;
        }
    }

    let own = connection.expect("it is connected in a calm");
    own.forget(&app);
    Ok(())
}

async fn connect_surely(app: &App, numbers: &Rc<RefCell<Numbers>>) -> Checked<Connection> {
    let mut deadline = app.deadline();
    loop {
        match connect(app, numbers).await {
            Some(connection) => return Ok(connection),
            None => {
                deadline
                    .pause(Rule::Progress, || "the client cannot connect".to_owned())
                    .await?
            }
        }
    }
}

/// Connects and subscribes.
async fn connect(app: &App, numbers: &Rc<RefCell<Numbers>>) -> Option<Connection> {
    let heartbeats = Inbox::<Heard>::default();
    let deliveries = Inbox::default();
    let client = app.some_client();
    let id = format!("_INBOX.{}", app.rng().next_u64());
    let mut own = Connection {
        client,
        sids: vec![
            app.subscribe(client, &format!("{id}.h"), &heartbeats),
            app.subscribe(client, &format!("{id}.d"), &deliveries),
        ],
        id,
        publish_prefix: String::new(),
    };
    let answering = app.clone();
    app.spawn(async move {
        while let Some(heartbeat) = heartbeats.next().await {
            answering.say(client, &heartbeat.reply, b"");
        }
        Ok(())
    });

    let Some(ack_inbox) = own.introduce(app).await else {
        own.forget(app);
        return None;
    };
    app.count("connections of NATS Streaming");
    app.spawn(receive(
        app.clone(),
        deliveries,
        ack_inbox,
        Rc::clone(numbers),
    ));
    Some(own)
}

impl Connection {
    /// Returns the subject for acks.
    async fn introduce(&mut self, app: &App) -> Option<String> {
        let request = protocol::ConnectRequest {
            client_id: CLIENT_ID.to_owned(),
            heartbeat_inbox: format!("{}.h", self.id),
            protocol: 1,
            connection_id: self.id.clone().into_bytes(),
            ping_interval: 5,
            ping_max_out: 88,
        };
        let answer = self
            .ask(app, "_STAN.discover.test-cluster", &request)
            .await?;
        let answer = protocol::ConnectResponse::decode(&answer[..]).expect("an answer");
        answer.error.is_empty().then_some(())?;
        self.publish_prefix = answer.publish_prefix;

        let forgets = app.plan.mutant == Mutant::ForgetDurable;
        let request = protocol::SubscriptionRequest {
            client_id: CLIENT_ID.to_owned(),
            channel: CHANNEL.to_owned(),
            inbox: format!("{}.d", self.id),
            max_in_flight: app.pick(&[1, 8, 100]),
            ack_wait: 1,
            durable: if forgets {
                String::new()
            } else {
                "durable".to_owned()
            },
            start_position: if forgets {
                protocol::start::NEW_ONLY
            } else {
                protocol::start::FIRST
            },
            ..Default::default()
        };
        let answer = self.ask(app, &answer.subscribe_subject, &request).await?;
        let answer = protocol::SubscriptionResponse::decode(&answer[..]).expect("an answer");
        answer.error.is_empty().then_some(answer.ack_inbox)
    }

    async fn ask(
        &self,
        app: &App,
        subject: &str,
        request: &impl protocol::Message,
    ) -> Option<Vec<u8>> {
        let answer = app
            .request(self.client, [subject, ""], &request.encode_to_vec())
            .await?;
        (answer.status() == 0).then_some(answer.payload)
    }

    /// It goes without a word.
    fn forget(self, app: &App) {
        self.sids.into_iter().for_each(|sid| app.unsubscribe(sid));
    }
}

fn publish(app: &App, connection: &Connection, numbers: &Rc<RefCell<Numbers>>) {
    if app.is_waiting(STREAM) {
        return;
    }
    let number = app.new_message(STREAM, Message::to(SUBJECT), 100);
    let request = protocol::Publish {
        client_id: CLIENT_ID.to_owned(),
        guid: format!("guid{number}"),
        channel: CHANNEL.to_owned(),
        data: app.record(STREAM).messages[number].payload.clone(),
        connection_id: connection.id.clone().into_bytes(),
        ..Default::default()
    };
    let subject = format!("{}.{CHANNEL}", connection.publish_prefix);
    let answer = app.ask(
        STREAM,
        connection.client,
        [&subject, ""],
        &request.encode_to_vec(),
    );
    let own = app.clone();
    let numbers = Rc::clone(numbers);
    app.spawn(async move {
        if let Some(answer) = answer.await.filter(|it| it.status() == 0)
            && protocol::PublishAck::decode(&answer.payload[..])
                .expect("an ack")
                .error
                .is_empty()
        {
            own.count("acks of NATS Streaming");
            numbers.borrow_mut().acknowledged.insert(number);
        }
        Ok(())
    });
}

async fn receive(
    app: App,
    inbox: Inbox<Heard>,
    ack_inbox: String,
    numbers: Rc<RefCell<Numbers>>,
) -> Checked {
    while let Some(heard) = inbox.next().await {
        let delivery = protocol::Delivery::decode(&heard.payload[..]).expect("a delivery");
        let message = Heard {
            subject: SUBJECT.to_owned(),
            payload: delivery.data,
            ..Heard::default()
        };
        let number = app
            .stage()
            .model
            .read(STREAM, delivery.sequence, &message)?;
        // In a storm, its handler fails at some messages.
        if !app.is_stormy() || app.chance(85) {
            numbers.borrow_mut().delivered.insert(number);
            let ack = protocol::Ack {
                sequence: delivery.sequence,
            };
            app.say(heard.client, &ack_inbox, &ack.encode_to_vec());
        }
    }
    Ok(())
}

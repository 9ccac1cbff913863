//! Builds the clients of a load, and the API requests that create its streams and consumers.

use super::clients::{
    Client, Fetcher, Publisher, Pull, Registrar, Responder, Subscriber, stored_value,
};
use super::loads::{Kind, Load, Pace};
use super::requester::{CONSUMER, Key, Request, Requester, SERVICE, inbox};
use crate::load::FleetMember;
use serde_json::{Value, json};
use std::sync::Arc;

/// The streams beside each load. Only the loads with a stream per client use them.
const IDLE_STREAMS: u16 = 64;
const RESPONDERS: u16 = 64;
const KEYS: u64 = 256;
/// The stream of the loads that have one of their own.
const HOT_STREAM: &str = "HOT";
const FEED: &str = "HOT.feed";

/// A request that prepares the server.
pub(super) struct Preparation {
    pub(super) subject: String,
    pub(super) body: String,
}

pub(super) struct Participant {
    pub(super) member: FleetMember,
    pub(super) client: Box<dyn Client>,
}

#[derive(Default)]
pub(super) struct Workload {
    /// Sent before the clients connect.
    pub(super) streams: Vec<Preparation>,
    /// The consumers and stored messages, which are sent after the clients have connected.
    pub(super) contents: Vec<Preparation>,
    pub(super) participants: Vec<Participant>,
}

impl Workload {
    /// `fetches_max` is the number of messages to store for [`Kind::Fetch`].
    pub(super) fn new(load: &Load, fetches_max: u64) -> Workload {
        let mut workload = Workload::default();
        // Two servers with a route would need clustered JetStream, which is another load.
        if load.kind != Kind::Route {
            for number in 0..IDLE_STREAMS {
                workload.add_stream(&idle_stream(number));
            }
        }

        match load.kind {
            Kind::Pairs => workload.add_pairs(load, 0),
            Kind::Route => workload.add_pairs(load, 1),
            Kind::Requests => workload.add_service(load, false),
            Kind::RequestsWithNewInbox => workload.add_service(load, true),
            Kind::FanOut => workload.add_fan_out(load),
            Kind::AckingConsumers | Kind::Watchers => workload.add_readers(load),
            Kind::Gets => workload.add_bucket(load),
            Kind::Fetch => workload.add_fetcher(load, fetches_max),
            Kind::ConsumerInfo => {
                for number in 0..load.clients {
                    let stream = idle_stream(number);
                    workload.add_consumer(&stream, CONSUMER, json!({ "ack_policy": "explicit" }));
                    workload.add_requester(load, number, Request::ConsumerInfo { stream });
                }
            }
            Kind::ConsumerChurn => {
                for number in 0..load.clients {
                    let stream = idle_stream(number);
                    workload.add_requester(load, number, Request::ConsumerChurn { stream });
                }
            }
            Kind::WaitingPublishers => {
                for number in 0..load.clients {
                    let subject = format!("{}.new", idle_stream(number));
                    workload.add_requester(load, number, Request::Store { subject });
                }
            }
            Kind::Subscriptions(shape) => {
                for number in 0..load.clients {
                    let registrar = Registrar {
                        number,
                        shape,
                        depth: load.depth,
                        subscribed: 0,
                    };
                    workload.add(FleetMember::default(), registrar);
                }
            }
        }
        workload
    }

    fn add_pairs(&mut self, load: &Load, subscriber_server: usize) {
        for number in 0..load.clients {
            self.add_publisher(load, number, format!("pair.{number}"));
        }

        // Subscribers connect in another order, so that dealing the connections out to the shards
        // does not keep the pairs together.
        let mut publishers: Vec<u16> = (0..load.clients).collect();
        publishers.sort_by_key(|number| number.reverse_bits());
        for publisher in publishers {
            let member = FleetMember {
                server: subscriber_server,
                ..subscribed_to(format!("pair.{publisher}"))
            };
            self.add(member, subscriber(publisher, None));
        }
    }

    fn add_service(&mut self, load: &Load, has_new_inbox: bool) {
        for _ in 0..RESPONDERS {
            let member = FleetMember {
                group: Some("workers".to_owned()),
                ..subscribed_to(SERVICE.to_owned())
            };
            self.add(member, Responder);
        }
        for number in 0..load.clients {
            self.add_requester(load, number, Request::Echo { has_new_inbox });
        }
    }

    fn add_fan_out(&mut self, load: &Load) {
        self.add_publisher(load, 0, FEED.to_owned());
        for _ in 0..load.clients {
            self.add(subscribed_to(FEED.to_owned()), subscriber(0, None));
        }
    }

    /// Adds a stream with one publisher, and a consumer for each reader.
    fn add_readers(&mut self, load: &Load) {
        self.add_stream(HOT_STREAM);
        self.add_publisher(load, 0, FEED.to_owned());

        for number in 0..load.clients {
            let name = format!("{CONSUMER}{number}");
            let pull = if load.kind == Kind::AckingConsumers {
                Some(self.add_pull_consumer(load, &name, number))
            } else {
                let config = json!({ "ack_policy": "none", "deliver_subject": inbox(number) });
                self.add_consumer(HOT_STREAM, &name, config);
                None
            };
            self.add(subscribed_to(inbox(number)), subscriber(0, pull));
        }
    }

    fn add_bucket(&mut self, load: &Load) {
        let config = json!({
            "name": "KV_HOT", "subjects": ["$KV.HOT.>"], "storage": "file",
            "max_msgs_per_subject": 1, "allow_direct": true,
        });
        self.streams.push(Preparation {
            subject: "$JS.API.STREAM.CREATE.KV_HOT".to_owned(),
            body: config.to_string(),
        });

        let mut keys = Vec::new();
        for number in 0..KEYS {
            let subject = format!("$KV.HOT.{number}");
            let body = stored_value(number, load.payload_bytes);
            keys.push(Key {
                get_subject: format!("$JS.API.DIRECT.GET.KV_HOT.{subject}"),
                value: body.clone(),
            });
            self.contents.push(Preparation { subject, body });
        }

        let keys = Arc::new(keys);
        for number in 0..load.clients {
            let keys = Arc::clone(&keys);
            self.add_requester(load, number, Request::Get { keys });
        }
    }

    fn add_fetcher(&mut self, load: &Load, fetches_max: u64) {
        self.add_stream(HOT_STREAM);
        for number in 0..fetches_max {
            self.contents.push(Preparation {
                subject: FEED.to_owned(),
                body: stored_value(number, load.payload_bytes),
            });
        }

        let fetcher = Fetcher {
            pull: self.add_pull_consumer(load, CONSUMER, 0),
            payload_bytes: load.payload_bytes,
            fetched: 0,
        };
        self.add(FleetMember::default(), fetcher);
    }

    fn add_publisher(&mut self, load: &Load, number: u16, subject: String) {
        let publisher = Publisher {
            number,
            subject,
            depth: load.depth,
            payload: vec![0; load.payload_bytes],
            sent: 0,
        };
        self.add(FleetMember::default(), publisher);
    }

    fn add_requester(&mut self, load: &Load, number: u16, request: Request) {
        let member = if load.kind == Kind::RequestsWithNewInbox {
            FleetMember::default()
        } else {
            subscribed_to(format!("{}.*", inbox(number)))
        };
        let window = if load.pace() == Pace::Waiting {
            1
        } else {
            load.depth
        };

        let requester = Requester::new(number, request, load.depth, window, load.payload_bytes);
        self.add(member, requester);
    }

    fn add(&mut self, member: FleetMember, client: impl Client + 'static) {
        let client = Box::new(client);
        self.participants.push(Participant { member, client });
    }

    fn add_stream(&mut self, name: &str) {
        let config = json!({ "name": name, "subjects": [format!("{name}.>")], "storage": "file" });
        self.streams.push(Preparation {
            subject: format!("$JS.API.STREAM.CREATE.{name}"),
            body: config.to_string(),
        });
    }

    fn add_pull_consumer(&mut self, load: &Load, name: &str, client: u16) -> Pull {
        self.add_consumer(HOT_STREAM, name, json!({ "ack_policy": "explicit" }));
        Pull {
            subject: format!("$JS.API.CONSUMER.MSG.NEXT.{HOT_STREAM}.{name}"),
            inbox: inbox(client),
            batch: load.depth,
        }
    }

    fn add_consumer(&mut self, stream: &str, name: &str, mut config: Value) {
        config["durable_name"] = name.into();
        self.contents.push(Preparation {
            subject: format!("$JS.API.CONSUMER.CREATE.{stream}.{name}"),
            body: json!({ "stream_name": stream, "config": config }).to_string(),
        });
    }
}

fn idle_stream(number: u16) -> String {
    format!("IDLE_{number}")
}

fn subscribed_to(pattern: String) -> FleetMember {
    FleetMember {
        patterns: vec![pattern],
        ..FleetMember::default()
    }
}

fn subscriber(publisher: u16, pull: Option<Pull>) -> Subscriber {
    Subscriber {
        publisher,
        pull,
        received: 0,
    }
}

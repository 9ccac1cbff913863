//! Runs the session store as the service of its stream: a state machine that keeps its data in the
//! stream's log, and runs on the stream's leader. *Hot path* of MQTT.

use super::{SessionStore, is_readable};
use crate::call_context::Io;
use crate::federation::shared_subscriptions::{PEERS, peer_subject};
use crate::store_protocol::channel::{
    agent_subject, api_reply_subject, indexed_store_subject, liveness_subject, siblings_subject,
    transfer_subject,
};
use crate::store_protocol::layout::{store_index, store_indexes, stream_name};
use crate::store_protocol::records::Content;
use crate::store_protocol::stream_schema::{indexed_stream_config, is_state_name};
use serde_json::json;
use std::collections::VecDeque;
use trunkline_base::clock::MonoTime;
use trunkline_configuration::config::mqtt::COPY_PREFIXES;
use trunkline_jetstream::api::SPREAD_SESSIONS_LEVEL;
use trunkline_jetstream::config::StreamConfig;
use trunkline_jetstream::consumer::Moment;
use trunkline_jetstream::failures::Failures;
use trunkline_jetstream::stream::service::{
    Service, ServiceContext, ServiceFactory, ServiceSubscription, StateFormat, Traffic,
};
use trunkline_jetstream::stream::{
    OutboundMessage, Publication, SliceStatus, StreamEffect, StreamSubscription,
};

/// Registers MQTT with JetStream.
#[derive(Debug)]
pub struct MqttFactory;

impl ServiceFactory for MqttFactory {
    fn claims(&self, stream: &str) -> bool {
        store_index(stream).is_some()
    }

    fn create(&self, stream: &str) -> Box<dyn Service> {
        Box::new(MqttService {
            index: store_index(stream).expect("it has claimed the stream"),
            ..MqttService::default()
        })
    }

    fn state_format(&self) -> Option<StateFormat> {
        Some(StateFormat {
            owns_name: is_state_name,
            is_readable,
            noun: "MQTT session",
            rollback_note: "may lack a subscription, or get some messages again",
        })
    }
}

/// Frames from agents (each shard's proxy for its MQTT clients), on the session store's plain
/// subject and on its subject in the JetStream domain.
const AGENTS: StreamSubscription = subscription(0, Traffic::Frames);
const AGENTS_OF_DOMAIN: StreamSubscription = subscription(1, Traffic::Frames);
/// Copies of queued and retained messages from MQTT clients that use another JetStream.
const QUEUED_COPIES: StreamSubscription = subscription(2, Traffic::Copies);
const RETAINED_COPIES: StreamSubscription = subscription(3, Traffic::Copies);
/// Messages from the session stores of other JetStreams: broadcasts, and those addressed to this
/// store.
const PEER_BROADCAST: StreamSubscription = subscription(4, Traffic::Copies);
const PEER_DIRECT: StreamSubscription = subscription(5, Traffic::Copies);
/// Receives no messages. Its existence shows agents that this run of the session store is alive.
const LIVENESS: StreamSubscription = subscription(6, Traffic::Frames);
/// Traffic from the account's other stores: control messages, frames from stores that transfer data
/// to this one, and frames from stores that receive this one's transfer.
const SIBLINGS: StreamSubscription = subscription(7, Traffic::Siblings);
const SENDERS: StreamSubscription = subscription(8, Traffic::Siblings);
const RECEIVERS: StreamSubscription = subscription(9, Traffic::Siblings);
/// JetStream's responses about the account's limits, and to the creation of additional streams.
const API_RESPONSES: StreamSubscription = subscription(10, Traffic::Responses);
/// A probe subject that matches any subscription to all copies.
const COPY_PROBE: &[u8] = b"$MQTT.msgs.any";

const fn subscription(kind: u8, traffic: Traffic) -> StreamSubscription {
    StreamSubscription::Service(ServiceSubscription {
        kind,
        number: 0,
        traffic,
    })
}

/// The service that hosts a session store. It subscribes only once the store has recovered its log.
#[derive(Debug, Default)]
struct MqttService {
    /// `None` while the stream is not serving.
    store: Option<SessionStore>,
    index: u8,
    is_listening: bool,
    listens_to_siblings: bool,
    /// The id under which the store receives from other JetStreams, or 0.
    peer_id: u64,
    effects: VecDeque<StreamEffect>,
}

impl Service for MqttService {
    fn run(&mut self, _account: &str, context: ServiceContext<'_>) -> SliceStatus {
        let server = context.server;
        let config = context.config;
        let index = self.index;
        let store = self.store.get_or_insert_with(|| {
            let created = context.created.nanos();
            let seed = context.random.next_u64();
            let mut store = SessionStore::with_index(index, &context.log, created, seed);
            if let Some(site) = server.site {
                store.set_site(site);
            }
            store
        });
        let run_id = store.core.leases.run_id;
        let mut subscribe = |subscription, subject| {
            self.effects
                .push_back(StreamEffect::Subscribe(subscription, subject));
        };

        debug_assert!(store.is_loaded() || !self.is_listening);
        if store.is_loaded() && !self.is_listening {
            self.is_listening = true;
            let domain = &*server.domain;
            let domain_subject = (!domain.is_empty()).then(|| indexed_store_subject(domain, index));
            subscribe(AGENTS, Some(indexed_store_subject("", index)));
            subscribe(AGENTS_OF_DOMAIN, domain_subject);
            subscribe(LIVENESS, Some(liveness_subject(run_id)));

            // Only the first store receives copies. It forwards them to the other stores.
            if server.site.is_some() && index == 0 {
                let copies = [QUEUED_COPIES, RETAINED_COPIES];
                for (kind, prefix) in copies.into_iter().zip(COPY_PREFIXES) {
                    subscribe(kind, Some(format!("{prefix}>")));
                }
            }
            if server.site.is_some() {
                subscribe(PEER_BROADCAST, Some(PEERS.to_owned()));
            }
        }

        // Whether the copies of messages have another subscriber.
        let has_listeners = index == 0
            && store.core.partition.has_peers()
            && context.clients.has_other_recipient(COPY_PROBE);
        let io = &mut into_io(context);
        let core = &mut store.core;
        core.leases
            .update_other_jetstreams(&mut core.agents, has_listeners, io);
        let status = store.run(io);
        if !self.is_listening {
            return status;
        }

        // Resubscribe whenever the peer id changes.
        let partition = &store.core.partition;
        if partition.has_peers() && self.peer_id != partition.peer_id() {
            self.peer_id = partition.peer_id();
            subscribe(PEER_DIRECT, Some(peer_subject(self.peer_id)));
        }
        if store.spreading.has_siblings(partition) && !self.listens_to_siblings {
            self.listens_to_siblings = true;
            subscribe(SIBLINGS, Some(siblings_subject(index)));
            subscribe(SENDERS, (index > 0).then(|| transfer_subject(index)));
            subscribe(RECEIVERS, Some(agent_subject(run_id)));
            let reply_subject = (index == 0).then(|| api_reply_subject(run_id));
            subscribe(API_RESPONSES, reply_subject);
        }

        // Send the JetStream API requests of a spreading.
        if std::mem::take(&mut store.spreading.leader.wants_limits) {
            self.effects.push_back(limits_request(run_id));
        }
        let missing = store_indexes(store.spreading.take_streams_to_create());
        self.effects
            .extend(missing.map(|index| create_request(index, config, run_id)));
        status
    }

    fn handle_message(
        &mut self,
        subscription: ServiceSubscription,
        message: &Publication<'_>,
        context: ServiceContext<'_>,
    ) {
        let Some(store) = &mut self.store else {
            return;
        };
        let replicas = context.config.num_replicas;
        let io = &mut into_io(context);
        let payload = message.payload;
        let now = io.time.now;
        if subscription.traffic == Traffic::Frames {
            return store.handle_agent_frame(payload, io);
        }

        match StreamSubscription::Service(subscription) {
            SIBLINGS => store.handle_sibling_message(payload, io),
            SENDERS => store.handle_transfer_frame(payload, io),
            RECEIVERS => store.spreading.handle_receiver_frame(payload, now),
            API_RESPONSES => {
                store
                    .spreading
                    .handle_api_response(&mut store.core, payload, replicas, now)
            }
            _ => {
                let copy = Content {
                    subject: message.subject.as_bytes(),
                    headers: message.headers,
                    payload,
                };
                store.handle_copy(copy, io);
            }
        }
    }

    fn stop(&mut self) {
        self.store = None;
        self.is_listening = false;
        self.listens_to_siblings = false;
        self.peer_id = 0;

        let subscriptions = [
            AGENTS,
            AGENTS_OF_DOMAIN,
            QUEUED_COPIES,
            RETAINED_COPIES,
            PEER_BROADCAST,
            PEER_DIRECT,
            LIVENESS,
            SIBLINGS,
            SENDERS,
            RECEIVERS,
            API_RESPONSES,
        ];
        self.effects
            .extend(subscriptions.map(|kind| StreamEffect::Subscribe(kind, None)));
    }

    fn poll_effect(&mut self) -> Option<StreamEffect> {
        self.effects
            .pop_front()
            .or_else(|| self.store.as_mut()?.core.output.poll_log_line())
    }

    fn failures(&mut self) -> Option<&mut Failures> {
        Some(&mut self.store.as_mut()?.core.output.failures)
    }

    fn next_deadline(&self, time: Moment) -> MonoTime {
        (self.store.as_ref()).map_or(MonoTime::NEVER, |store| store.next_deadline(time))
    }

    fn asset_bytes(&self) -> u64 {
        self.store
            .as_ref()
            .map_or(0, |store| store.memory_bytes().1)
    }

    fn index_bytes(&self) -> u64 {
        self.store
            .as_ref()
            .map_or(0, |store| store.memory_bytes().0)
    }

    fn owns_state(&self, name: &[u8]) -> bool {
        is_state_name(name)
    }

    fn serialize_state(&self, name: &[u8]) -> Option<Vec<u8>> {
        self.store.as_ref()?.state_snapshot(name)
    }

    fn check_invariants(&self) {
        let Self {
            store,
            // No invariants to check.
            index: _,
            is_listening: _,
            listens_to_siblings: _,
            peer_id: _,
            effects: _,
        } = self;
        store.iter().for_each(SessionStore::check_invariants);
    }
}

fn limits_request(run_id: u64) -> StreamEffect {
    StreamEffect::Send(OutboundMessage {
        to: b"$JS.API.INFO".to_vec(),
        reply: api_reply_subject(run_id),
        headers: String::new(),
        payload: Vec::new(),
        is_for_origin: true,
    })
}

/// Builds the request to create an additional stream, with the replicas and placement of the first
/// store's stream.
fn create_request(index: u8, first: &StreamConfig, run_id: u64) -> StreamEffect {
    let mut config = indexed_stream_config(index, first.num_replicas.try_into().unwrap_or(1));
    if let Some(placement) = &first.placement {
        config["placement"] = json!(placement);
    }
    StreamEffect::Send(OutboundMessage {
        to: format!("$JS.API.STREAM.CREATE.{}", stream_name(index)).into_bytes(),
        reply: api_reply_subject(run_id),
        headers: format!("NATS/1.0\r\nNats-Required-Api-Level: {SPREAD_SESSIONS_LEVEL}\r\n\r\n"),
        payload: config.to_string().into_bytes(),
        is_for_origin: true,
    })
}

#[inline]
fn into_io(context: ServiceContext<'_>) -> Io<'_> {
    let free_bytes = context.available_bytes();
    Io {
        log: context.log,
        time: context.time,
        free_bytes,
        may_grow: *context.memory_allowance > 0 && free_bytes > 0,
        payload_max: context.server.max_payload,
        publish: context.publish,
    }
}

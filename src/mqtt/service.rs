//! Runs the session store as the service of its stream. *Hot path* of MQTT.

use super::channel::{store_subject, witness_subject};
use super::records::Content;
use super::{Io, PEERS, STREAM, SessionStore, is_readable, is_state, peer_subject};
use std::collections::VecDeque;
use trunkline_base::clock::Now;
use trunkline_configuration::config::mqtt::COPY_PREFIXES;
use trunkline_jetstream::consumer::Moment;
use trunkline_jetstream::stream::service::{
    Service, ServiceContext, ServiceFactory, ServiceSubscription, StateFormat, Traffic,
};
use trunkline_jetstream::stream::{Publication, Rest, StreamEffect, StreamSubscription};

/// Registers MQTT with JetStream.
#[derive(Debug)]
pub struct MqttFactory;

impl ServiceFactory for MqttFactory {
    fn claims(&self, stream: &str) -> bool {
        stream == STREAM
    }

    fn create(&self, _stream: &str) -> Box<dyn Service> {
        Box::<MqttService>::default()
    }

    fn state_format(&self) -> Option<StateFormat> {
        Some(StateFormat {
            has_name: is_state,
            is_readable,
            noun: "MQTT session",
            if_set_back: "may lack a subscription, or get some messages again",
        })
    }
}

/// The frames of agents, under the session store's own subject and under that of the domain.
const AGENTS: StreamSubscription = subscription(0, Traffic::Frames);
const AGENTS_OF_DOMAIN: StreamSubscription = subscription(1, Traffic::Frames);
/// Messages of MQTT clients elsewhere: for queues, and retained ones.
const QUEUED_COPIES: StreamSubscription = subscription(2, Traffic::Copies);
const RETAINED_COPIES: StreamSubscription = subscription(3, Traffic::Copies);
/// The words of other session stores: those to all, and those to this one.
const PEERS_TO_ALL: StreamSubscription = subscription(4, Traffic::Copies);
const PEERS_TO_OWN: StreamSubscription = subscription(5, Traffic::Copies);

/// It gets no messages. Agents see by it that this run of the session store lasts.
const WITNESS: StreamSubscription = subscription(6, Traffic::Frames);

/// A subject that any listener for all copies matches.
const SOME_COPY: &[u8] = b"$MQTT.msgs.any";

const fn subscription(kind: u8, traffic: Traffic) -> StreamSubscription {
    StreamSubscription::Service(ServiceSubscription {
        kind,
        number: 0,
        traffic,
    })
}

/// It listens only while its session store has read the log.
#[derive(Debug, Default)]
struct MqttService {
    /// `None` while the stream does not serve.
    store: Option<SessionStore>,
    is_listening: bool,
    effects: VecDeque<StreamEffect>,
}

impl Service for MqttService {
    fn run(&mut self, _account: &str, context: ServiceContext<'_>) -> Rest {
        let server = context.server;
        let store = self.store.get_or_insert_with(|| {
            let (created, seed) = (context.created.nanos(), context.random.next_u64());
            let mut store = SessionStore::new(&context.log, created, seed);
            server.site.into_iter().for_each(|site| store.join(site));
            store
        });
        debug_assert!(store.is_loaded() || !self.is_listening);
        if store.is_loaded() && !std::mem::replace(&mut self.is_listening, true) {
            let domain = Some(&*server.domain).filter(|it| !it.is_empty());
            self.effects.extend([
                StreamEffect::Listen(AGENTS, Some(store_subject(""))),
                StreamEffect::Listen(AGENTS_OF_DOMAIN, domain.map(store_subject)),
                StreamEffect::Listen(WITNESS, Some(witness_subject(store.leases.witness))),
            ]);
            let copies = [QUEUED_COPIES, RETAINED_COPIES]
                .into_iter()
                .zip(COPY_PREFIXES);
            let effects =
                copies.map(|(it, prefix)| StreamEffect::Listen(it, Some(format!("{prefix}>"))));
            let effects = effects.chain([
                StreamEffect::Listen(PEERS_TO_ALL, Some(PEERS.to_owned())),
                StreamEffect::Listen(PEERS_TO_OWN, Some(peer_subject(store.id()))),
            ]);
            self.effects
                .extend(effects.filter(|_| server.site.is_some()));
        }
        let has_listeners = store.has_peers() && context.clients.has_further_recipient(SOME_COPY);
        let io = &mut io_of(context);
        store.note_peers(has_listeners, io);
        store.run(io)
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
        let io = &mut io_of(context);
        if subscription.traffic == Traffic::Frames {
            return store.take(message.payload, io);
        }
        let copy = Content {
            subject: message.subject.as_bytes(),
            headers: message.headers,
            payload: message.payload,
        };
        store.take_copy(copy, io);
    }

    fn stop(&mut self) {
        (self.store, self.is_listening) = (None, false);
        let all = [
            AGENTS,
            AGENTS_OF_DOMAIN,
            QUEUED_COPIES,
            RETAINED_COPIES,
            PEERS_TO_ALL,
            PEERS_TO_OWN,
            WITNESS,
        ];
        self.effects
            .extend(all.map(|it| StreamEffect::Listen(it, None)));
    }

    fn poll_effect(&mut self) -> Option<StreamEffect> {
        let warning = || Some(StreamEffect::Warn(self.store.as_mut()?.warnings.pop()?));
        self.effects.pop_front().or_else(warning)
    }

    fn next_time(&self, time: Moment) -> Now {
        (self.store.as_ref()).map_or(Now::NEVER, |store| store.next_time(time))
    }

    fn asset_bytes(&self) -> u64 {
        self.store.as_ref().map_or(0, |store| store.bytes().1)
    }

    fn index_bytes(&self) -> u64 {
        self.store.as_ref().map_or(0, |store| store.bytes().0)
    }

    fn owns_state(&self, name: &[u8]) -> bool {
        is_state(name)
    }

    fn whole_state(&self, name: &[u8]) -> Option<Vec<u8>> {
        self.store.as_ref()?.whole_state(name)
    }
}

#[inline]
fn io_of(context: ServiceContext<'_>) -> Io<'_> {
    let room = context.room();
    Io {
        log: context.log,
        time: context.time,
        room,
        may_grow: *context.allowance > 0 && room > 0,
        payload_max: context.server.max_payload,
        say: context.publish,
    }
}

//! Runs the keeper as the service of its stream. *Hot path* of MQTT.

use super::channel::keeper_subject;
use super::records::Content;
use super::{Io, Keeper, PEERS, STREAM, is_readable, is_state, peer_subject};
use std::collections::VecDeque;
use trunkline_base::clock::Now;
use trunkline_configuration::config::mqtt::COPY_PREFIXES;
use trunkline_jetstream::consumer::Moment;
use trunkline_jetstream::stream::service::{
    Service, ServiceContext, ServiceFactory, ServiceSubscription, StateFormat, Traffic,
};
use trunkline_jetstream::stream::{Line, Publication, Rest, Want};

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

/// The frames of agents, under the keeper's own subject and under that of the domain.
const AGENTS: Line = subscription(0, Traffic::Frames);
const AGENTS_OF_DOMAIN: Line = subscription(1, Traffic::Frames);
/// Messages of MQTT clients elsewhere: for queues, and retained ones.
const QUEUED_COPIES: Line = subscription(2, Traffic::Copies);
const RETAINED_COPIES: Line = subscription(3, Traffic::Copies);
/// The words of other keepers: those to all, and those to this one.
const PEERS_TO_ALL: Line = subscription(4, Traffic::Copies);
const PEERS_TO_OWN: Line = subscription(5, Traffic::Copies);

const fn subscription(kind: u8, traffic: Traffic) -> Line {
    Line::Service(ServiceSubscription {
        kind,
        number: 0,
        traffic,
    })
}

/// It listens only while its keeper has read the log.
#[derive(Debug, Default)]
struct MqttService {
    /// `None` while the stream does not serve.
    keeper: Option<Keeper>,
    is_listening: bool,
    wants: VecDeque<Want>,
}

impl Service for MqttService {
    fn run(&mut self, _account: &str, context: ServiceContext<'_>) -> Rest {
        let server = context.server;
        let keeper = self.keeper.get_or_insert_with(|| {
            let (created, seed) = (context.created.nanos(), context.random.next_u64());
            let mut keeper = Keeper::new(&context.log, created, seed);
            server.site.into_iter().for_each(|site| keeper.join(site));
            keeper
        });
        debug_assert!(keeper.is_loaded() || !self.is_listening);
        if keeper.is_loaded() && !std::mem::replace(&mut self.is_listening, true) {
            let domain = Some(&*server.domain).filter(|it| !it.is_empty());
            self.wants.extend([
                Want::Listen(AGENTS, Some(keeper_subject(""))),
                Want::Listen(AGENTS_OF_DOMAIN, domain.map(keeper_subject)),
            ]);
            let copies = [QUEUED_COPIES, RETAINED_COPIES]
                .into_iter()
                .zip(COPY_PREFIXES);
            let wants = copies.map(|(it, prefix)| Want::Listen(it, Some(format!("{prefix}>"))));
            let wants = wants.chain([
                Want::Listen(PEERS_TO_ALL, Some(PEERS.to_owned())),
                Want::Listen(PEERS_TO_OWN, Some(peer_subject(keeper.id()))),
            ]);
            self.wants.extend(wants.filter(|_| server.site.is_some()));
        }
        keeper.run(&mut io_of(context))
    }

    fn handle_message(
        &mut self,
        subscription: ServiceSubscription,
        message: &Publication<'_>,
        context: ServiceContext<'_>,
    ) {
        let Some(keeper) = &mut self.keeper else {
            return;
        };
        let io = &mut io_of(context);
        if subscription.traffic == Traffic::Frames {
            return keeper.take(message.payload, io);
        }
        let copy = Content {
            subject: message.subject.as_bytes(),
            headers: message.headers,
            payload: message.payload,
        };
        keeper.take_copy(copy, io);
    }

    fn stop(&mut self) {
        (self.keeper, self.is_listening) = (None, false);
        let all = [
            AGENTS,
            AGENTS_OF_DOMAIN,
            QUEUED_COPIES,
            RETAINED_COPIES,
            PEERS_TO_ALL,
            PEERS_TO_OWN,
        ];
        self.wants.extend(all.map(|it| Want::Listen(it, None)));
    }

    fn poll_effect(&mut self) -> Option<Want> {
        let warning = || Some(Want::Warn(self.keeper.as_mut()?.warnings.pop()?));
        self.wants.pop_front().or_else(warning)
    }

    fn next_time(&self, time: Moment) -> Now {
        (self.keeper.as_ref()).map_or(Now::NEVER, |keeper| keeper.next_time(time))
    }

    fn asset_bytes(&self) -> u64 {
        self.keeper.as_ref().map_or(0, |keeper| keeper.bytes().1)
    }

    fn index_bytes(&self) -> u64 {
        self.keeper.as_ref().map_or(0, |keeper| keeper.bytes().0)
    }

    fn owns_state(&self, name: &[u8]) -> bool {
        is_state(name)
    }

    fn whole_state(&self, name: &[u8]) -> Option<Vec<u8>> {
        self.keeper.as_ref()?.whole_state(name)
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

//! Runs the NATS Streaming adapter as the service of the clients stream. A service is a state
//! machine that keeps its data in a stream's log, and runs on that stream's leader. *Hot path* of
//! NATS Streaming clients.

use super::founder::StreamFounder;
use super::mapping::CLIENTS_STREAM;
use super::subjects::AdapterSubscription;
use super::{Adapter, Io};
use std::collections::VecDeque;
use trunkline_base::clock::MonoTime;
use trunkline_base::rng::Rng;
use trunkline_jetstream::api::Server;
use trunkline_jetstream::consumer::Moment;
use trunkline_jetstream::failures::Failures;
use trunkline_jetstream::host::JetStreamAccount;
use trunkline_jetstream::stream::service::{
    Founder, Service, ServiceContext, ServiceFactory, ServiceSubscription,
};
use trunkline_jetstream::stream::{Publication, SliceStatus, StreamEffect};

/// Registers NATS Streaming with JetStream.
#[derive(Debug)]
pub struct StanFactory;

impl ServiceFactory for StanFactory {
    fn claims(&self, stream: &str) -> bool {
        stream == CLIENTS_STREAM
    }

    fn create(&self, _stream: &str) -> Box<dyn Service> {
        Box::<StanService>::default()
    }

    fn founder(&self, account: &str, server: &Server, rng: &mut Rng) -> Option<Box<dyn Founder>> {
        let options = server.streaming.as_ref()?;
        if options.account != account {
            return None;
        }
        Some(Box::new(StreamFounder::new(rng.next_u64())))
    }
}

/// The adapter, if it runs in this account on this shard.
pub fn find_adapter(jetstream: &JetStreamAccount) -> Option<&Adapter> {
    jetstream
        .service::<StanService>(CLIENTS_STREAM)?
        .adapter
        .as_ref()
}

#[derive(Debug, Default)]
struct StanService {
    /// `None` unless the stream is serving, and is in the account configured for NATS Streaming.
    adapter: Option<Adapter>,
    /// The effects left over from an adapter that has stopped.
    effects: VecDeque<StreamEffect>,
}

impl StanService {
    /// Calls `f` if the adapter is running, and deducts the adapter's memory growth from the
    /// allowance.
    #[inline]
    fn with_adapter<T>(
        &mut self,
        context: ServiceContext<'_>,
        f: impl FnOnce(&mut Adapter, &mut Io<'_>) -> T,
    ) -> Option<T> {
        let adapter = self.adapter.as_mut()?;
        let allowance = context.memory_allowance;
        let bytes_before = adapter.bytes();
        let mut io = Io {
            log: context.log,
            clients: context.clients,
            time: context.time,
            may_grow: *allowance > 0 && !context.is_disk_full,
        };

        let result = f(adapter, &mut io);
        *allowance = allowance.saturating_sub(adapter.bytes().saturating_sub(bytes_before));
        Some(result)
    }
}

impl Service for StanService {
    fn check_invariants(&self) {
        let StanService {
            adapter,
            effects: _,
        } = self;
        adapter.iter().for_each(Adapter::check_invariants);
    }

    fn run(&mut self, account: &str, context: ServiceContext<'_>) -> SliceStatus {
        let server = context.server;
        let options = server.streaming.as_ref();
        let options = options.filter(|options| options.account == account);
        match (&mut self.adapter, options) {
            (Some(adapter), Some(options)) => {
                adapter.set_options(options);
                adapter.set_max_pending(server.max_pending);
            }
            (None, Some(_)) => {
                self.adapter =
                    Adapter::new(server, context.created.nanos(), context.random.child());
            }
            (_, None) => self.stop(),
        }

        self.with_adapter(context, Adapter::run)
            .unwrap_or(SliceStatus::Idle)
    }

    fn handle_message(
        &mut self,
        subscription: ServiceSubscription,
        message: &Publication<'_>,
        context: ServiceContext<'_>,
    ) {
        let subscription = AdapterSubscription::from_host_id(subscription);
        self.with_adapter(context, |adapter, io| {
            adapter.handle_message(subscription, message, io)
        });
    }

    fn stop(&mut self) {
        if let Some(adapter) = self.adapter.take() {
            self.effects.extend(adapter.stop());
        }
    }

    fn poll_effect(&mut self) -> Option<StreamEffect> {
        (self.effects.pop_front()).or_else(|| self.adapter.as_mut()?.poll_effect())
    }

    fn failures(&mut self) -> Option<&mut Failures> {
        Some(&mut self.adapter.as_mut()?.failures)
    }

    fn next_deadline(&self, _time: Moment) -> MonoTime {
        self.adapter
            .as_ref()
            .map_or(MonoTime::NEVER, Adapter::next_deadline)
    }

    fn asset_bytes(&self) -> u64 {
        self.adapter.as_ref().map_or(0, Adapter::bytes)
    }

    fn waiting_bytes(&self) -> u64 {
        self.adapter.as_ref().map_or(0, Adapter::pending_bytes)
    }

    fn awaits_log(&self) -> bool {
        self.adapter.as_ref().is_some_and(Adapter::awaits_log)
    }
}

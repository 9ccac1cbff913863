//! A stream's calls into its service (a state machine, such as the MQTT session store, that keeps
//! its data in the stream's log). *Hot path* of services.

use super::context::Observers;
use super::{Service, ServiceContext, ServiceLog, ServiceSubscription};
use crate::consumer::{Interest, Moment};
use crate::stream::core::Core;
use crate::stream::{Publication, Quota, SliceStatus};
use std::fmt::Debug;
use trunkline_log::Log;

/// The interface through which the host, which runs the stream on a shard, drives a stream's
/// service.
#[derive(Debug)]
pub struct ServiceRunner<'a> {
    core: &'a mut Core,
    service: &'a mut Option<Box<dyn Service>>,
}

impl<'a> ServiceRunner<'a> {
    #[inline]
    pub(in crate::stream) fn new(
        core: &'a mut Core,
        service: &'a mut Option<Box<dyn Service>>,
    ) -> Self {
        ServiceRunner { core, service }
    }

    /// Does one slice (a bounded amount) of the service's work. Call this only on a stream that is
    /// serving.
    pub fn run_service(
        &mut self,
        account: &str,
        quota: &Quota,
        time: Moment,
        clients: &mut dyn Interest,
    ) -> SliceStatus {
        let can_run = self.core.is_ready() && self.core.is_active();
        if self.service.is_none() || !can_run {
            return SliceStatus::Idle;
        }
        if self.core.consumers.outputs.has_deliveries() {
            // Deliveries must be sent first, because the service may remove their messages.
            return SliceStatus::More;
        }

        let status = self.with_service(quota, time, clients, |service, context| {
            service.run(account, context)
        });
        if let Some(service) = self.service
            && let Some(failures) = service.failures()
            && !failures.is_empty()
        {
            for failure in failures.take() {
                self.core.replies.failures.add(failure);
            }
        }
        status.unwrap_or(SliceStatus::Idle)
    }

    /// Handles a message from one of the service's subscriptions. The stream must then be run.
    pub fn handle_service_message(
        &mut self,
        subscription: ServiceSubscription,
        message: &Publication<'_>,
        quota: &Quota,
        time: Moment,
        clients: &mut dyn Interest,
    ) {
        self.with_service(quota, time, clients, |service, context| {
            service.handle_message(subscription, message, context);
        });
    }

    /// See [`Service::stop`].
    pub fn stop_service(&mut self) {
        if let Some(service) = self.service {
            service.stop();
        }
    }

    #[inline]
    fn with_service<T>(
        &mut self,
        quota: &Quota,
        time: Moment,
        clients: &mut dyn Interest,
        call: impl FnOnce(&mut dyn Service, ServiceContext<'_>) -> T,
    ) -> Option<T> {
        self.core.time = time;
        let is_disk_full = self.core.is_disk_full();

        let replies = &mut self.core.replies;
        let context = ServiceContext {
            log: ServiceLog {
                log: &mut self.core.log,
                observers: Some(Observers {
                    consumers: &mut self.core.consumers,
                    timers: &mut self.core.timers,
                    ledger: &mut self.core.ledger,
                }),
            },
            publish: &mut |log: &Log, message| replies.push_service_message(log, message),
            clients,
            server: &self.core.server,
            config: &self.core.config,
            random: &mut self.core.random,
            memory_allowance: &mut self.core.memory_allowance,
            created: self.core.created,
            time,
            is_disk_full,
            is_sealed: self.core.config.sealed,
            quota,
        };
        Some(call(self.service.as_deref_mut()?, context))
    }
}

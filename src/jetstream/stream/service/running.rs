//! The calls of a stream into its service. *Hot path* of services.

use super::{Service, ServiceContext, ServiceLog, ServiceSubscription, Services};
use crate::consumer::{Interest, Moment};
use crate::stream::{Publication, Quota, Rest, Role, Stream};
use trunkline_log::Log;

impl Stream {
    /// Gives a stream that has just been opened its service, if one claims it.
    pub fn attach_service(&mut self, services: Services) {
        assert!(self.service.is_none(), "a stream has one service at most");
        let name = &self.config.name;
        self.service = services.of_stream(name).map(|factory| factory.create(name));
    }

    #[inline]
    pub fn service(&self) -> Option<&dyn Service> {
        self.service.as_deref()
    }

    /// Does one slice of the service's work. Only for a stream that serves.
    pub fn run_service(
        &mut self,
        account: &str,
        quota: &Quota,
        time: Moment,
        clients: &mut dyn Interest,
    ) -> Rest {
        let can_run = self.is_ready() && self.role == Role::Leading && !self.is_restoring;
        if self.service.is_none() || !can_run {
            return Rest::Idle;
        }
        if self.consumers.outputs.has_deliveries() {
            // They leave first, because the service may remove their messages.
            return Rest::More;
        }
        self.with_service(quota, time, clients, |service, context| {
            service.run(account, context)
        })
        .unwrap_or(Rest::Idle)
    }

    /// Takes a message of a subscription of the service. The stream must run then.
    pub fn take_for_service(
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
        if let Some(service) = &mut self.service {
            service.stop();
        }
    }

    #[inline]
    fn with_service<T>(
        &mut self,
        quota: &Quota,
        time: Moment,
        clients: &mut dyn Interest,
        act: impl FnOnce(&mut dyn Service, ServiceContext<'_>) -> T,
    ) -> Option<T> {
        self.time = time;
        let is_disk_full = self.is_disk_full();
        let replies = &mut self.replies;
        let context = ServiceContext {
            log: ServiceLog {
                log: &mut self.log,
                observers: Some((&mut self.consumers, &mut self.timers)),
            },
            publish: &mut |log: &Log, message: [&[u8]; 4]| replies.publish(log, message),
            clients,
            server: &self.server,
            random: &mut self.random,
            allowance: &mut self.allowance,
            created: self.created,
            time,
            is_disk_full,
            is_sealed: self.config.sealed,
            quota,
        };
        Some(act(self.service.as_deref_mut()?, context))
    }
}

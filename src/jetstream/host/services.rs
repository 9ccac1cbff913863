//! Registers an account's services, runs their founder, and exposes them to the monitor. A
//! *service* is a state machine that keeps its data in a stream, such as the MQTT session store.
//! The *founder* creates the streams that the services need. *Control path.*

use super::{FIRST_HOST_INTEREST, JetStreamAccount};
use crate::consumer::{Interest, Moment};
use crate::interest::{InterestChange, InterestId};
use crate::stream::Publication;
use crate::stream::service::{Founder, FounderEffect, Service, Services};
use std::any::Any;

/// The subscription for responses to the founder.
pub(super) const FOUNDER_INTEREST: InterestId = InterestId(FIRST_HOST_INTEREST.0 - 1);

/// The state of a founder. It only exists on the shard that takes the account's API requests.
#[derive(Debug)]
pub(super) struct FounderState {
    pub(super) founder: Box<dyn Founder>,
    /// The subscription to the founder's inbox, until the shard has been asked to add it.
    pub(super) interest: Option<InterestChange>,
    pub(super) notice: Option<&'static str>,
}

impl JetStreamAccount {
    /// Registers the kinds of services. Must be called before the host has any stream.
    pub fn with_services(mut self, services: Services) -> JetStreamAccount {
        assert!(
            self.host.streams.is_empty(),
            "a stream has missed its service"
        );
        self.host.context.services = services;

        let responder = &self.host.context.responder;
        if self.location.shard == self.location.frontend
            && let Some(founder) = services.founder(
                &responder.account,
                &responder.server,
                &mut self.host.context.rng,
            )
        {
            let id = FOUNDER_INTEREST;
            let pattern = founder.inbox().into();
            self.founding = Some(Box::new(FounderState {
                founder,
                interest: Some(InterestChange::Add { id, pattern }),
                notice: None,
            }));
        }
        self
    }

    pub(super) fn run_founder(&mut self, time: Moment, clients: &mut dyn Interest) {
        if self.host.context.scheduler.is_closing {
            self.founding = None;
        }
        if let Some(state) = &mut self.founding
            && state.founder.next_deadline() <= time.now
        {
            match (state.founder).run(&self.host.context.responder.server, time.now, clients) {
                Some(FounderEffect::Send(message)) => self.host.context.outbound.push_back(message),
                Some(FounderEffect::Notice(line)) => state.notice = Some(line),
                None => {}
            }
        }
    }

    pub(super) fn handle_founder_response(&mut self, response: &Publication<'_>, time: Moment) {
        if let Some(state) = &mut self.founding
            && let Some(warning) = state.founder.handle_response(response, time.now)
        {
            self.host.context.rejections.warnings.push(warning);
        }
    }

    /// The service of a stream, if the stream is open here and its service is a `T`.
    pub fn service<T: Service>(&self, stream: &str) -> Option<&T> {
        let key = self.host.streams.key_by_name(stream)?;
        let service: &dyn Any = self.host.streams[key].as_open()?.stream.service()?;
        service.downcast_ref()
    }
}

//! Registers an account's services, runs their founder, and exposes them to the monitor. A
//! *service* is a state machine that keeps its data in a stream, such as the MQTT session store.
//! The *founder* creates the streams that the services need. *Control path.*

use super::{FIRST_OF_HOST, JetStreamAccount};
use crate::consumer::{Interest, Moment};
use crate::interest::{InterestChange, InterestId};
use crate::stream::Publication;
use crate::stream::service::{Founder, FounderEffect, Service, Services};
use std::any::Any;

/// The subscription for responses to the founder.
pub(super) const OF_FOUNDER: InterestId = InterestId(FIRST_OF_HOST.0 - 1);

/// The state of a founder. It only exists on the shard that takes the account's API requests.
#[derive(Debug)]
pub(super) struct Founding {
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
        if self.location.shard == self.location.front
            && let Some(founder) = services.founder(
                &responder.account,
                &responder.server,
                &mut self.host.context.rng,
            )
        {
            let id = OF_FOUNDER;
            let pattern = founder.inbox().into();
            self.founding = Some(Box::new(Founding {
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
        let due = |it: &&mut Box<Founding>| it.founder.next_time() <= time.now;
        if let Some(own) = self.founding.as_mut().filter(due) {
            match (own.founder).run(&self.host.context.responder.server, time.now, clients) {
                Some(FounderEffect::Send(message)) => self.host.context.outbound.push_back(message),
                Some(FounderEffect::Notice(line)) => own.notice = Some(line),
                None => {}
            }
        }
    }

    pub(super) fn take_for_founder(&mut self, answer: &Publication<'_>, time: Moment) {
        let line =
            (self.founding.as_mut()).and_then(|own| own.founder.handle_answer(answer, time.now));
        self.host.context.refusals.warnings.extend(line);
    }

    /// The service of a stream, if the stream is open here and its service is a `T`.
    pub fn service<T: Service>(&self, stream: &str) -> Option<&T> {
        let key = self.host.streams.key_named(stream)?;
        let service: &dyn Any = self.host.streams[key].as_open()?.stream.service()?;
        service.downcast_ref()
    }
}

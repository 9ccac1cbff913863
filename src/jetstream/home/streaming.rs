//! Runs the founder of NATS Streaming in a home, and shows the adapter to the monitor.
//! *Control path.*

use super::interests::{InterestChange, InterestId};
use super::{FIRST_OF_HOST, Home};
use crate::consumer::{Interest, Moment};
use crate::stream::Publication;
use crate::streaming::mapping::CLIENTS_STREAM;
use crate::streaming::report::{ClientReport, Counts};
use crate::streaming::{Adapter, Finding, Founder};

/// The subscription for the answers to the founder.
pub(super) const OF_FOUNDER: InterestId = InterestId(FIRST_OF_HOST.0 - 1);

/// Only the home with the front of the account that NATS Streaming serves has one.
#[derive(Debug)]
pub(super) struct Founding {
    pub(super) founder: Founder,
    pub(super) interest: Option<InterestChange>,
    notice: Option<&'static str>,
}

impl Home {
    pub(super) fn with_founder(mut self) -> Home {
        let responder = &self.host.responder;
        let options = responder.server.streaming.as_ref();
        if options.is_some_and(|it| *it.account == *responder.account)
            && self.location.shard == self.location.front
        {
            let founder = Founder::new(self.host.rng.next_u64());
            let (id, pattern) = (OF_FOUNDER, founder.inbox().into());
            self.founding = Some(Box::new(Founding {
                founder,
                interest: Some(InterestChange::Add { id, pattern }),
                notice: None,
            }));
        }
        self
    }

    pub(super) fn run_founder(&mut self, time: Moment, clients: &mut dyn Interest) {
        if self.host.scheduler.is_closing {
            self.founding = None;
        }
        let due = |it: &&mut Box<Founding>| it.founder.next_time() <= time.now;
        if let Some(own) = self.founding.as_mut().filter(due) {
            match (own.founder).run(&self.host.responder.server, time.now, clients) {
                Some(Finding::Send(ask)) => self.host.asks.push_back(ask),
                Some(Finding::Ready) => own.notice = Some("Streaming Server is ready"),
                None => {}
            }
        }
    }

    pub(super) fn take_for_founder(&mut self, answer: &Publication<'_>, time: Moment) {
        let line = (self.founding.as_mut()).and_then(|own| own.founder.take(answer, time.now));
        self.host.refusals.warnings.extend(line);
    }

    /// A line for the log that tells of no trouble.
    #[inline]
    pub fn next_notice(&mut self) -> Option<&'static str> {
        self.founding.as_mut()?.notice.take()
    }

    fn adapter(&self) -> Option<&Adapter> {
        let key = self.host.by_name.get(CLIENTS_STREAM)?;
        self.host.streams[*key].held()?.stream.adapter()
    }

    /// `None` unless the adapter runs here.
    pub fn streaming_counts(&self) -> Option<Counts> {
        self.adapter().map(Adapter::counts)
    }

    /// The first `max` clients of NATS Streaming whose ids come after `after`.
    pub fn streaming_clients_after(&self, after: &str, max: usize) -> Vec<ClientReport> {
        (self.adapter()).map_or_else(Vec::new, |adapter| adapter.clients_after(after, max))
    }
}

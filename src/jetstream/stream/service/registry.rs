//! The kinds of services that a server has. *Control path.*

use super::Service;
use crate::api::Server;
use crate::consumer::Interest;
use crate::stream::{OutboundMessage, Publication};
use std::fmt::Debug;
use trunkline_base::clock::Now;
use trunkline_base::rng::Rng;
use trunkline_log::SavedState;

/// One kind of service: which streams it runs on, and what tools must know of its data.
pub trait ServiceFactory: Debug + Sync {
    /// Whether the stream of this name runs such a service. An account may have several.
    fn claims(&self, stream: &str) -> bool;

    /// The service for a stream that it claims. It does nothing until it is run.
    fn create(&self, stream: &str) -> Box<dyn Service>;

    /// `None` if the service keeps no states in the log.
    fn state_format(&self) -> Option<StateFormat> {
        None
    }

    /// The founder for an account, if the service must start before any client asks for it.
    fn founder(
        &self,
        _account: &str,
        _server: &Server,
        _rng: &mut Rng,
    ) -> Option<Box<dyn Founder>> {
        None
    }
}

/// Describes the states of a service to tools that check, repair or copy a log.
#[derive(Clone, Copy, Debug)]
pub struct StateFormat {
    /// Whether a state of this name is one of the service.
    pub has_name: fn(&[u8]) -> bool,
    /// Whether a start could read the state.
    pub is_readable: fn(&SavedState) -> bool,
    /// Names such a state in a note for the operator, as in "LOST: the session".
    pub noun: &'static str,
    /// Ends the sentence about a state that a repair has set back.
    pub if_set_back: &'static str,
}

/// Creates the stream of a service while it is missing. It runs on the shard of the account's
/// front, on each server.
pub trait Founder: Debug + Send {
    /// The subject on which it gets its answers.
    fn inbox(&self) -> &str;

    /// When [`Founder::run`] is due.
    fn next_time(&self) -> Now;

    fn run(
        &mut self,
        server: &Server,
        now: Now,
        clients: &mut dyn Interest,
    ) -> Option<FounderEffect>;

    /// Takes an answer. Returns a line for the log if an operator has to act.
    fn handle_answer(&mut self, answer: &Publication<'_>, now: Now) -> Option<String>;
}

/// Something that the host of a [`Founder`] must do.
#[derive(Debug)]
pub enum FounderEffect {
    Send(OutboundMessage),
    /// A line for the log that tells of no trouble.
    Notice(&'static str),
}

/// The registered kinds of services. No two of them claim the same stream, and at most one has a
/// founder for an account.
#[derive(Clone, Copy, Debug)]
pub struct Services(&'static [&'static dyn ServiceFactory]);

impl Services {
    pub const NONE: Services = Services(&[]);

    pub const fn new(factories: &'static [&'static dyn ServiceFactory]) -> Services {
        Services(factories)
    }

    pub(crate) fn of_stream(self, name: &str) -> Option<&'static dyn ServiceFactory> {
        let mut claiming = self.0.iter().copied().filter(|it| it.claims(name));
        let factory = claiming.next();
        assert!(claiming.next().is_none(), "two services claim a stream");
        factory
    }

    /// The format of the state of this name, if a service writes it.
    pub(crate) fn of_state(self, name: &[u8]) -> Option<StateFormat> {
        let mut formats = self.0.iter().filter_map(|it| it.state_format());
        formats.find(|format| (format.has_name)(name))
    }

    pub(crate) fn founder(
        self,
        account: &str,
        server: &Server,
        rng: &mut Rng,
    ) -> Option<Box<dyn Founder>> {
        let mut founders = self
            .0
            .iter()
            .filter_map(|it| it.founder(account, server, rng));
        let founder = founders.next();
        assert!(founders.next().is_none(), "two services have a founder");
        founder
    }
}

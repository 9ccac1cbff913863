//! The registry of the kinds of service that a server has. A service, such as the MQTT session
//! store, is a state machine that keeps its data in a stream's log. *Control path.*

use super::Service;
use crate::api::Server;
use crate::consumer::Interest;
use crate::stream::{OutboundMessage, Publication};
use std::fmt::Debug;
use trunkline_base::clock::MonoTime;
use trunkline_base::rng::Rng;
use trunkline_log::SavedState;

/// One kind of service: which streams it runs on, and what tools need to know about its data.
pub trait ServiceFactory: Debug + Sync {
    /// Whether the named stream runs this kind of service. An account may have several such
    /// streams.
    fn claims(&self, stream: &str) -> bool;

    /// Creates the service for a claimed stream. The service does nothing until it is run.
    fn create(&self, stream: &str) -> Box<dyn Service>;

    /// Returns `None` if the service keeps no states in the log.
    fn state_format(&self) -> Option<StateFormat> {
        None
    }

    /// Creates the account's founder (the task that creates the service's stream), if the service
    /// must start before any client requests it.
    fn founder(
        &self,
        _account: &str,
        _server: &Server,
        _rng: &mut Rng,
    ) -> Option<Box<dyn Founder>> {
        None
    }
}

/// Describes a service's states to the tools that check, repair or copy a log.
#[derive(Clone, Copy, Debug)]
pub struct StateFormat {
    /// Whether a state with this name belongs to the service.
    pub owns_name: fn(&[u8]) -> bool,
    /// Whether startup would be able to parse the state.
    pub is_readable: fn(&SavedState) -> bool,
    /// What to call such a state in a note for the operator, as in "LOST: the session".
    pub noun: &'static str,
    /// The rest of the operator's note about a state that a repair has rolled back. It follows the
    /// noun and the state's name.
    pub rollback_note: &'static str,
}

/// Creates a service's stream if it is missing. A founder runs on every server, on the shard that
/// handles the account's API requests.
pub trait Founder: Debug + Send {
    /// Returns the subject on which the founder receives its responses.
    fn inbox(&self) -> &str;

    /// Returns when to call [`Founder::run`].
    fn next_deadline(&self) -> MonoTime;

    fn run(
        &mut self,
        server: &Server,
        now: MonoTime,
        clients: &mut dyn Interest,
    ) -> Option<FounderEffect>;

    /// Handles a response. Returns a log message if an operator has to act.
    fn handle_response(&mut self, response: &Publication<'_>, now: MonoTime) -> Option<String>;
}

/// An action for the host of a [`Founder`] to execute.
#[derive(Debug)]
pub enum FounderEffect {
    Send(OutboundMessage),
    /// An informational log message.
    Notice(&'static str),
}

/// The registered kinds of service. No two claim the same stream, and at most one has a founder for
/// any account.
#[derive(Clone, Copy, Debug)]
pub struct Services(&'static [&'static dyn ServiceFactory]);

impl Services {
    pub const NONE: Services = Services(&[]);

    pub const fn new(factories: &'static [&'static dyn ServiceFactory]) -> Services {
        Services(factories)
    }

    pub(crate) fn for_stream(self, name: &str) -> Option<&'static dyn ServiceFactory> {
        let mut claiming = self
            .0
            .iter()
            .copied()
            .filter(|factory| factory.claims(name));
        let factory = claiming.next();
        assert!(claiming.next().is_none(), "two services claim a stream");
        factory
    }

    /// Returns the format of the named state, if a service owns it.
    pub(crate) fn for_state(self, name: &[u8]) -> Option<StateFormat> {
        let mut formats = self.0.iter().filter_map(|factory| factory.state_format());
        formats.find(|format| (format.owns_name)(name))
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
            .filter_map(|factory| factory.founder(account, server, rng));
        let founder = founders.next();
        assert!(founders.next().is_none(), "two services have a founder");
        founder
    }
}

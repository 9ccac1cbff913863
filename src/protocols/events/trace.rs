//! What routing and streams both know of message traces. *Off the hot path.*

/// The header that asks for a trace, with the subject for its events.
pub const DESTINATION: &str = "Nats-Trace-Dest";
/// As a destination: the message is not to be traced.
pub const DISABLED: &str = "trace disabled";

/// What a stream has done with a traced message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StreamStep {
    pub stream: String,
    /// The subject in the stream. Empty if the message has not passed the checks.
    pub subject: String,
    /// The stream has not kept it, because no consumer wants it.
    pub has_no_interest: bool,
    /// Empty: none.
    pub error: String,
}

//! Message tracing definitions shared by routing and streams. *Off the hot path.*

/// The header that requests a trace. Its value is the subject for the trace events.
pub const DESTINATION: &str = "Nats-Trace-Dest";
/// The destination value that disables tracing for a message.
pub const DISABLED: &str = "trace disabled";

/// The result of a stream's handling of a traced message.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StreamStep {
    pub stream: String,
    /// The subject in the stream. Empty if the message failed the stream's checks.
    pub subject: String,
    /// The stream discarded the message because no consumer has interest in it.
    pub has_no_interest: bool,
    /// Empty on success.
    pub error: String,
}

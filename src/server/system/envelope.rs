//! The response envelope: the responding server, and the data or an error (nats-server
//! `ServerAPIResponse`).

use serde::Serialize;
use std::cell::RefCell;
use std::time::SystemTime;
use trunkline_base::failures::{Failure, Outcome, Reason};
use trunkline_base::secrets::Secrets;
use trunkline_base::sequence::Sequence;
use trunkline_monitor::MonitorContext;
use trunkline_protocols::events::{EventServer, rfc3339};
use trunkline_runtime::doorbell::Doorbells;

/// Writes envelopes, each stamped with the server's current state.
#[derive(Debug)]
pub(super) struct EnvelopeWriter {
    sequence: Sequence,
    id_generator: RefCell<Secrets>,
    doorbells: Doorbells,
}

/// The content of an envelope.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Content {
    /// The response data, as JSON.
    Data(Vec<u8>),
    /// The command was executed.
    Done,
    /// The command failed.
    Failed(String),
    /// There is no data, for the given reason.
    NoData(String),
    /// The request is invalid.
    BadRequest(String),
}

/// Why a request to the system account was unsuccessful.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SystemRejection {
    Failed,
    NoData,
    BadRequest,
    Busy,
    AccountUpdate,
}

#[derive(Serialize)]
struct ErrorBody<'a> {
    code: u16,
    #[serde(skip_serializing_if = "str::is_empty")]
    description: &'a str,
}

impl EnvelopeWriter {
    pub(super) fn new(
        sequence: Sequence,
        id_generator: Secrets,
        doorbells: Doorbells,
    ) -> EnvelopeWriter {
        EnvelopeWriter {
            sequence,
            id_generator: RefCell::new(id_generator),
            doorbells,
        }
    }

    /// Generates an id for an event.
    pub(super) fn next_event_id(&self) -> String {
        self.id_generator.borrow_mut().next_name()
    }

    /// The current time in the format of events.
    pub(super) fn timestamp(context: &MonitorContext) -> String {
        let since_epoch = context.now().duration_since(SystemTime::UNIX_EPOCH);
        rfc3339(since_epoch.unwrap_or_default())
    }

    /// Describes the server for an event at `time`. Each call takes the next event sequence number.
    pub(super) fn server_info<'a>(
        &self,
        context: &'a MonitorContext,
        time: &'a str,
    ) -> EventServer<'a> {
        let info = &context.server_state().info;
        EventServer::new(info, self.sequence.next_number(), time)
    }

    /// The state of the server as JSON.
    pub(super) fn server_json(&self, context: &MonitorContext) -> Vec<u8> {
        json(&self.server_info(context, &EnvelopeWriter::timestamp(context)))
    }

    /// Counts a request that was rejected with the error `detail`.
    pub(super) fn count_rejection(&self, rejection: SystemRejection, detail: &str) {
        let (name, text) = match rejection {
            SystemRejection::Failed => ("system_failed", "a command to $SYS failed"),
            SystemRejection::NoData => ("system_no_data", "a request to $SYS found nothing"),
            SystemRejection::BadRequest => ("system_bad_request", "a request to $SYS is not valid"),
            SystemRejection::Busy => ("system_busy", "too many requests to $SYS are pending"),
            SystemRejection::AccountUpdate => (
                "account_update",
                "an account JWT cannot be updated or deleted",
            ),
        };

        // `NoData` is expected, because tools ask all servers for something that only some have.
        let is_expected = rejection == SystemRejection::NoData;
        let reason = Reason::new(Outcome::RejectedRequest, name).expected_if(is_expected);
        self.doorbells
            .count_failure(Failure::new(reason, text).with_detail(detail));
    }

    /// Builds a complete response. An error is also counted as a failure.
    pub(super) fn build_response(&self, context: &MonitorContext, content: &Content) -> Vec<u8> {
        let mut fields = vec![("server", self.server_json(context))];
        let error_json = |rejection, code, description| {
            self.count_rejection(rejection, description);
            json(&ErrorBody { code, description })
        };

        match content {
            Content::Data(data) => fields.push(("data", data.clone())),
            Content::Done => {}
            Content::Failed(text) => {
                fields.push(("error", error_json(SystemRejection::Failed, 500, text)))
            }
            Content::NoData(text) => {
                fields.push(("data", b"null".to_vec()));
                fields.push(("error", error_json(SystemRejection::NoData, 500, text)));
            }
            Content::BadRequest(text) => {
                fields.push(("error", error_json(SystemRejection::BadRequest, 400, text)))
            }
        }
        json_object(&fields)
    }
}

/// Builds a JSON object from values that are already serialized.
pub(super) fn json_object(fields: &[(&str, Vec<u8>)]) -> Vec<u8> {
    let mut out = vec![b'{'];
    for (index, (name, value)) in fields.iter().enumerate() {
        if index > 0 {
            out.push(b',');
        }
        out.extend_from_slice(format!("\"{name}\":").as_bytes());
        out.extend_from_slice(value);
    }
    out.push(b'}');
    out
}

/// Serializes plain data as JSON.
pub(super) fn json(value: &impl Serialize) -> Vec<u8> {
    serde_json::to_vec(value).unwrap_or_default()
}

//! The requests of the JetStream API: their subjects, bodies and responses. *Control path, except
//! for direct gets.*
//!
//! Field names, types and order match nats-server's (`jetstream_api.go`).

pub mod admission;
mod backups;
mod consumers;
mod dry_run;
mod fill;
mod messages;
mod status;
mod streams;

use super::config::API_LEVEL;
use super::errors::ApiError;
use super::json;
use admission::{Queue, Request, Rule};
use serde::Serialize;
use trunkline_base::subject::tokens;

pub use backups::{
    BackupDescription, BackupRequest, BackupState, CREATE_RESPONSE_TYPE, RESTORE_RESPONSE_TYPE,
    RestoreRequest, RestoreResponse,
};
pub use consumers::{
    Action, BlockedKey, ConsumerInfo, ConsumerList, ConsumerRequest, KeyOrder, PauseRequest,
    PauseResponse, PriorityGroup, ResetRequest, ResetResponse, SequenceInfo, Stall, UnpinRequest,
};
pub use dry_run::{
    DRY_RUN_RESPONSE_TYPE, DryRunRequest, DryRunResponse, is_dry_run, reject_dry_run,
};
pub use fill::{
    DigestRequest, DigestShown, FILL_RESPONSE_TYPE, FillOrder, FillRecord, FillShown,
    FoundMessages, MessageDigest,
};
pub use messages::{
    DeletionRequest, MessageGetResponse, MessageRequest, PurgeRequest, PurgeResponse,
    RepublishRequest, RepublishResponse,
};
pub use status::{ConsumerStatus, StatusRequest, StreamStatus};
pub use streams::{
    AccountInfo, AccountStats, Alternate, ApiCounts, Cluster, Desired, DesiredPeer, DesiredStatus,
    Info, InfoRequest, List, Lost, NamesRequest, Origin, Page, PeerInfo, SourceInfo, StreamInfo,
    StreamList, StreamState, Tier, consumer_group_name, count_fitting, listed_bytes,
};

/// The kind of an API request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    AccountInfo,
    StreamCreate,
    StreamUpdate,
    StreamDelete,
    StreamNames,
    StreamList,
    StreamInfo,
    StreamPurge,
    MessageGet,
    MessageDelete,
    /// The body selects the message.
    DirectGet,
    /// Gets the last message on a subject, which is appended to the request's subject.
    DirectGetLast,
    ConsumerCreate,
    /// The legacy request for creating a durable consumer.
    DurableCreate,
    ConsumerNames,
    ConsumerList,
    ConsumerInfo,
    ConsumerDelete,
    ConsumerPause,
    ConsumerUnpin,
    ConsumerReset,
    /// A pull request.
    ConsumerNext,
    /// A request that only clustered servers handle.
    Clustered,
    Backup,
    Restore,
    /// Specific to Trunkline.
    Fill,
    /// Moves a dead letter back into its stream. The last token of the subject names the stream
    /// that has the letter. Specific to Trunkline.
    Republish,
}

/// The component that handles a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Handler {
    Catalog,
    /// The host (the part of JetStream that runs streams on one shard) of the named stream. If no
    /// host has the stream, the catalog responds with the error.
    Host,
}

/// A parsed request subject.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Call<'a> {
    pub kind: Kind,
    /// The `type` field of the response.
    pub response_type: &'static str,
    /// Empty if the subject names no stream.
    pub stream: &'a str,
    /// Empty if the subject names no consumer, or if the name is part of `rest`.
    pub consumer: &'a str,
    /// The remaining tokens of the subject.
    pub rest: &'a [u8],
}

/// Builds a row of [`CALLS`]: the pattern after `$JS.API.`, the request kind and the response type.
macro_rules! call {
    ($pattern:literal, $kind:ident, $answer:literal) => {
        (
            $pattern,
            Kind::$kind,
            concat!("io.nats.jetstream.api.v1.", $answer),
        )
    };
}

const CALLS: &[(&str, Kind, &str)] = &[
    call!("DIRECT.GET.*", DirectGet, ""),
    call!("DIRECT.GET.*.>", DirectGetLast, ""),
    call!("INFO", AccountInfo, "account_info_response"),
    call!("STREAM.CREATE.*", StreamCreate, "stream_create_response"),
    call!("STREAM.UPDATE.*", StreamUpdate, "stream_update_response"),
    call!("STREAM.DELETE.*", StreamDelete, "stream_delete_response"),
    call!("STREAM.NAMES", StreamNames, "stream_names_response"),
    call!("STREAM.LIST", StreamList, "stream_list_response"),
    call!("STREAM.INFO.*", StreamInfo, "stream_info_response"),
    call!("STREAM.PURGE.*", StreamPurge, "stream_purge_response"),
    call!("STREAM.MSG.GET.*", MessageGet, "stream_msg_get_response"),
    call!(
        "STREAM.MSG.DELETE.*",
        MessageDelete,
        "stream_msg_delete_response"
    ),
    call!("CONSUMER.MSG.NEXT.*.*", ConsumerNext, ""),
    call!(
        "CONSUMER.CREATE.*",
        ConsumerCreate,
        "consumer_create_response"
    ),
    call!(
        "CONSUMER.CREATE.*.>",
        ConsumerCreate,
        "consumer_create_response"
    ),
    call!(
        "CONSUMER.DURABLE.CREATE.*.*",
        DurableCreate,
        "consumer_create_response"
    ),
    call!("CONSUMER.NAMES.*", ConsumerNames, "consumer_names_response"),
    call!("CONSUMER.LIST.*", ConsumerList, "consumer_list_response"),
    call!("CONSUMER.INFO.*.*", ConsumerInfo, "consumer_info_response"),
    call!(
        "CONSUMER.DELETE.*.*",
        ConsumerDelete,
        "consumer_delete_response"
    ),
    call!(
        "CONSUMER.PAUSE.*.*",
        ConsumerPause,
        "consumer_pause_response"
    ),
    call!(
        "CONSUMER.UNPIN.*.*",
        ConsumerUnpin,
        "consumer_unpin_response"
    ),
    call!(
        "CONSUMER.RESET.*.*",
        ConsumerReset,
        "consumer_reset_response"
    ),
    call!("STREAM.SNAPSHOT.*", Backup, "stream_snapshot_response"),
    call!("STREAM.RESTORE.*", Restore, "stream_restore_response"),
    call!("STREAM.FILL.*", Fill, "stream_fill_response"),
    call!(
        "STREAM.REPUBLISH.*.>",
        Republish,
        "stream_republish_response"
    ),
    call!(
        "STREAM.PEER.REMOVE.*",
        Clustered,
        "stream_remove_peer_response"
    ),
    call!(
        "STREAM.PEER.EVACUATE.*",
        Clustered,
        "stream_evacuate_peer_response"
    ),
    call!("STREAM.ADOPT.*", Clustered, "stream_adopt_response"),
    call!(
        "STREAM.CANCEL_MOVE.*",
        Clustered,
        "stream_cancel_move_response"
    ),
    call!(
        "CONSUMER.PEER.REMOVE.*.*",
        Clustered,
        "consumer_remove_peer_response"
    ),
    call!(
        "CONSUMER.PEER.EVACUATE.*.*",
        Clustered,
        "consumer_evacuate_peer_response"
    ),
    call!(
        "STREAM.LEADER.STEPDOWN.*",
        Clustered,
        "stream_leader_stepdown_response"
    ),
    call!(
        "CONSUMER.LEADER.STEPDOWN.*.*",
        Clustered,
        "consumer_leader_stepdown_response"
    ),
];

const PREFIX: &[u8] = b"$JS.API.";

impl<'a> Call<'a> {
    /// Parses a request subject. Returns `None` for an unknown subject, which nats-server does not
    /// answer either.
    pub fn parse(subject: &'a [u8]) -> Option<Call<'a>> {
        let request = subject.strip_prefix(PREFIX)?;
        CALLS.iter().find_map(|(pattern, kind, response_type)| {
            let mut rest = request;
            let mut stream: &[u8] = b"";
            let mut consumer: &[u8] = b"";
            for expected in tokens(pattern.as_bytes()) {
                if expected == b">" {
                    break;
                }
                let (token, remainder) = split_token(rest)?;
                match expected {
                    b"*" if stream.is_empty() => stream = token,
                    b"*" => consumer = token,
                    literal if literal == token => {}
                    _ => return None,
                }
                rest = remainder;
            }

            let has_tail_wildcard = pattern.ends_with('>');
            // Tokens must remain if the pattern ends in `>`, and none may remain otherwise.
            if rest.is_empty() == has_tail_wildcard {
                return None;
            }

            Some(Call {
                kind: *kind,
                response_type,
                stream: std::str::from_utf8(stream).ok()?,
                consumer: std::str::from_utf8(consumer).ok()?,
                rest,
            })
        })
    }

    /// Returns the subject patterns of all requests, without the `$JS.API.` prefix.
    pub fn patterns() -> impl Iterator<Item = &'static str> {
        CALLS.iter().map(|(pattern, ..)| *pattern)
    }

    /// Whether, in nats-server, the stream or consumer itself subscribes to this request. If it
    /// does not exist, the request has no responders.
    pub fn is_served_by_asset(&self) -> bool {
        matches!(
            self.kind,
            Kind::DirectGet | Kind::DirectGetLast | Kind::ConsumerNext
        )
    }

    /// Whether the request is counted in the API statistics and reported in audit advisories.
    pub fn is_counted(&self) -> bool {
        !self.is_served_by_asset() && !matches!(self.kind, Kind::MessageGet | Kind::ConsumerReset)
    }

    /// Whether this asks the leader of a stream or consumer to step down.
    pub fn is_stepdown(&self) -> bool {
        self.response_type.ends_with("leader_stepdown_response")
    }

    /// Whether this asks a cluster to adopt a stream that exists on one of its servers, but is not
    /// part of the cluster. Specific to Trunkline.
    pub fn is_adoption(&self) -> bool {
        self.response_type.ends_with("stream_adopt_response")
    }

    /// Returns the request's row in the admission table.
    #[inline]
    pub fn rule(&self) -> Rule {
        Request::JetStream(self.kind).rule()
    }

    pub fn handler(&self) -> Handler {
        if self.rule().queue == Queue::Account {
            Handler::Catalog
        } else {
            Handler::Host
        }
    }
}

/// Whether a request with this subject might be reported on [`AUDIT_SUBJECT`].
///
/// [`AUDIT_SUBJECT`]: super::advisory::AUDIT_SUBJECT
pub fn may_be_audited(subject: &[u8]) -> bool {
    strip_api_prefix(subject).is_some_and(|request| {
        !request.starts_with(b"CONSUMER.MSG.NEXT.") && !request.starts_with(b"DIRECT.GET.")
    })
}

/// Whether a request can add an event to a stream's history, which names the requesting client.
pub fn may_add_history(subject: &[u8]) -> bool {
    const CHANGING_REQUESTS: [&[u8]; 13] = [
        b"STREAM.CREATE.",
        b"STREAM.RESTORE.",
        b"STREAM.UPDATE.",
        b"STREAM.DELETE.",
        b"STREAM.PURGE.",
        b"STREAM.MSG.DELETE.",
        b"STREAM.LEADER.STEPDOWN.",
        b"CONSUMER.CREATE.",
        b"CONSUMER.DURABLE.CREATE.",
        b"CONSUMER.DELETE.",
        b"CONSUMER.PAUSE.",
        b"CONSUMER.RESET.",
        b"CONSUMER.LEADER.STEPDOWN.",
    ];
    strip_api_prefix(subject).is_some_and(|request| {
        CHANGING_REQUESTS
            .iter()
            .any(|prefix| request.starts_with(prefix))
    })
}

/// Strips `$JS.API.` or `$JS.<domain>.API.` from a subject.
fn strip_api_prefix(subject: &[u8]) -> Option<&[u8]> {
    let rest = subject.strip_prefix(b"$JS.")?;
    let with_domain = || split_token(rest)?.1.strip_prefix(b"API.");
    rest.strip_prefix(b"API.").or_else(with_domain)
}

/// Serializes a response of type `response_type`. As in nats-server, an error response also
/// contains the fields of `T`, with their default values, unless they are omitted when empty.
pub fn serialize_response<T: Serialize + Default>(
    response_type: &'static str,
    result: Result<T, ApiError>,
) -> Vec<u8> {
    match result {
        Ok(content) => write(response_type, None, content),
        Err(error) => write(response_type, Some(error), T::default()),
    }
}

/// Like `serialize_response`, but an error may come with non-default content.
pub fn write<T: Serialize>(
    response_type: &'static str,
    error: Option<ApiError>,
    content: T,
) -> Vec<u8> {
    json::write(&Response {
        kind: response_type,
        error,
        content,
    })
}

/// Splits off the first token. The remainder excludes the dot.
fn split_token(subject: &[u8]) -> Option<(&[u8], &[u8])> {
    if subject.is_empty() {
        return None;
    }
    let end = memchr::memchr(b'.', subject).unwrap_or(subject.len());
    let rest = subject.get(end + 1..).unwrap_or_default();
    (end > 0).then_some((&subject[..end], rest))
}

#[derive(Serialize)]
struct Response<T> {
    #[serde(rename = "type")]
    kind: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<ApiError>,
    #[serde(flatten)]
    content: T,
}

/// The content of a response that only reports success.
#[derive(Clone, Copy, Debug, Default, Serialize)]
pub struct Success {
    #[serde(skip_serializing_if = "json::is_default")]
    pub success: bool,
}

impl Success {
    pub const DONE: Success = Success { success: true };
}

/// The API level required by a request that creates an additional MQTT session store. It is not a
/// number, so earlier releases reject it.
pub const SPREAD_SESSIONS_LEVEL: &str = "mqtt-stores";

/// Whether a request's headers require a higher API level than this server supports.
pub fn requires_higher_level(headers: &[u8]) -> bool {
    const NAME: &[u8] = b"Nats-Required-Api-Level";
    let mut header_iter = trunkline_protocols::protocol::headers::iter(headers);
    let required = header_iter
        .find(|(name, _)| *name == NAME)
        .map(|(_, value)| value);
    required.is_some_and(|value| {
        let text = std::str::from_utf8(value).unwrap_or_default();
        !value.is_empty()
            && text != SPREAD_SESSIONS_LEVEL
            && !text
                .parse()
                .is_ok_and(|level: i64| level <= API_LEVEL.into())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subjects_say_what_is_asked() {
        let of = |subject: &'static str| {
            let call = Call::parse(subject.as_bytes())?;
            Some((call.kind, call.stream, std::str::from_utf8(call.rest).ok()?))
        };
        for (subject, expected) in [
            ("$JS.API.INFO", (Kind::AccountInfo, "", "")),
            ("$JS.API.STREAM.INFO.S", (Kind::StreamInfo, "S", "")),
            ("$JS.API.STREAM.MSG.GET.S", (Kind::MessageGet, "S", "")),
            ("$JS.API.DIRECT.GET.S", (Kind::DirectGet, "S", "")),
            (
                "$JS.API.DIRECT.GET.S.a.b",
                (Kind::DirectGetLast, "S", "a.b"),
            ),
            (
                "$JS.API.CONSUMER.LEADER.STEPDOWN.S.c",
                (Kind::Clustered, "S", ""),
            ),
        ] {
            assert_eq!(of(subject), Some(expected), "{subject}");
        }
        for unknown in [
            "$JS.API",
            "$JS.API.",
            "$JS.API.NOTHING",
            "$JS.API.INFO.x",
            "$JS.API.STREAM.INFO",
            "$JS.API.STREAM.INFO.",
            "$JS.API.STREAM.INFO.S.x",
            "$JS.API.STREAM..S",
            "$JS.ACK.S",
        ] {
            assert_eq!(of(unknown), None, "{unknown}");
        }
    }

    #[test]
    fn requests_about_messages_are_not_audited() {
        for (subject, may_be) in [
            ("$JS.API.INFO", true),
            ("$JS.hub.API.STREAM.INFO.S", true),
            ("$JS.API.DIRECT.GET.S", false),
            ("$JS.hub.API.CONSUMER.MSG.NEXT.S.c", false),
            ("$JS.ACK.S.c.1.1.1.1.0", false),
            ("$JS.API", false),
        ] {
            assert_eq!(may_be_audited(subject.as_bytes()), may_be, "{subject}");
        }
    }

    #[test]
    fn a_request_can_ask_for_a_level() {
        for (level, is_higher) in [("", false), ("0", false), ("99", true), ("x", true)] {
            let headers = format!("NATS/1.0\r\nNats-Required-Api-Level: {level}\r\n\r\n");
            assert_eq!(
                requires_higher_level(headers.as_bytes()),
                is_higher,
                "{level}"
            );
        }
    }
}

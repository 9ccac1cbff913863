//! Checks before a run that the protocol, the server's limits and this process's limits allow the
//! scenario.

use super::connect::{self, ConnectionSpec, system_error};
use super::envelope::HEADER_BYTES_MAX;
use super::jetstream::Api;
use super::{LoadError, Settings, Target};
use crate::scenario::subjects::SubjectNames;
use crate::scenario::{API_PREFIX, Exchange, INBOX_PREFIX, Length, Scenario, Sharing, Work};
use crate::wire::{Greeting, Protocol, Wire};
use mio::Poll;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde_json::json;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

/// How long to wait for the names of the streams that overlap the run's subjects.
const STREAM_LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

pub(super) fn check_protocol<W: Wire>(
    scenario: &Scenario,
    target: &Target,
) -> Result<(), LoadError> {
    if target.credentials.signer.is_some() && !W::HAS_SIGNATURES {
        return Err(LoadError::Settings(format!(
            "{} has no nkeys and no credentials files; use --user, --password or --token",
            W::PROTOCOL
        )));
    }
    let unsupported = |feature| {
        Err(LoadError::Unsupported {
            protocol: W::PROTOCOL,
            what: feature,
        })
    };
    if scenario.mqtt.is_some() && W::PROTOCOL != Protocol::Mqtt {
        return Err(LoadError::Settings(format!(
            "the scenario is for MQTT, but the server speaks {}. Use mqtt://HOST, or start a server such as trunkline-mqtt",
            W::PROTOCOL
        )));
    }
    match (&scenario.jetstream, W::PROTOCOL) {
        (None, _) | (_, Protocol::Nats) => {}
        (Some(_), Protocol::Mqtt) => return unsupported("streams"),
        (Some(jetstream), Protocol::Resp) if jetstream.work != Work::Publish => {
            return unsupported("JetStream consumers or buckets");
        }
        // The stream's Redis key could be one of the user's, and would be deleted after the run.
        (Some(_), Protocol::Resp) if !scenario.subjects.names.is_empty() => {
            return unsupported("streams for a fixed subject");
        }
        (Some(_), Protocol::Resp) => {}
    }
    let is_nats = |server: &Target| server.protocol == Protocol::Nats;
    if !target.peers.is_empty() && !target.servers().all(is_nats) {
        return Err(LoadError::Settings(
            "only NATS servers can be benchmarked as a cluster. Specify one server".to_owned(),
        ));
    }
    match (scenario.exchange, scenario.sharing) {
        (Exchange::Request { .. }, _) if !W::HAS_REQUESTS => unsupported("requests"),
        (_, Sharing::Groups(_)) if !W::HAS_QUEUE_GROUPS => unsupported("queue groups"),
        _ if scenario.has_headers() && !W::HAS_HEADERS => unsupported("NATS headers"),
        _ if scenario.reply_share > 0.0 && !W::HAS_REQUESTS => unsupported("reply subjects"),
        _ => Ok(()),
    }
}

/// Checks that publishers and subscribers can run in separate processes, if `--role` is set.
pub(super) fn check_role(scenario: &Scenario, settings: &Settings) -> Result<(), LoadError> {
    let problem = match settings.role {
        None => return Ok(()),
        Some(_) if settings.start_at.is_none() => "--role needs --start-at",
        Some(_) if scenario.publishers == 0 || scenario.subscribers == 0 => {
            "--role needs a scenario with both publishers and subscribers"
        }
        Some(_) if matches!(scenario.length, Length::Messages(_)) => {
            "--role needs --duration instead of --messages, so that the subscribers know when to stop"
        }
        Some(_) if scenario.slow.is_some() => "--role does not work with slow subscribers",
        Some(_) => return Ok(()),
    };
    Err(LoadError::Settings(problem.to_owned()))
}

/// Opens one connection and returns the server's greeting. This surfaces connection errors before
/// the load begins.
pub(super) fn fetch_greeting<W: Wire>(target: &Target) -> Result<Greeting, LoadError> {
    let mut poll = Poll::new().map_err(system_error("create an epoll instance"))?;
    let spec = ConnectionSpec::auxiliary("greeting", Arc::default());
    let never_stop = AtomicBool::new(false);
    let opened = connect::open_all::<W>(&mut poll, target, &[spec], &never_stop)?;
    Ok(opened
        .and_then(|opened| opened.greeting)
        .unwrap_or_default())
}

pub(super) fn check_payloads(
    scenario: &Scenario,
    target: &Target,
    greeting: &Greeting,
) -> Result<(), LoadError> {
    let header_bytes = u64::from(scenario.has_headers()) * HEADER_BYTES_MAX;
    let bytes = u64::from(scenario.size.max_bytes()) + header_bytes;
    match greeting.payload_bytes_max {
        Some(bytes_max) if bytes > bytes_max => Err(LoadError::PayloadTooLong {
            address: target.address.clone(),
            bytes,
            bytes_max,
        }),
        _ => Ok(()),
    }
}

/// Looks for an existing stream on the subjects that the user has chosen. Fails if the scenario
/// needs those subjects for its own streams, or would fill that stream without the user's consent.
/// Otherwise returns a warning.
pub(super) fn check_existing_streams(
    scenario: &Scenario,
    target: &Target,
    names: &SubjectNames,
    settings: &Settings,
) -> Result<Option<String>, LoadError> {
    if target.protocol != Protocol::Nats {
        return Ok(None);
    }
    // The keys of a bucket are below `$KV`, whatever their prefix.
    if let Some(jetstream) = &scenario.jetstream
        && matches!(jetstream.work, Work::Put | Work::Get)
    {
        return Ok(None);
    }

    // A stream in the server's own domain gets the messages too.
    let subjects = chosen_subjects(scenario, names);
    let mut overlap = find_overlap(target, &subjects);
    if overlap.is_none() && target.api_prefix != API_PREFIX {
        let local = Target {
            api_prefix: API_PREFIX.to_owned(),
            ..target.clone()
        };
        overlap = find_overlap(&local, &subjects);
    }
    let Some(overlap) = overlap else {
        return Ok(None);
    };

    match scenario.jetstream {
        None if settings.may_fill_streams => Ok(Some(format!(
            "{overlap}, so its consumers may get this run's messages"
        ))),
        None => Err(LoadError::Settings(format!(
            "{overlap}, so the run would fill it. Choose other subjects, or add \
             --fill-existing-stream"
        ))),
        Some(_) => Err(LoadError::Settings(format!(
            "{overlap}, so the run cannot create its own. Choose another --prefix or --subject"
        ))),
    }
}

/// Returns the subjects that depend on `--subject`, `--prefix` or `--inbox-prefix`.
fn chosen_subjects(scenario: &Scenario, names: &SubjectNames) -> Vec<String> {
    let chosen = &scenario.subjects;
    let mut subjects = chosen.names.clone();
    if subjects.is_empty() && !chosen.prefix.is_empty() {
        subjects = names.generated_subjects();
    }

    let has_replies = scenario.exchange != Exchange::Publish && scenario.jetstream.is_none();
    if has_replies && chosen.inbox_prefix != INBOX_PREFIX {
        subjects.push(format!("{}.>", chosen.inbox_prefix));
    }
    subjects
}

/// Describes the first stream that stores messages on any of the subjects. Returns `None` also if
/// the lookup fails, because JetStream is off or the user may not use its API.
fn find_overlap(target: &Target, subjects: &[String]) -> Option<String> {
    if subjects.is_empty() {
        return None;
    }

    let mut api = Api::open(target).ok()?.with_timeout(STREAM_LOOKUP_TIMEOUT);
    for subject in subjects {
        let request = json!({ "subject": subject });
        let response = api.request("STREAM.NAMES", &request).ok()?;
        if let Some(stream) = response["streams"][0].as_str() {
            return Some(format!(
                "the existing stream {stream:?} stores messages on {subject}"
            ));
        }
    }
    None
}

/// Raises the soft file descriptor limit to the hard limit, if the soft limit is below
/// `connections + extra`.
pub(crate) fn raise_file_limit(connections: u64, extra: u64) -> Result<(), LoadError> {
    let limit = getrlimit(Resource::Nofile);
    let required = connections + extra;
    if limit.current.is_none_or(|current| current >= required) {
        return Ok(());
    }
    if let Some(allowed) = limit.maximum.filter(|maximum| *maximum < required) {
        return Err(LoadError::TooManyConnections {
            required: connections,
            allowed: allowed.saturating_sub(extra),
        });
    }
    let raised = Rlimit {
        current: limit.maximum,
        maximum: limit.maximum,
    };
    setrlimit(Resource::Nofile, raised).map_err(|error| LoadError::System {
        what: "open more files",
        source: error.into(),
    })
}

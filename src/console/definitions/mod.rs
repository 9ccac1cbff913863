//! `/dashboard/definitions`: a dry run of stream and consumer configurations.
//!
//! The console calls this before saving a user's JSON, so that its preview and warnings come from
//! the JetStream API's own parser, defaults and validation.
//!
//! Console endpoints accept no request body. The query parameter `packed` therefore holds a JSON
//! array of [`DefinitionRequest`]s, zlib-compressed and base64url-encoded. The response has one
//! [`DefinitionResult`] for each.
//!
//! Invariant: the endpoint needs no login, so it must not consult any account, stream or limit. A
//! response depends only on the request, and on whether the server rejects unknown keys.
//!
//! Definitions travel in the URL, so they may appear in a proxy's access log. A definition and the
//! configuration that it replaces may together take about 44 KiB when compressed. A proxy that
//! limits URLs to 8 KiB, as nginx does by default, lowers that to about 6 KiB. A larger definition
//! needs a NATS client.
//!
//! | file | contents |
//! |---|---|
//! | `outcome` | the configuration that the server would store |
//! | `diagnostics` | the keys that the server's parser rejects or ignores |
//! | `durations` | the durations that were probably meant in another unit |

mod diagnostics;
mod durations;
mod outcome;

use data_encoding::BASE64URL_NOPAD;
use flate2::read::ZlibDecoder;
use futures_lite::future::yield_now;
use outcome::Definition;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeSet;
use std::io::Read;
use trunkline_jetstream::config::{ConsumerLimits, StreamConfig};
use trunkline_jetstream::consumer::config::ConsumerConfig;
use trunkline_jetstream::json::{self, UnknownFields};
use trunkline_monitor::context::MonitorContext;
use trunkline_monitor::query::Query;
use trunkline_monitor::reply::{JSON, Rejection, Reply};

/// The limits of one request. The client, `web/jetstream.js`, stays within them. `BYTES_MAX`
/// applies after decompression. It has space for an update whose old and new configurations both
/// have the largest allowed metadata.
const DEFINITIONS_MAX: usize = 200;
const BYTES_MAX: usize = 512 * 1024;

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Kind {
    Stream,
    Consumer,
}

/// One configuration to check. Configurations are embedded as JSON strings, so that a malformed one
/// does not affect the others.
#[derive(Debug, Deserialize)]
struct DefinitionRequest {
    kind: Kind,
    config: String,
    /// The configuration that `config` would replace.
    existing: Option<String>,
    /// For a consumer, the limits of its stream.
    #[serde(default)]
    consumer_limits: ConsumerLimits,
}

#[derive(Debug, Default, Serialize)]
struct DefinitionResult {
    /// The configuration with defaults applied, or as given if validation rejects it. `None` if it
    /// cannot be parsed.
    #[serde(skip_serializing_if = "Option::is_none")]
    config: Option<Value>,
    /// The reason why the server would reject the configuration.
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    /// Warnings about settings that are accepted but probably unintended.
    hints: Vec<String>,
    /// The differences from the existing configuration.
    differences: Vec<Difference>,
}

/// A changed setting. An unset value is `null`.
#[derive(Debug, Serialize)]
struct Difference {
    key: String,
    now: Value,
    wanted: Value,
}

pub(crate) async fn definitions(
    context: &MonitorContext,
    query: &Query,
) -> Result<Reply, Rejection> {
    let unknown = match &context.server_state.options.jetstream {
        Some(options) if !options.strict => UnknownFields::Ignore,
        _ => UnknownFields::Reject,
    };

    let mut results = Vec::new();
    for request in decode_requests(query.text("packed")).map_err(Rejection::BadRequest)? {
        let result = match request.kind {
            Kind::Stream => check_definition::<StreamConfig>(&request, unknown),
            Kind::Consumer => check_definition::<ConsumerConfig>(&request, unknown),
        };
        results.push(result.unwrap_or_else(|error| DefinitionResult {
            error: Some(error),
            ..DefinitionResult::default()
        }));
        // Yield, because health checks run on this thread too.
        yield_now().await;
    }
    Ok(Reply::page(JSON, json::write(&results)))
}

fn decode_requests(packed: &str) -> Result<Vec<DefinitionRequest>, String> {
    let compressed = (BASE64URL_NOPAD.decode(packed.as_bytes()))
        .map_err(|error| format!("packed is not base64 for URLs: {error}"))?;

    let mut text = Vec::new();
    (ZlibDecoder::new(&compressed[..]).take(BYTES_MAX as u64 + 1))
        .read_to_end(&mut text)
        .map_err(|error| format!("packed is not compressed with zlib: {error}"))?;
    if text.len() > BYTES_MAX {
        return Err(format!("packed has more than {BYTES_MAX} bytes"));
    }

    let requests: Vec<DefinitionRequest> = serde_json::from_slice(&text)
        .map_err(|error| format!("packed is not a list of definitions: {error}"))?;
    if requests.len() > DEFINITIONS_MAX {
        return Err(format!(
            "packed has more than {DEFINITIONS_MAX} definitions"
        ));
    }
    Ok(requests)
}

/// Checks one configuration.
///
/// # Errors
/// If a configuration cannot be parsed.
fn check_definition<T: Definition>(
    request: &DefinitionRequest,
    unknown: UnknownFields,
) -> Result<DefinitionResult, String> {
    let (parsed, mut hints) = diagnostics::read::<T>(&request.config, unknown)?;
    let existing = (request.existing.as_ref())
        .map(|text| T::read(text.as_bytes(), UnknownFields::Ignore))
        .transpose()?;

    hints.extend(parsed.warning());
    let (config, error) = match parsed.effective_config(existing.as_ref(), request.consumer_limits)
    {
        Ok(stored) => (stored.settings(), None),
        Err(error) => (parsed.settings(), Some(error.description.into_owned())),
    };
    hints.extend(durations::hints(&config));

    let differences = existing.map(|old| differences(&old.settings(), &config));
    Ok(DefinitionResult {
        config: Some(config),
        error,
        hints,
        differences: differences.unwrap_or_default(),
    })
}

fn differences(current: &Value, proposed: &Value) -> Vec<Difference> {
    let objects = [current, proposed].into_iter().filter_map(Value::as_object);
    let keys: BTreeSet<&String> = objects.flat_map(serde_json::Map::keys).collect();
    keys.into_iter()
        .filter(|key| current[key] != proposed[key])
        .map(|key| Difference {
            key: key.clone(),
            now: current[key].clone(),
            wanted: proposed[key].clone(),
        })
        .collect()
}

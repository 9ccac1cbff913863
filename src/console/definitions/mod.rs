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
//! | file | contents |
//! |---|---|
//! | `outcome` | the configuration that the server would store |
//! | `diagnostics` | the keys that the server's parser rejects or ignores |

mod mistakes;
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
use trunkline_monitor::reply::{JSON, Refusal, Reply};

/// The limits of one request. The client, `web/jetstream.js`, stays within them. `BYTES_MAX`
/// applies after decompression. It has space for an update whose old and new configurations both
/// have the largest allowed metadata.
const QUESTIONS_MAX: usize = 200;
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

pub(crate) async fn definitions(context: &MonitorContext, query: &Query) -> Result<Reply, Refusal> {
    let unknown = match &context.server_state.options.jetstream {
        Some(options) if !options.strict => UnknownFields::Ignore,
        _ => UnknownFields::Refuse,
    };
    let mut readings = Vec::new();
    for question in unpack(query.text("packed")).map_err(Refusal::Bad)? {
        let reading = match question.kind {
            Kind::Stream => read::<StreamConfig>(&question, unknown),
            Kind::Consumer => read::<ConsumerConfig>(&question, unknown),
        };
        readings.push(reading.unwrap_or_else(|error| DefinitionResult {
            error: Some(error),
            ..DefinitionResult::default()
        }));
        // Yield, because health checks run on this thread too.
        yield_now().await;
    }
    Ok(Reply::page(JSON, json::write(&readings)))
}

fn unpack(packed: &str) -> Result<Vec<DefinitionRequest>, String> {
    let compressed = (BASE64URL_NOPAD.decode(packed.as_bytes()))
        .map_err(|error| format!("packed is not base64 for URLs: {error}"))?;
    let mut text = Vec::new();
    (ZlibDecoder::new(&compressed[..]).take(BYTES_MAX as u64 + 1))
        .read_to_end(&mut text)
        .map_err(|error| format!("packed is not compressed with zlib: {error}"))?;
    if text.len() > BYTES_MAX {
        return Err(format!("packed has more than {BYTES_MAX} bytes"));
    }
    let questions: Vec<DefinitionRequest> = serde_json::from_slice(&text)
        .map_err(|error| format!("packed is not a list of definitions: {error}"))?;
    if questions.len() > QUESTIONS_MAX {
        return Err(format!("packed has more than {QUESTIONS_MAX} definitions"));
    }
    Ok(questions)
}

/// Checks one configuration.
///
/// # Errors
/// If a configuration cannot be parsed.
fn read<T: Definition>(
    question: &DefinitionRequest,
    unknown: UnknownFields,
) -> Result<DefinitionResult, String> {
    let (given, mut hints) = mistakes::read::<T>(&question.config, unknown)?;
    let existing = (question.existing.as_ref())
        .map(|text| T::read(text.as_bytes(), UnknownFields::Ignore))
        .transpose()?;
    hints.extend(given.warning());
    let (config, error) = match given.stored(existing.as_ref(), question.consumer_limits) {
        Ok(stored) => (stored.settings(), None),
        Err(error) => (given.settings(), Some(error.description.into_owned())),
    };
    let differences = existing.map(|it| differences(&it.settings(), &config));
    Ok(DefinitionResult {
        config: Some(config),
        error,
        hints,
        differences: differences.unwrap_or_default(),
    })
}

fn differences(now: &Value, wanted: &Value) -> Vec<Difference> {
    let both = [now, wanted].into_iter().filter_map(Value::as_object);
    let keys: BTreeSet<&String> = both.flat_map(serde_json::Map::keys).collect();
    let changed = keys.into_iter().filter(|key| now[key] != wanted[key]);
    let difference = |key: &String| Difference {
        key: key.clone(),
        now: now[key].clone(),
        wanted: wanted[key].clone(),
    };
    changed.map(difference).collect()
}

//! `/dashboard/definitions`: what the server would make of configurations of streams and consumers.
//!
//! The page asks before it saves a user's JSON, so that its preview and its warnings come from the
//! reader, the defaults and the checks of the JetStream API.
//!
//! The console's pages take no request body. So the argument `packed` has a JSON array of
//! [`Question`]s, compressed with zlib, in base64 for URLs. The answer has a [`Reading`] for each.
//!
//! Invariant: it needs no login, so it looks at no account, stream or limit. An answer depends only
//! on its question, and on whether the server refuses unknown keys.
//!
//! | file | what |
//! |---|---|
//! | `outcome` | the configuration that the server would store |
//! | `mistakes` | the keys that the server's reader refuses or passes over |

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

/// The limits of one request, which `web/jetstream.js` keeps. The bytes are counted unpacked, and
/// have room for the largest metadata before and after an update.
const QUESTIONS_MAX: usize = 200;
const BYTES_MAX: usize = 512 * 1024;

#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Kind {
    Stream,
    Consumer,
}

/// The configurations are JSON texts, so that one that cannot be parsed spoils no other.
#[derive(Debug, Deserialize)]
struct Question {
    kind: Kind,
    config: String,
    /// The configuration that `config` would replace.
    existing: Option<String>,
    /// Those of a consumer's stream.
    #[serde(default)]
    consumer_limits: ConsumerLimits,
}

#[derive(Debug, Default, Serialize)]
struct Reading {
    /// With its defaults, or without them if a check refuses it. `None` if it cannot be read.
    #[serde(skip_serializing_if = "Option::is_none")]
    config: Option<Value>,
    /// Why the server would refuse it.
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
    /// Sentences about what the server takes, but is probably not meant.
    hints: Vec<String>,
    /// From the existing configuration.
    differences: Vec<Difference>,
}

/// A setting that is not set is `null`.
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
        readings.push(reading.unwrap_or_else(|error| Reading {
            error: Some(error),
            ..Reading::default()
        }));
        // Health checks share this thread.
        yield_now().await;
    }
    Ok(Reply::page(JSON, json::write(&readings)))
}

fn unpack(packed: &str) -> Result<Vec<Question>, String> {
    let compressed = (BASE64URL_NOPAD.decode(packed.as_bytes()))
        .map_err(|error| format!("packed is not base64 for URLs: {error}"))?;
    let mut text = Vec::new();
    (ZlibDecoder::new(&compressed[..]).take(BYTES_MAX as u64 + 1))
        .read_to_end(&mut text)
        .map_err(|error| format!("packed is not compressed with zlib: {error}"))?;
    if text.len() > BYTES_MAX {
        return Err(format!("packed has more than {BYTES_MAX} bytes"));
    }
    let questions: Vec<Question> = serde_json::from_slice(&text)
        .map_err(|error| format!("packed is no list of definitions: {error}"))?;
    if questions.len() > QUESTIONS_MAX {
        return Err(format!("packed has more than {QUESTIONS_MAX} definitions"));
    }
    Ok(questions)
}

/// # Errors
/// Why a configuration cannot be read.
fn read<T: Definition>(question: &Question, unknown: UnknownFields) -> Result<Reading, String> {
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
    Ok(Reading {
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

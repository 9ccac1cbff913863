//! The `meta.inf` file of a stream or consumer: its configuration as JSON, plus `Created` and, for
//! a consumer, `Name`. `meta.sum` holds the file's checksum in hex.
//!
//! A configuration is validated like one from a request. Unknown fields are rejected, because they
//! may be settings of a newer nats-server.

use super::Checksum;
use crate::config::{self, AccountLimits, ServerLimits, Storage, StreamConfig};
use crate::config_readers::ReadConfig;
use crate::consumer_config::{self as consumer, ConfigContext, ConsumerConfig};
use crate::errors::ApiError;
use crate::json::{self, Time, UnknownFields};
use crate::portable::{PortableConsumer, PortableStream};
use data_encoding::HEXLOWER;
use serde::Serialize;
use serde_json::{Map, Value};

#[derive(Serialize)]
struct Meta<'a, T> {
    #[serde(rename = "Created")]
    created: Time,
    #[serde(rename = "Name", skip_serializing_if = "Option::is_none")]
    name: Option<&'a str>,
    #[serde(flatten)]
    config: &'a T,
}

/// Returns the contents of `meta.sum`. `owner` is `STREAM` or `STREAM/CONSUMER`.
pub fn checksum_hex(owner: &str, file: &[u8]) -> String {
    HEXLOWER.encode(&Checksum::from_name(owner).compute(&[file]))
}

/// Parses the configuration of the stream in directory `name`, and adapts it to a single server.
/// Each adaptation is described in `notes`.
///
/// # Errors
/// Returns the reason if this server cannot host the stream.
pub fn read_stream(
    name: &str,
    file: &[u8],
    notes: &mut Vec<String>,
) -> Result<PortableStream, String> {
    let (mut config, created): (StreamConfig, _) = read(file)?;
    if config.name != name || config.storage != Storage::File {
        return Err("its configuration belongs to another stream".to_owned());
    }

    if config.num_replicas > 1 {
        notes.push(format!(
            "it had {} replicas, and has one now. A cluster adopts it: scale it up there. \
             Consumers with fewer replicas may be on other servers only: compare their number",
            config.num_replicas
        ));
        config.num_replicas = 1;
        config.placement = None;
    }
    let config = config::check(config, &AccountLimits::default(), &ServerLimits::default());
    Ok(PortableStream::new(config.map_err(error_text)?, created))
}

/// Parses the configuration of the consumer in directory `name`.
///
/// # Errors
/// Returns the reason if this server cannot host the consumer.
pub fn read_consumer(
    name: &str,
    file: &[u8],
    stream: &StreamConfig,
) -> Result<PortableConsumer, String> {
    let (mut config, created): (ConsumerConfig, _) = read(file)?;
    let is_mismatch = [&config.name, &config.durable]
        .iter()
        .any(|field| !field.is_empty() && *field != name);
    if !config::is_asset_name(name) || is_mismatch {
        return Err("its configuration belongs to another consumer".to_owned());
    }
    name.clone_into(&mut config.name);
    if config.num_replicas > 1 {
        // 0 means as many replicas as the stream.
        config.num_replicas = 0;
    }
    new_consumer(config, created, stream)
}

/// Builds a consumer, with the same defaults and validation as a create request.
pub fn new_consumer(
    mut config: ConsumerConfig,
    created: Time,
    stream: &StreamConfig,
) -> Result<PortableConsumer, String> {
    let context = ConfigContext {
        stream,
        account: &AccountLimits::default(),
        max_ack_pending: 0,
        max_request_batch: 0,
    };
    // `false`: not pedantic.
    consumer::fill_defaults(&mut config, &context, false).map_err(error_text)?;
    consumer::check(&config, &context).map_err(error_text)?;
    Ok(PortableConsumer {
        config,
        created,
        progress: None,
    })
}

pub fn write_stream(stream: &PortableStream) -> Vec<u8> {
    json::write(&Meta {
        created: stream.created,
        name: None,
        config: &stream.config,
    })
}

pub fn write_consumer(name: &str, consumer: &PortableConsumer) -> Vec<u8> {
    json::write(&Meta {
        created: consumer.created,
        name: Some(name),
        config: &consumer.config,
    })
}

/// Parses a `meta.inf` into its unvalidated configuration and its creation time.
///
/// # Errors
/// Returns a description of the parse error.
pub fn read<T: ReadConfig>(file: &[u8]) -> Result<(T, Time), String> {
    let parse_error = |reason: String| format!("its configuration cannot be read: {reason}");
    let fields = serde_json::from_slice::<Map<String, Value>>(file);
    let mut fields = fields.map_err(|error| parse_error(error.to_string()))?;
    fields.remove("Name");
    let created = fields.remove("Created").unwrap_or_default();
    let created =
        serde_json::from_value(created).map_err(|error| parse_error(error.to_string()))?;
    let config = T::read(&json::write(&fields), UnknownFields::Reject).map_err(parse_error)?;
    Ok((config, created))
}

fn error_text(error: ApiError) -> String {
    error.description.into_owned()
}

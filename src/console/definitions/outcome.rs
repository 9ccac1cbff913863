//! Computes the configuration that the server would store, using the JetStream API's defaults and
//! validation.
//!
//! Some defaults depend on limits or on other streams, which this endpoint must not reveal. If a
//! definition omits such a setting, an update keeps the existing value, and a new stream or
//! consumer leaves it unset. The console saves the result, so the server stores exactly what the
//! preview shows.
//!
//! Such settings are `duplicate_window`, `max_ack_pending` and `max_batch`. Other omitted settings
//! get their defaults, even in an update. Limits, and conflicts with other streams, are checked
//! only when the definition is saved.

use serde::Serialize;
use serde_json::Value;
use trunkline_jetstream::config::extensions::{CONSUMER_EXTENSIONS, Metadata, STREAM_EXTENSIONS};
use trunkline_jetstream::config::{
    self as streams, AccountLimits, ConsumerLimits, ServerLimits, StreamConfig,
};
use trunkline_jetstream::config_readers::ReadConfig;
use trunkline_jetstream::consumer::config::{self as consumers, ConfigContext, ConsumerConfig};
use trunkline_jetstream::errors::ApiError;
use trunkline_jetstream::json::Nanos;

/// The configuration of a stream or of a consumer.
pub(super) trait Definition: ReadConfig + Serialize {
    /// The configuration that the server would store in place of `existing`. `limits` are those of
    /// a consumer's stream.
    fn effective_config(
        &self,
        existing: Option<&Self>,
        limits: ConsumerLimits,
    ) -> Result<Self, ApiError>;

    /// A warning about metadata that probably does not have the intended effect.
    fn warning(&self) -> Option<String>;

    /// The user's settings as JSON, without server-added metadata, and without a pause, which is
    /// state rather than configuration.
    fn settings(&self) -> Value;
}

impl Definition for StreamConfig {
    fn effective_config(
        &self,
        existing: Option<&Self>,
        _: ConsumerLimits,
    ) -> Result<Self, ApiError> {
        let account = AccountLimits::default();
        let server = ServerLimits::default();
        let mut config = streams::check(self.clone(), &account, &server)?;
        if self.duplicate_window == Nanos::ZERO {
            let existing_window = existing.map_or(Nanos::ZERO, |old| old.duplicate_window);
            config.duplicate_window = match config.max_age {
                Nanos::ZERO => existing_window,
                age => existing_window.min(age),
            };
        }

        let Some(existing) = existing else {
            return streams::check_extension_values(None, &config).map(|()| config);
        };
        // A mirror inherits `mirror_direct` from an origin in the same account. This endpoint
        // cannot see the origin, so keep the existing value.
        if (config.mirror.as_ref()).is_some_and(|origin| origin.external.is_none()) {
            config.mirror_direct = existing.mirror_direct;
        }
        streams::update(existing, config)
    }

    fn warning(&self) -> Option<String> {
        let text = STREAM_EXTENSIONS.warning(&user_metadata(&self.metadata))?;
        Some(to_sentence(&text))
    }

    fn settings(&self) -> Value {
        let user_config = StreamConfig {
            metadata: user_metadata(&self.metadata),
            ..self.clone()
        };
        serde_json::to_value(user_config).unwrap_or_default()
    }
}

impl Definition for ConsumerConfig {
    fn effective_config(
        &self,
        existing: Option<&Self>,
        limits: ConsumerLimits,
    ) -> Result<Self, ApiError> {
        let mut config = self.clone();
        if config.name.is_empty() {
            config.name.clone_from(&config.durable);
        }

        let mut stream = StreamConfig {
            consumer_limits: limits,
            num_replicas: config.num_replicas,
            ..StreamConfig::default()
        };
        let account = AccountLimits::default();
        consumers::fill_defaults(&mut config, &consumer_context(&stream, &account), false)?;
        if self.max_ack_pending == 0 {
            config.max_ack_pending = existing.map_or(0, |old| old.max_ack_pending);
        }
        if self.max_batch == 0 {
            config.max_batch = existing.map_or(0, |old| old.max_batch);
        }

        // Validate without the stream's current consumer limits. The user may be importing several
        // definitions, one of which changes those limits first.
        stream.consumer_limits = ConsumerLimits::default();
        consumers::check(&config, &consumer_context(&stream, &account))?;
        if let Some(existing) = existing {
            consumers::update(existing, &config, false)?;
        }
        Ok(config)
    }

    fn warning(&self) -> Option<String> {
        let text = CONSUMER_EXTENSIONS.warning(&user_metadata(&self.metadata))?;
        Some(to_sentence(&text))
    }

    fn settings(&self) -> Value {
        let user_config = ConsumerConfig {
            metadata: user_metadata(&self.metadata),
            pause_until: None,
            ..self.clone()
        };
        serde_json::to_value(user_config).unwrap_or_default()
    }
}

fn consumer_context<'a>(stream: &'a StreamConfig, account: &'a AccountLimits) -> ConfigContext<'a> {
    ConfigContext {
        stream,
        account,
        max_ack_pending: 0,
        max_request_batch: 0,
    }
}

fn user_metadata(metadata: &Metadata) -> Metadata {
    let mut filtered = metadata.clone();
    filtered.retain(|key, _| !key.starts_with("_nats."));
    filtered
}

/// Turns a server warning into a sentence. The warning starts with a verb, and may end with a
/// question mark.
fn to_sentence(warning: &str) -> String {
    let end = if warning.ends_with('?') { "" } else { "." };
    format!("It {warning}{end}")
}

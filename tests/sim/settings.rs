//! The settings of the simulator's shards.

use super::geography;
use super::knobs::Knobs;
use std::sync::Arc;
use std::time::Duration;
use trunkline::auth::NonceKey;
use trunkline::base::ids::AccountId;
use trunkline::config::{Jetstream, Options};
use trunkline::model::JetstreamLimits;
use trunkline::protocol::info::ServerInfo;
use trunkline::session::settings::Settings;

pub(crate) const PAYLOAD_MAX: usize = 16 * 1024;

/// A server with nats-server's defaults.
pub(crate) fn plain_settings() -> Settings {
    settings_of(&Options::default())
}

pub(crate) fn settings_of(options: &Options) -> Settings {
    let info = ServerInfo::new(options, "SIM");
    Settings::new(options, info, NonceKey::new([0; 32])).expect("valid accounts")
}

/// The same with JetStream.
pub(crate) fn settings_with_streams(max_cache: u64) -> Settings {
    settings_of(&options_with_streams(max_cache))
}

pub(crate) fn options_with_streams(max_cache: u64) -> Options {
    let mut options = Options {
        jetstream: Some(Jetstream {
            max_cache: Some(max_cache),
            ..Jetstream::default()
        }),
        ..Options::default()
    };
    options.accounts[AccountId::GLOBAL.index()].jetstream = Some(JetstreamLimits::default());
    options
}

pub(crate) fn settings(knobs: &Knobs) -> Settings {
    let settings = if knobs.has_accounts {
        settings_of(&geography::options())
    } else {
        plain_settings()
    };
    adjusted(settings, knobs)
}

/// The settings, with the limits of the run.
pub(crate) fn adjusted(mut settings: Settings, knobs: &Knobs) -> Settings {
    settings.payload_max = PAYLOAD_MAX;
    settings.outbox.pending = knobs.pending_max;
    if knobs.is_slow {
        Arc::make_mut(&mut settings.options).write_deadline = Duration::from_millis(200);
    }
    settings
}

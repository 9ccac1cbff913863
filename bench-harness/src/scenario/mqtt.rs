//! The MQTT settings of a scenario.

use crate::wire::mqtt::Options;
use clap::ValueEnum;
use serde::{Deserialize, Serialize};
use std::fmt;

/// MQTT settings, which apply to both publishers and subscribers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Mqtt {
    pub version: Version,
    /// The quality of service, 0 to 2.
    pub qos: u8,
    pub session: Session,
    /// Maximum number of unacknowledged publishes per publisher, with QoS 1 or 2.
    pub window: u32,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
pub enum Version {
    #[serde(rename = "3.1.1")]
    #[value(name = "3.1.1")]
    V3,
    #[serde(rename = "5")]
    #[value(name = "5")]
    V5,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum Session {
    Clean,
    Persistent,
}

impl Mqtt {
    /// The options of one connection.
    pub(crate) fn options(self, client_id: String) -> Options {
        Options {
            client_id,
            is_version_5: self.version == Version::V5,
            qos: self.qos,
            is_persistent: self.session == Session::Persistent,
            ..Options::default()
        }
    }
}

/// Formats as in `MQTT 5, QoS 1, window 256, persistent`.
impl fmt::Display for Mqtt {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let version = match self.version {
            Version::V3 => "3.1.1",
            Version::V5 => "5",
        };
        write!(formatter, "MQTT {version}, QoS {}", self.qos)?;
        if self.qos > 0 {
            write!(formatter, ", window {}", self.window)?;
        }
        match self.session {
            Session::Clean => Ok(()),
            Session::Persistent => formatter.write_str(", persistent"),
        }
    }
}

impl Default for Mqtt {
    fn default() -> Mqtt {
        Mqtt {
            version: Version::V3,
            qos: 0,
            session: Session::Clean,
            window: 1,
        }
    }
}

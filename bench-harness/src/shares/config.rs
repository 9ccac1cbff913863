//! The configuration files for the servers of a load. Trunkline and nats-server both read them.
//!
//! All servers dial the first one, and learn the others from it.

use super::loads::{ACCOUNTS, Load};
use std::str::FromStr;

/// The blocks that a user can add settings to. `server` is the top level of the file.
const BLOCKS: [&str; 7] = [
    "server",
    "jetstream",
    "cluster",
    "gateway",
    "leafnodes",
    "mqtt",
    "tls",
];

const SESSION_STORES_MAX: u8 = 32;

/// Extra user settings for one block, written as `[SERVER:]BLOCK=SETTINGS`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExtraConfig {
    /// `None` applies to all kinds of servers.
    pub server: Option<String>,
    block: String,
    settings: String,
}

impl FromStr for ExtraConfig {
    type Err = String;

    fn from_str(text: &str) -> Result<ExtraConfig, String> {
        let (target, settings) = text
            .split_once('=')
            .ok_or("expected BLOCK=SETTINGS, as in cluster=\"pool_size: 8\"")?;
        let (server, block) = match target.split_once(':') {
            Some((server, block)) => (Some(server.to_owned()), block),
            None => (None, target),
        };
        if !BLOCKS.contains(&block) {
            return Err(format!("the block must be one of {}", BLOCKS.join(", ")));
        }
        Ok(ExtraConfig {
            server,
            block: block.to_owned(),
            settings: settings.to_owned(),
        })
    }
}

/// Generates the configuration files for one kind of server under one load.
#[derive(Debug)]
pub(super) struct ConfigFiles<'a> {
    pub(super) load: Load,
    /// The name in the table of servers.
    pub(super) server: &'a str,
    pub(super) shards: u8,
    /// Whether the server supports `session_stores`.
    pub(super) has_session_stores: bool,
    /// Each server's port for links or for MQTT.
    pub(super) ports: &'a [u16],
    pub(super) extra_configs: &'a [ExtraConfig],
}

impl ConfigFiles<'_> {
    /// Returns the configuration of the server at `position`, with the server table's placeholders
    /// left in.
    pub(super) fn text(&self, position: usize) -> String {
        let name = format!("bench-{position}");
        let listen = format!("listen: \"127.0.0.1:{}\"", self.ports[position]);
        let first_url = format!("\"nats://127.0.0.1:{}\"", self.ports[0]);
        let jetstream_block = || self.block("jetstream", "store_dir: \"{directory}\"");
        let blocks = match (self.load, position) {
            (Load::Pairs, _) => String::new(),
            (Load::Streams, _) => jetstream_block(),
            (Load::LeavesToClients | Load::ClientsToLeaves | Load::LeavesToLeaves, _) => {
                self.block("leafnodes", &listen)
            }
            (Load::RouteAccounts | Load::RoutePeers, 0) => {
                self.block("cluster", &format!("name: bench, {listen}"))
            }
            (Load::RouteAccounts | Load::RoutePeers, _) => self.block(
                "cluster",
                &format!("name: bench, {listen}, routes: [{first_url}]"),
            ),
            (Load::GatewayAccounts | Load::GatewayPeers, 0) => {
                self.block("gateway", &format!("name: {name}, {listen}"))
            }
            (Load::GatewayAccounts | Load::GatewayPeers, _) => {
                let dial = format!("gateways: [{{ name: bench-0, url: {first_url} }}]");
                self.block("gateway", &format!("name: {name}, {listen}, {dial}"))
            }
            (Load::MqttPersistent, _) if self.has_session_stores => {
                let stores = self.shards.min(SESSION_STORES_MAX);
                jetstream_block()
                    + &self.block("mqtt", &format!("{listen}\nsession_stores: {stores}"))
            }
            (Load::MqttClean | Load::MqttPersistent, _) => {
                jetstream_block() + &self.block("mqtt", &listen)
            }
            (Load::TlsReconnect, _) => {
                self.block("tls", "cert_file: \"{certificate}\", key_file: \"{key}\"")
            }
        };
        let accounts = if self.load.has_accounts() {
            format!(
                "accounts {{\n{}}}\n",
                (0..ACCOUNTS).map(account_entry).collect::<String>()
            )
        } else {
            String::new()
        };
        format!(
            "\nserver_name: {name}\n{blocks}{accounts}{}",
            self.extra_settings("server")
        )
    }

    fn block(&self, name: &str, settings: &str) -> String {
        format!("{name} {{\n{settings}\n{}}}\n", self.extra_settings(name))
    }

    fn extra_settings(&self, block: &str) -> String {
        let applies = |extra: &&ExtraConfig| {
            extra.block == block
                && extra
                    .server
                    .as_deref()
                    .is_none_or(|name| name == self.server)
        };
        let line = |extra: &ExtraConfig| {
            extra.settings.replace("{shards}", &self.shards.to_string()) + "\n"
        };
        self.extra_configs
            .iter()
            .filter(applies)
            .map(line)
            .collect()
    }
}

/// Returns the name of the account's user, which is also its password.
pub(super) fn user(account_entry: usize) -> String {
    format!("user-{account_entry}")
}

fn account_entry(number: usize) -> String {
    let user = user(number);
    format!("A{number} {{ users: [{{ user: {user}, password: {user} }}] }}\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(load: Load, server: &str, position: usize, extra_configs: &[&str]) -> String {
        let extra_configs: Vec<ExtraConfig> = extra_configs
            .iter()
            .map(|extra| extra.parse().unwrap())
            .collect();
        let files = ConfigFiles {
            load,
            server,
            shards: 8,
            has_session_stores: server == "new",
            ports: &[1000, 1001],
            extra_configs: &extra_configs,
        };
        files.text(position)
    }

    #[test]
    fn an_addition_goes_into_its_block_on_its_server() {
        let extra_configs = ["new:mqtt=a: {shards}", "server=b = 1", "cluster=c: 1"];
        let new = text(Load::MqttClean, "new", 0, &extra_configs);
        assert!(
            new.ends_with("mqtt {\nlisten: \"127.0.0.1:1000\"\na: 8\n}\nb = 1\n"),
            "{new}"
        );
        assert_eq!(
            text(Load::MqttClean, "old", 0, &extra_configs),
            new.replace("a: 8\n", "")
        );
        assert!(!new.contains("c: 1"), "{new}");
    }

    #[test]
    fn persistent_devices_get_a_session_store_for_each_shard() {
        let has_stores =
            |server| text(Load::MqttPersistent, server, 0, &[]).contains("session_stores: 8");
        assert_eq!(["new", "old"].map(has_stores), [true, false]);
    }

    #[test]
    fn an_addition_needs_a_known_block() {
        assert!("pool_size: 8".parse::<ExtraConfig>().is_err());
        assert!("clutser=pool_size: 8".parse::<ExtraConfig>().is_err());
    }

    #[test]
    fn only_the_later_servers_dial() {
        for load in [Load::RouteAccounts, Load::GatewayPeers] {
            let dials =
                |position| text(load, "new", position, &[]).contains("nats://127.0.0.1:1000");
            assert_eq!([0, 1].map(dials), [false, true]);
        }
    }
}

//! Options for a running server: its address, its protocol and the user.

use super::security::Security;
use super::{Failure, failure};
use crate::load::{Address, Credentials, Protocol, Signer, Target};
use clap::ValueEnum;
use std::fs;
use std::net::{SocketAddr, ToSocketAddrs};
use std::path::{Path, PathBuf};

#[derive(Debug, clap::Args)]
#[command(next_help_heading = "The server")]
pub(super) struct Endpoint {
    /// Address of a running server: localhost:4222, nats://name:word@host, ws://host:8080, or
    /// unix:/path of a Unix socket. For a cluster, several with commas: the publishers connect to
    /// the first one, and the subscribers to the others
    #[arg(
        long,
        value_name = "ADDRESS",
        value_delimiter = ',',
        default_value = "127.0.0.1:4222"
    )]
    server: Vec<String>,
    /// Protocol [default: nats, or what the address says]
    #[arg(long, value_name = "PROTOCOL")]
    protocol: Option<Speech>,
    /// User name
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// Password of the user
    #[arg(long, value_name = "WORD")]
    password: Option<String>,
    /// Token
    #[arg(long, value_name = "TOKEN")]
    token: Option<String>,
    /// File with the seed of the user's nkey
    #[arg(long, value_name = "FILE", conflicts_with_all = ["creds", "user", "password", "token"])]
    nkey: Option<PathBuf>,
    /// Credentials file with the user's JWT and nkey
    #[arg(long, value_name = "FILE", conflicts_with_all = ["user", "password", "token"])]
    creds: Option<PathBuf>,
    #[command(flatten)]
    tls: Security,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Speech {
    Nats,
    #[value(alias = "redis")]
    Resp,
    Mqtt,
}

impl Speech {
    const SCHEMES: [(&str, Speech); 7] = [
        ("ws://", Speech::Nats),
        ("wss://", Speech::Nats),
        ("nats://", Speech::Nats),
        ("tls://", Speech::Nats),
        ("redis://", Speech::Resp),
        ("resp://", Speech::Resp),
        ("mqtt://", Speech::Mqtt),
    ];

    fn port(self) -> u16 {
        match self {
            Speech::Nats => 4222,
            Speech::Resp => 6379,
            Speech::Mqtt => 1883,
        }
    }

    fn protocol(self) -> Protocol {
        match self {
            Speech::Nats => Protocol::Nats,
            Speech::Resp => Protocol::Resp,
            Speech::Mqtt => Protocol::Mqtt,
        }
    }
}

impl Endpoint {
    pub(super) fn target(&self) -> Result<Target, Failure> {
        let servers = self.server.iter().map(|written| self.one_target(written));
        let servers = servers.collect::<Result<Vec<_>, _>>()?;
        Target::of_cluster(servers).ok_or_else(|| failure("--server names no server"))
    }

    fn one_target(&self, written: &str) -> Result<Target, Failure> {
        if let Some(path) = written.strip_prefix("unix:") {
            return self.unix_target(path);
        }
        let (is_secure, web_port) = match written.split_once("://") {
            Some(("tls", _)) => (true, None),
            Some(("ws", _)) => (false, Some(80)),
            Some(("wss", _)) => (true, Some(443)),
            _ => (false, None),
        };
        let scheme = Speech::SCHEMES
            .iter()
            .find_map(|(scheme, speech)| Some((written.strip_prefix(scheme)?, *speech)));
        let (rest, spoken) = scheme.map_or((written, None), |(rest, speech)| (rest, Some(speech)));
        let speech = self.protocol.or(spoken).unwrap_or(Speech::Nats);
        let (who, place) = match rest.rsplit_once('@') {
            Some((who, place)) => (Some(who), place),
            None => (None, rest),
        };
        Ok(Target {
            address: resolve(
                place.trim_end_matches('/'),
                web_port.unwrap_or_else(|| speech.port()),
            )?
            .into(),
            is_websocket: web_port.is_some(),
            others: Vec::new(),
            pairs: Vec::new(),
            protocol: speech.protocol(),
            credentials: self.credentials(who)?,
            tls: self.tls.wanted(is_secure, place)?,
        })
    }

    fn unix_target(&self, path: &str) -> Result<Target, Failure> {
        Ok(Target {
            address: Address::Unix(path.trim_start_matches("//").into()),
            protocol: self.protocol.unwrap_or(Speech::Nats).protocol(),
            credentials: self.credentials(None)?,
            is_websocket: false,
            others: Vec::new(),
            pairs: Vec::new(),
            // The name of a server in a certificate is that of its machine.
            tls: self.tls.wanted(false, "localhost")?,
        })
    }

    fn credentials(&self, written: Option<&str>) -> Result<Credentials, Failure> {
        let signer = match (&self.nkey, &self.creds) {
            (Some(file), _) => Some(signer(file, Signer::of_nkey)?),
            (_, Some(file)) => Some(signer(file, Signer::of_credentials)?),
            (None, None) => None,
        };
        if signer.is_some() {
            return Ok(Credentials {
                signer,
                ..Credentials::default()
            });
        }
        let (user, password) = match written.and_then(|who| who.split_once(':')) {
            Some((user, password)) => (Some(user.to_owned()), Some(password.to_owned())),
            None => (None, None),
        };
        // Without a colon, the text before the @ is a token.
        let token = written
            .filter(|who| !who.contains(':'))
            .map(ToOwned::to_owned);
        Ok(Credentials {
            user: self.user.clone().or(user),
            password: self.password.clone().or(password),
            token: self.token.clone().or(token),
            signer: None,
            is_leaf: false,
        })
    }
}

fn signer(file: &Path, read: fn(&str) -> Result<Signer, String>) -> Result<Signer, Failure> {
    let name = file.display();
    let text = fs::read_to_string(file).map_err(|error| failure(format!("{name}: {error}")))?;
    read(&text).map_err(|fault| failure(format!("{name} {fault}")))
}

fn resolve(place: &str, port: u16) -> Result<SocketAddr, Failure> {
    let has_port = place
        .rsplit_once(':')
        .is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
        && !place.ends_with(']');
    let found = if has_port {
        place.to_socket_addrs()
    } else {
        let host = place.trim_start_matches('[').trim_end_matches(']');
        (host, port).to_socket_addrs()
    };
    let mut addresses =
        found.map_err(|error| failure(format!("cannot find the server {place}: {error}")))?;
    addresses
        .next()
        .ok_or_else(|| failure(format!("the server {place} has no address")))
}

#[cfg(test)]
mod tests {
    use clap::{Args as _, Command, FromArgMatches as _};

    use super::*;

    fn target(arguments: &[&str]) -> Target {
        let command = Endpoint::augment_args(Command::new("test").no_binary_name(true));
        let matches = command.try_get_matches_from(arguments).unwrap();
        let arguments = Endpoint::from_arg_matches(&matches).unwrap();
        arguments
            .target()
            .unwrap_or_else(|failure| panic!("{}", failure.text))
    }

    #[test]
    fn the_default_is_nats_on_this_machine() {
        let target = target(&[]);
        assert_eq!(target.address.to_string(), "127.0.0.1:4222");
        assert_eq!(target.protocol, Protocol::Nats);
        assert_eq!(target.credentials, Credentials::default());
    }

    #[test]
    fn an_address_may_name_protocol_and_user() {
        let target = target(&["--server", "redis://me:secret@127.0.0.1"]);
        assert_eq!(target.address.to_string(), "127.0.0.1:6379");
        assert_eq!(target.protocol, Protocol::Resp);
        assert_eq!(target.credentials.user.as_deref(), Some("me"));
        assert_eq!(target.credentials.password.as_deref(), Some("secret"));
    }

    #[test]
    fn an_address_may_be_a_unix_socket() {
        for written in ["unix:/run/a.sock", "unix:///run/a.sock"] {
            let target = target(&["--server", written, "--user", "me"]);
            assert_eq!(target.address, Address::Unix("/run/a.sock".into()));
            assert_eq!(target.protocol, Protocol::Nats);
            assert_eq!(target.credentials.user.as_deref(), Some("me"));
        }
    }

    #[test]
    fn options_win_over_the_address() {
        let target = target(&[
            "--server",
            "nats://one@127.0.0.1:1/",
            "--token",
            "two",
            "--protocol",
            "mqtt",
        ]);
        assert_eq!(target.protocol, Protocol::Mqtt);
        assert_eq!(target.credentials.token.as_deref(), Some("two"));
        assert_eq!(target.address.to_string(), "127.0.0.1:1");
    }

    #[test]
    fn addresses_of_version_6_may_have_brackets() {
        for (written, address) in [("[::1]:9", "[::1]:9"), ("[::1]", "[::1]:4222")] {
            assert_eq!(target(&["--server", written]).address.to_string(), address);
        }
    }
}

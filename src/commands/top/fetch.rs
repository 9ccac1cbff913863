//! A thread that periodically polls a server's monitoring endpoints.
//!
//! - After an error, it retries at the next refresh.
//! - Responses are limited in time and size ([`RESPONSE_TIMEOUT`], [`RESPONSE_BYTES_MAX`]), because
//!   some other program may be listening at the address.

use super::alerts::{Alert, ListResponse};
use super::edges::Edges;
use super::request::Source;
use super::sample::{Connections, Sample, Server};
use super::state::Options;
use super::streams::Streams;
use serde::de::DeserializeOwned;
use std::io::{self, Read};
use std::path::Path;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};
use trunkline_configuration::model::ResolverTls;
use trunkline_net::https;

/// Timeout for one request.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum size of one response: enough for 100,000 connections of 1 KiB each.
const RESPONSE_BYTES_MAX: u64 = 128 << 20;

/// A sample from the server, or an error message.
type PollResult = Result<Sample, String>;

/// The handle to the polling thread.
#[derive(Debug)]
pub(super) struct Fetcher {
    options_sender: Sender<Options>,
    results: Receiver<PollResult>,
}

impl Fetcher {
    /// Starts the thread, which polls immediately and then at intervals of `interval`.
    ///
    /// # Errors
    /// If a certificate file cannot be used, or the thread cannot be started.
    pub(super) fn start(
        source: &Source,
        options: Options,
        interval: Duration,
    ) -> Result<Fetcher, String> {
        let reader = Reader::new(source)?;
        let (options_sender, changes) = channel();
        let (sender, results) = channel();
        std::thread::Builder::new()
            .name("fetcher".to_owned())
            .spawn(move || run(&reader, options, interval, &changes, &sender))
            .map_err(|error| error.to_string())?;
        Ok(Fetcher {
            options_sender,
            results,
        })
    }

    /// Replaces the options, and triggers an immediate poll.
    pub(super) fn set_options(&self, options: &Options) {
        // The thread runs as long as its `Fetcher` exists, so sending cannot fail.
        let _ = self.options_sender.send(options.clone());
    }

    /// Returns the next sample without blocking, if there is one.
    pub(super) fn try_recv(&self) -> Option<PollResult> {
        self.results.try_recv().ok()
    }

    /// Blocks until the next sample arrives.
    pub(super) fn recv(&self) -> PollResult {
        self.results
            .recv()
            .unwrap_or_else(|_| Err("the polling thread has exited".to_owned()))
    }
}

fn run(
    reader: &Reader,
    mut options: Options,
    interval: Duration,
    changes: &Receiver<Options>,
    results: &Sender<PollResult>,
) {
    loop {
        if results.send(reader.fetch_sample(&options)).is_err() {
            return;
        }
        match changes.recv_timeout(interval) {
            Ok(new_options) => options = changes.try_iter().last().unwrap_or(new_options),
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

/// Fetches monitoring pages over one HTTP connection.
struct Reader {
    agent: ureq::Agent,
    base_url: String,
    started: Instant,
}

impl Reader {
    #[allow(
        clippy::disallowed_methods,
        reason = "rates need the time, and no shard runs in this process"
    )]
    fn new(source: &Source) -> Result<Reader, String> {
        let config = ureq::Agent::config_builder()
            .timeout_global(Some(RESPONSE_TIMEOUT))
            // Monitoring ports are on the local network, so ignore any proxy from the environment.
            .proxy(None)
            // The body of an error response is more informative than its status.
            .http_status_as_error(false)
            .user_agent(concat!("trunkline-top/", env!("CARGO_PKG_VERSION")))
            .build();
        Ok(Reader {
            agent: agent(config, source)?,
            base_url: source.base_url.clone(),
            started: Instant::now(),
        })
    }

    fn fetch_sample(&self, options: &Options) -> Result<Sample, String> {
        let Options {
            sort,
            limit,
            with_subscriptions,
            with_streams,
            with_edges,
            ..
        } = options;
        let sort = sort.server_sort();
        let subscriptions = u8::from(*with_subscriptions);

        let mut connections = Connections::default();
        let mut streams = Streams::default();
        let mut edges = Edges::default();
        if *with_edges {
            edges = Edges::new(self.fetch_page("/leafz")?, self.fetch_page("/gatewayz")?);
        } else if *with_streams {
            streams =
                self.fetch_page("/jsz?accounts=1&streams=1&consumers=1&troubles=1&ledger=1")?;
        } else {
            connections = self.fetch_page(&format!(
                "/connz?limit={limit}&sort={sort}&subs={subscriptions}&auth=1"
            ))?;
        }

        let server: Server = self.fetch_page("/varz")?;
        if *with_streams && !*with_edges && !streams.disabled && !server.trunkline.is_empty() {
            streams.troubles = self.console_list("troubles");
            streams.troubles.retain(Alert::is_shown);
            streams.disks = self.console_list("servers");
        }

        Ok(Sample {
            at: self.started.elapsed(),
            server,
            connections,
            streams,
            edges,
        })
    }

    /// Fetches one of the console's lists, or an empty list on error. Even then, `/jsz` still
    /// provides this server's own alerts.
    fn console_list<T: DeserializeOwned>(&self, list_name: &str) -> Vec<T> {
        let list = self
            .fetch_page::<ListResponse<T>>(&format!("/dashboard/list?of={list_name}&limit=1000"));
        list.map(|list| list.rows).unwrap_or_default()
    }

    fn fetch_page<T: DeserializeOwned>(&self, page: &str) -> Result<T, String> {
        // Append `trunkline=1`, because with `strict_compatibility`, Trunkline includes its own
        // fields only on request.
        let separator = if page.contains('?') { '&' } else { '?' };
        let url = format!("{}{page}{separator}trunkline=1", self.base_url);

        let describe = |error: ureq::Error| describe_error(&error, &self.base_url);
        let response = self.agent.get(&url).call().map_err(describe)?;
        let status = response.status().as_u16();
        let body = response
            .into_body()
            .into_with_config()
            .limit(RESPONSE_BYTES_MAX);
        let mut text = Vec::new();
        body.reader()
            .read_to_end(&mut text)
            .map_err(|error| describe(error.into()))?;

        match status {
            200 => serde_json::from_slice(&text).map_err(|error| {
                let name = page.split_once('?').map_or(page, |(name, _)| name);
                format!("{name} is not a NATS monitoring response: {error}")
            }),
            // nats-server, Trunkline and most proxies mention HTTPS when they reject a plain HTTP
            // request on a TLS port.
            400 if memchr::memmem::find(&text, b"HTTPS").is_some() => Err(format!(
                "the port uses TLS; try {}",
                with_tls(&self.base_url)
            )),
            404 => Err("there is no monitoring page at this address (404)".to_owned()),
            status => Err(format!("the server responded with status {status}")),
        }
    }
}

/// Converts `http://host:port` to `https://host:port`.
fn with_tls(base: &str) -> String {
    base.replacen("http:", "https:", 1)
}

/// Describes an error, with advice for the user.
fn describe_error(error: &ureq::Error, base: &str) -> String {
    match error {
        ureq::Error::HostNotFound => "unknown host".to_owned(),
        ureq::Error::Protocol(_) => format!(
            "the response is not HTTP. Is this the monitoring port? With TLS, try {}",
            with_tls(base)
        ),
        ureq::Error::Io(error) => with_tls_advice(&error.to_string(), base),
        error => with_tls_advice(&error.to_string(), base),
    }
}

/// Adds advice to rustls errors, which do not say what to do.
fn with_tls_advice(error: &str, base: &str) -> String {
    if error.contains("InvalidContentType") {
        let plain = base.replacen("https:", "http:", 1);
        format!("the port does not use TLS; try {plain}")
    } else if error.contains("UnknownIssuer") || error.contains("CaUsedAsEndEntity") {
        format!("{error}; use -cacert to specify a trusted CA file")
    } else {
        error.to_owned()
    }
}

fn agent(config: ureq::config::Config, source: &Source) -> Result<ureq::Agent, String> {
    if !source.base_url.starts_with("https:") {
        return Ok(config.new_agent());
    }
    let tls = ResolverTls {
        ca_file: source.ca_file.clone(),
        identity: source.certificate.clone().zip(source.key.clone()),
        insecure: source.skip_verify,
    };
    https::agent(config, &tls, read)
}

fn read(path: &Path) -> Result<Vec<u8>, String> {
    let describe = |error: io::Error| format!("{}: {error}", path.display());
    std::fs::read(path).map_err(describe)
}

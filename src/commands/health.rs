//! `trunkline health`: checks whether a server is healthy, for container images that have no HTTP
//! client.
//!
//! *Control path*, outside the broker process.
//!
//! An image's `HEALTHCHECK` cannot know a container's arguments. So without a URL, the command
//! finds the running server, and reads its command line and configuration file as the server did.
//! It requests `/healthz` if there is a monitoring port, and otherwise connects as a client.
//!
//! In a JetStream cluster it checks only the local server. Docker Swarm publishes a task's name
//! only once the task is healthy, so servers whose health depended on each other would never find
//! each other.
//!
//! That check is `/healthz?js-server-only=true`. Without a monitoring port, a server is healthy if
//! it sends `INFO`, on its Unix socket if it has one. With `handshake_first` or `proxy_protocol`,
//! its TCP port only has to accept the connection.

use super::output::{show_error, show_line};
use crate::description::{Description, operand, switch};
use crate::running_servers::{self, ServerConfigEnv};
use std::io::{self, Read};
use std::net::{IpAddr, Ipv4Addr, TcpStream, ToSocketAddrs};
use std::os::unix::net::UnixStream;
use std::path::Path;
use std::time::Duration;
use trunkline_configuration::config::tls::HandshakeFirst;
use trunkline_configuration::config::{Action, Identity, Options, host_port};
use trunkline_configuration::model::ResolverTls;
use trunkline_net::https;
use trunkline_server::supervisor::config_file;

/// Timeout for connecting and for the response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of bytes of an error response to print.
const ERROR_BODY_BYTES_MAX: u64 = 1024;

pub(crate) const DESCRIPTION: Description = Description {
    name: "health",
    summary: "Check whether a running server is healthy",
    details: "Exits with 0 if the server is healthy, and 1 otherwise. Without a URL, it finds the\n\
              only server on this machine, which needs no monitoring port.",
    usages: &["[-k] [URL]"],
    examples: &[
        ("Check the local server", "health"),
        (
            "Check another server, including its routes",
            "health 'host:8222/healthz?mesh=true'",
        ),
    ],
    arguments: || {
        let url = "Monitoring address or URL, such as host:8222 or https://host:8222/healthz";
        vec![
            operand("url", "URL", url),
            switch("k", "Do not verify the certificate of the URL"),
        ]
    },
    commands: &[],
};

/// Runs the command, and returns the exit code: 0 for healthy and 1 for everything else, as Docker
/// requires.
pub fn run(identity: &Identity, args: &[String]) -> u8 {
    let command = DESCRIPTION.to_clap(&identity.program);
    let arguments = match command.try_get_matches_from(args) {
        Ok(arguments) => arguments,
        Err(error) => {
            // The exit code reports the result even if the output is closed.
            let _ = error.print();
            // `--help` also arrives as an error. It prints to standard output, and exits with 0.
            return u8::from(error.use_stderr());
        }
    };
    let result = match arguments.get_one::<String>("url") {
        Some(url) => check_url(&healthz_url(url), arguments.get_flag("k")),
        None => running_server_options(identity).and_then(|options| check_server(&options)),
    };
    match result {
        Ok(()) => {
            show_line("ok");
            0
        }
        Err(reason) => {
            show_error(format_args!("{}: {reason}", identity.program));
            1
        }
    }
}

/// Expands the user's input to the full URL of `/healthz`.
fn healthz_url(input: &str) -> String {
    let (address, query) = input.split_at(input.find('?').unwrap_or(input.len()));
    let address = address.trim_end_matches('/');
    let address = address.strip_suffix("/healthz").unwrap_or(address);
    let scheme = if address.contains("://") {
        ""
    } else {
        "http://"
    };
    format!("{scheme}{address}/healthz{query}")
}

fn running_server_options(identity: &Identity) -> Result<Options, String> {
    let names = [&[&*identity.program], &running_servers::STANDARD_NAMES[..]].concat();
    let found = running_servers::find(&names);
    let found = found.map_err(|error| format!("cannot list processes: {error}; name a URL"))?;
    let mut servers = found
        .into_iter()
        .filter_map(|server| Some((server.pid, server.action?)));
    match (servers.next(), servers.next()) {
        (Some((_, Action::Run(options))), None) => Ok(*options),
        (Some((pid, Action::Configure(request))), None) => {
            // Change to the server's working directory, so that relative paths resolve the same
            // way. This is best effort, because only the server's user may follow the link.
            let _ = std::env::set_current_dir(format!("/proc/{pid}/cwd"));
            match request.configure(&ServerConfigEnv(pid)) {
                Ok(configured) => Ok(configured.options),
                Err(errors) => Err(format!(
                    "cannot find the ports of the server: {}",
                    config_file::format_one_line(&errors)
                )),
            }
        }
        (Some(_), Some(_)) => Err("several servers are running; name a URL".to_owned()),
        _ => Err("no server is running".to_owned()),
    }
}

fn check_server(options: &Options) -> Result<(), String> {
    let ports = [
        ("http", options.monitor_port),
        ("https", options.monitor_https_port),
    ];
    // Skip port 0, for which the kernel chose an unknown port.
    let monitor = ports
        .into_iter()
        .find_map(|(scheme, port)| Some((scheme, port.filter(|port| *port != 0)?)));
    if let Some((scheme, port)) = monitor {
        let address = local_address(options.monitor_host(), port);
        let base = format!(
            "{scheme}://{address}/{}",
            options.monitor_base_path.trim_matches('/')
        );
        let query = if options.is_replicated() {
            "?js-server-only=true"
        } else {
            ""
        };
        // Skip verification: the certificate is for the server's public name, and the request
        // contains no secret.
        return check_url(&(healthz_url(&base) + query), true);
    }

    if let Some(path) = &options.unix_socket {
        return check_unix_socket(path).map_err(|error| format!("{}: {error}", path.display()));
    }

    if options.port == 0 {
        return Err("the server has no fixed port; name a URL".to_owned());
    }
    let address = local_address(&options.host, options.port);
    check_client_port(&address, options).map_err(|error| format!("{address}: {error}"))
}

/// Returns the address at which this machine can reach a listener. For the unspecified address this
/// is 127.0.0.1, because even a listener on `::` accepts IPv4.
fn local_address(host: &str, port: u16) -> String {
    if host.is_empty() || host.parse().is_ok_and(|ip: IpAddr| ip.is_unspecified()) {
        host_port(&Ipv4Addr::LOCALHOST.to_string(), port)
    } else {
        host_port(host, port)
    }
}

fn check_url(url: &str, skip_verification: bool) -> Result<(), String> {
    let config = ureq::Agent::config_builder()
        .timeout_global(Some(RESPONSE_TIMEOUT))
        // Docker passes its proxy settings to every container, but the proxy cannot reach the
        // server.
        .proxy(None)
        .max_redirects(0)
        .http_status_as_error(false)
        .build();
    let agent = if url.starts_with("https:") {
        let tls = ResolverTls {
            insecure: skip_verification,
            ..ResolverTls::default()
        };
        let read = |path: &Path| std::fs::read(path).map_err(|error| error.to_string());
        https::agent(config, &tls, read)?
    } else {
        config.new_agent()
    };

    let response = agent.get(url).call().map_err(|error| match &error {
        ureq::Error::Protocol(_) => format!(
            "{url}: {error}. Use the server's monitoring port, such as 8222, not its client port"
        ),
        _ => format!("{url}: {error}"),
    })?;
    let status = response.status().as_u16();
    if status == 200 {
        return Ok(());
    }

    let body = response
        .into_body()
        .into_reader()
        .take(ERROR_BODY_BYTES_MAX);
    let body = io::read_to_string(body).unwrap_or_default();
    Err(format!("{url}: status {status}: {}", body.trim()))
}

fn check_client_port(address: &str, options: &Options) -> io::Result<()> {
    let mut connected = Err(io::ErrorKind::AddrNotAvailable.into());
    for address in address.to_socket_addrs()? {
        connected = connected.or_else(|_| TcpStream::connect_timeout(&address, RESPONSE_TIMEOUT));
    }
    let stream = connected?;
    let tls = options.tls.as_ref();
    let is_tls_first = tls.is_some_and(|tls| tls.handshake_first != HandshakeFirst::No);
    if options.proxy_protocol || is_tls_first {
        // The server waits for the client to send first, so there is no INFO to read.
        return Ok(());
    }
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    expect_info(stream)
}

fn check_unix_socket(path: &Path) -> io::Result<()> {
    let stream = UnixStream::connect(path)?;
    stream.set_read_timeout(Some(RESPONSE_TIMEOUT))?;
    expect_info(stream)
}

/// Waits for the server's INFO. Reads the whole line, because closing a socket with unread data
/// would reset the connection.
fn expect_info(stream: impl Read) -> io::Result<()> {
    const LINE_BYTES_MAX: u64 = 1 << 20;
    let mut line = Vec::new();
    let mut reader = io::BufReader::new(stream.take(LINE_BYTES_MAX));
    match io::BufRead::read_until(&mut reader, b'\n', &mut line) {
        Ok(_) if line.starts_with(b"INFO ") => Ok(()),
        Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(error),
        _ => Err(io::Error::other("the server sends no INFO")),
    }
}

//! Parses the arguments of `trunkline top`. No I/O.
//!
//! The flags are those of nats-top, in Go's style: `-sort bytes_to` and `--sort=bytes_to` are
//! equivalent.

use super::state::{LIMIT_MAX, Options, SortKey};
use crate::description::{Description, one_of, operand, option, switch};
use clap::error::ErrorKind;
use clap::{Arg, ArgAction, ArgMatches, value_parser};
use std::path::PathBuf;
use std::time::Duration;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Request {
    pub(super) source: Source,
    pub(super) options: Options,
    pub(super) interval: Duration,
    /// The number of refreshes after which to stop. `None` means unlimited on the screen, and 1 for
    /// a file.
    pub(super) max_refreshes: Option<u32>,
    pub(super) output: Option<Output>,
}

/// The monitoring port's URL and TLS settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Source {
    /// The base URL without a trailing slash, such as `http://127.0.0.1:8222`.
    pub(super) base_url: String,
    pub(super) ca_file: Option<PathBuf>,
    pub(super) certificate: Option<PathBuf>,
    pub(super) key: Option<PathBuf>,
    /// Whether to skip verification of the server's certificate.
    pub(super) skip_verify: bool,
}

/// Where to write snapshots instead of showing them.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Output {
    /// `None` means standard output.
    pub(super) path: Option<PathBuf>,
    /// The cell delimiter. With `None`, cells are aligned instead.
    pub(super) delimiter: Option<String>,
}

/// The reason that parsing produced no `Request`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum ParseError {
    /// The user asked for help or for the version.
    Help(String),
    Invalid(String),
}

pub(super) fn parse(args: &[String]) -> Result<Request, ParseError> {
    let args = args.iter().map(|arg| normalize_dashes(arg));
    let matches = DESCRIPTION
        .to_clap("trunkline")
        .try_get_matches_from(args)
        .map_err(|error| {
            let text = error.to_string();
            match error.kind() {
                ErrorKind::DisplayHelp | ErrorKind::DisplayVersion => ParseError::Help(text),
                _ => ParseError::Invalid(text.trim_end().to_owned()),
            }
        })?;

    let source = Source {
        base_url: base_url(&matches)?,
        ca_file: matches.get_one("cacert").cloned(),
        certificate: matches.get_one("cert").cloned(),
        key: matches.get_one("key").cloned(),
        skip_verify: matches.get_flag("k"),
    };

    let sort = matches.get_one::<String>("sort");
    let is_machine_readable = matches.contains_id("l");
    let options = Options {
        sort: sort
            .and_then(|name| SortKey::from_name(name))
            .unwrap_or(SortKey::Cid),
        is_reversed: false,
        limit: matches.get_one("n").copied().unwrap_or(DEFAULT_LIMIT),
        raw_bytes: is_machine_readable || matches.get_flag("b"),
        raw_counts: is_machine_readable,
        with_subscriptions: matches.get_flag("u"),
        with_streams: matches.get_flag("streams"),
        with_edges: matches.get_flag("edges"),
        with_names: matches.get_flag("lookup"),
        as_rates: false,
        recent_only: false,
    };

    let output = matches.get_one::<String>("o").map(|path| Output {
        path: (path != "-").then(|| PathBuf::from(path)),
        delimiter: matches.get_one("l").cloned(),
    });

    // As in nats-top, 0 and negative numbers mean no limit.
    let max_refreshes = matches
        .get_one::<i32>("r")
        .and_then(|count| u32::try_from(*count).ok())
        .filter(|count| *count > 0);
    let seconds = matches.get_one("d").copied().unwrap_or(1.0);
    Ok(Request {
        source,
        options,
        interval: Duration::from_secs_f64(seconds),
        max_refreshes,
        output,
    })
}

/// The default row limit, as in nats-top.
const DEFAULT_LIMIT: u32 = 1024;
/// The default monitoring port.
const DEFAULT_PORT: u16 = 8222;

pub(crate) const DESCRIPTION: Description = Description {
    name: "top",
    summary: "Show live server activity in the terminal",
    details: "Reads the monitoring port of any NATS server, enabled by the server's -m flag. The flags\n\
              are those of nats-top, with one dash or two. Press ? to list the keys, and q to quit.",
    usages: &["[options] [URL]"],
    examples: &[
        (
            "Find slow consumers",
            "top broker.example.org:8222 -sort pending",
        ),
        (
            "Watch the streams of the server on this machine",
            "top -streams",
        ),
        (
            "Write the connections as a table",
            "top -o connections.csv -l ,",
        ),
    ],
    arguments,
    commands: &[],
};

fn arguments() -> Vec<Arg> {
    let url = "The monitoring port, as host:8222 or https://host:8443 [default: 127.0.0.1:8222]";
    let port =
        |name, help: &str| option(name, "PORT", help).value_parser(value_parser!(u16).range(1..));
    let file = |name, help: &str| option(name, "FILE", help).value_parser(value_parser!(PathBuf));
    let sort_keys = SortKey::ALL.map(SortKey::name);
    let key_lines: Vec<String> = sort_keys.chunks(7).map(|keys| keys.join(", ")).collect();
    let sort = format!(
        "Sort order of the connections [default: cid]:\n{}",
        key_lines.join(",\n")
    );

    vec![
        operand("url", "URL", url),
        option("s", "HOST", "Host of the monitoring port").conflicts_with("url"),
        port("m", "Monitoring port for HTTP [default: 8222]").conflicts_with_all(["url", "ms"]),
        port("ms", "Monitoring port for HTTPS").conflicts_with("url"),
        option(
            "n",
            "CONNECTIONS",
            "Maximum connections to show [default: 1024]",
        )
        .value_parser(value_parser!(u32).range(1..=i64::from(LIMIT_MAX))),
        option("d", "SECONDS", "Time between refreshes [default: 1]").value_parser(parse_interval),
        option(
            "r",
            "TIMES",
            "Stop after this many refreshes [default: never, with -o 1]",
        )
        .value_parser(value_parser!(i32))
        .allow_negative_numbers(true),
        option(
            "o",
            "FILE",
            "Write to a file instead of the screen; - is standard output",
        ),
        option(
            "l",
            "DELIMITER",
            "With -o: write a table with this delimiter and unabbreviated numbers",
        )
        .value_parser(parse_delimiter)
        .requires("o"),
        one_of(option("sort", "KEY", sort), sort_keys),
        switch("b", "Show exact byte counts"),
        switch("u", "Show subscriptions").long("display-subscriptions-column"),
        switch(
            "streams",
            "Show streams and consumers instead of connections",
        ),
        switch(
            "edges",
            "Show leaf nodes and gateways instead of connections",
        )
        .conflicts_with("streams"),
        switch("lookup", "Show host names instead of addresses"),
        file(
            "cacert",
            "Trust these certificate authorities instead of the system's",
        ),
        file("cert", "Client certificate").requires("key"),
        file("key", "Key of the client certificate").requires("cert"),
        switch("k", "Do not verify the server's certificate"),
        switch("version", "Print the version")
            .short('v')
            .action(ArgAction::Version),
    ]
}

/// Normalizes a flag's dashes. clap requires one dash before a letter and two before a word, while
/// Go accepts either for both.
fn normalize_dashes(arg: &str) -> String {
    let Some(flag) = arg.strip_prefix("--").or_else(|| arg.strip_prefix('-')) else {
        return arg.to_owned();
    };
    let name = flag.split_once('=').map_or(flag, |(name, _)| name);
    let is_negative_number = flag.starts_with(|first: char| first.is_ascii_digit());
    if name.is_empty() || is_negative_number {
        return arg.to_owned();
    }
    let dashes = if name.len() == 1 { "-" } else { "--" };
    format!("{dashes}{flag}")
}

fn parse_interval(text: &str) -> Result<f64, String> {
    let seconds: f64 = text
        .parse()
        .map_err(|_| "not a number of seconds".to_owned())?;
    if INTERVAL_RANGE.contains(&seconds) {
        Ok(seconds)
    } else {
        Err("use 0.1 to 3600".to_owned())
    }
}

const INTERVAL_RANGE: std::ops::RangeInclusive<f64> = 0.1..=3600.0;

/// Returns the base URL: either the URL argument, or one built from `-s`, `-m` and `-ms`.
fn base_url(matches: &ArgMatches) -> Result<String, ParseError> {
    if let Some(url) = matches.get_one::<String>("url") {
        return normalize_url(url);
    }
    let host: &str = matches
        .get_one::<String>("s")
        .map_or("127.0.0.1", |host| host);
    let host = if host.contains(':') && !host.starts_with('[') {
        format!("[{host}]")
    } else {
        host.to_owned()
    };
    let url = match matches.get_one::<u16>("ms") {
        Some(port) => format!("https://{host}:{port}"),
        None => {
            let port = matches.get_one("m").copied().unwrap_or(DEFAULT_PORT);
            format!("http://{host}:{port}")
        }
    };
    normalize_url(&url)
}

fn normalize_url(url: &str) -> Result<String, ParseError> {
    let invalid =
        |reason: &str| ParseError::Invalid(format!("error: invalid URL '{url}': {reason}"));
    let full_url = if url.contains("://") {
        url.to_owned()
    } else {
        format!("http://{url}")
    };
    let full_url = full_url.trim_end_matches('/');

    let uri: ureq::http::Uri = full_url.parse().map_err(|_| invalid("it is not a URL"))?;
    if !matches!(uri.scheme_str(), Some("http" | "https")) {
        return Err(invalid("it must be http or https"));
    }
    let authority = uri.authority().ok_or_else(|| invalid("it has no host"))?;
    if authority.as_str().contains('@') {
        // Reject credentials, because `top` shows the URL on the screen, and monitoring ports have
        // no passwords.
        return Err(ParseError::Invalid(
            "error: invalid URL: it must not have a user or a password".to_owned(),
        ));
    }
    if authority.host().is_empty() {
        return Err(invalid("it has no host"));
    }
    if authority.as_str().ends_with(':') {
        return Err(invalid("the port after the colon is missing"));
    }
    if uri.query().is_some() {
        return Err(invalid("it must not have a query"));
    }

    // Add the default port only to a bare host name, without a scheme, port or path.
    let has_port = uri.port().is_some() || uri.scheme_str() == Some("https");
    if has_port || uri.path().len() > 1 || url.contains("://") {
        return Ok(full_url.to_owned());
    }
    Ok(format!("{full_url}:{DEFAULT_PORT}"))
}

/// Validates a delimiter. Quotes and newlines are not allowed, because they have other meanings in
/// the output.
fn parse_delimiter(text: &str) -> Result<String, &'static str> {
    if text.is_empty() || text.contains(['"', '\n', '\r']) {
        Err("expected a string without quotes or line breaks, such as , or ;")
    } else {
        Ok(text.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(line: &str) -> Result<Request, String> {
        let args: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        parse(&args).map_err(|rejection| match rejection {
            ParseError::Help(text) => format!("help: {text}"),
            ParseError::Invalid(text) => text,
        })
    }

    fn base(line: &str) -> String {
        parsed(line).unwrap().source.base_url
    }

    #[test]
    fn the_defaults_are_those_of_nats_top() {
        let request = parsed("").unwrap();
        assert_eq!(request.source.base_url, "http://127.0.0.1:8222");
        assert_eq!(request.options, crate::top::state::tests::options());
        assert_eq!(request.interval, Duration::from_secs(1));
        assert_eq!((request.max_refreshes, request.output), (None, None));
    }

    #[test]
    fn a_server_is_named_by_url_or_by_host_and_port() {
        assert_eq!(base("example.org"), "http://example.org:8222");
        assert_eq!(base("example.org:80"), "http://example.org:80");
        assert_eq!(base("http://example.org"), "http://example.org");
        assert_eq!(
            base("https://example.org:8443/nats/"),
            "https://example.org:8443/nats"
        );
        assert_eq!(base("[::1]:8222"), "http://[::1]:8222");
        assert_eq!(base("-s ::1 -m 81"), "http://[::1]:81");
        assert_eq!(base("-s example.org"), "http://example.org:8222");
        assert_eq!(base("-ms 8443"), "https://127.0.0.1:8443");
        for wrong in [
            "ftp://example.org",
            "http://",
            "http://a b",
            "x?y=1",
            "x:",
            "http://x:/nats",
            "-m 0",
            "-m 70000",
        ] {
            assert!(parsed(wrong).is_err(), "{wrong}");
        }
        assert!(parsed("example.org -s other").is_err());
        let error = parsed("http://ann:secret@example.org").unwrap_err();
        assert!(error.contains("password") && !error.contains("secret"));
    }

    #[test]
    fn flags_are_gos() {
        for line in [
            "-sort bytes_to -n 5 -d 2 -b",
            "--sort=bytes_to -n=5 --d=2 --b",
        ] {
            let request = parsed(line).unwrap();
            assert_eq!(request.options.sort, SortKey::BytesTo, "{line}");
            assert_eq!(request.options.limit, 5);
            assert_eq!(request.interval, Duration::from_secs(2));
            assert!(request.options.raw_bytes && !request.options.with_subscriptions);
        }
        let request = parsed("-o - -l ; -r 3 -d 0.5 -u").unwrap();
        let delimiter = Some(";".to_owned());
        assert_eq!(
            request.output,
            Some(Output {
                path: None,
                delimiter
            })
        );
        assert_eq!(request.max_refreshes, Some(3));
        assert!(request.options.raw_counts && request.options.raw_bytes);
        assert!(request.options.with_subscriptions);
        for never in ["-r 0", "-r -1", "-r -10"] {
            assert_eq!(parsed(never).unwrap().max_refreshes, None, "{never}");
        }
        let request = parsed("-lookup --display-subscriptions-column -streams").unwrap();
        assert!(request.options.with_names && request.options.with_subscriptions);
        assert!(request.options.with_streams);
        let tls = parsed("-ms 8443 -cacert ca.pem -cert c.pem -key k.pem -k").unwrap();
        assert_eq!(tls.source.ca_file, Some(PathBuf::from("ca.pem")));
        assert!(tls.source.key.is_some() && tls.source.skip_verify);
    }

    #[test]
    fn errors_name_the_wrong_argument() {
        for (line, part) in [
            ("-n 0", "'0'"),
            ("-n 100001", "100000"),
            ("-d 0", "0.1 to 3600"),
            ("-d nan", "0.1 to 3600"),
            ("-d soon", "not a number"),
            ("-sort size", "msgs_to"),
            ("-l ,", "-o"),
            ("-cert c.pem", "--key"),
            ("-x", "'-x'"),
            ("a b", "'b'"),
        ] {
            let error = parsed(line).unwrap_err();
            assert!(error.contains(part), "{line}: {error}");
        }
        assert!(parsed("-n 100000").is_ok() && parsed("-d 3600").is_ok());
        for line in ["-v", "-version", "--version"] {
            let version = parsed(line).unwrap_err();
            assert!(version.contains(env!("CARGO_PKG_VERSION")), "{version}");
        }
        for line in ["-h", "-help", "--help"] {
            let help = parsed(line).unwrap_err();
            assert!(
                help.starts_with("help: ") && help.contains("-sort"),
                "{help}"
            );
        }
    }
}

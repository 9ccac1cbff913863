//! The command line of a live migration.

mod accounts;

use crate::client::Endpoint;
use crate::failure::{Failure, Result};
use clap::error::{ContextKind, ErrorKind};
use clap::{Arg, ArgAction, ArgMatches, Command};
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use trunkline_api::config::is_asset_name;
use trunkline_configuration::config::arguments::{option, switch};
use trunkline_configuration::config::duration::parse_duration;
use trunkline_configuration::config::size::parse_size;
use trunkline_contexts::context::Context;

#[derive(Debug)]
pub(crate) struct Arguments {
    /// Sorted by name.
    pub(crate) accounts: Vec<Account>,
    pub(crate) options: MigrationOptions,
}

#[derive(Debug)]
pub(crate) struct Account {
    /// `None` without `--accounts`.
    pub(crate) name: Option<String>,
    pub(crate) from: Endpoint,
    /// Optional only with `--abort`.
    pub(crate) to: Option<Endpoint>,
    pub(crate) selection: Selection,
}

/// Selects which of an account's streams are migrated.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Selection {
    /// The streams to migrate. If empty, all streams are selected, except those in `skipped`.
    pub(crate) streams: BTreeSet<String>,
    pub(crate) skipped: BTreeSet<String>,
    pub(crate) drops_placement: bool,
}

#[derive(Debug)]
pub(crate) struct MigrationOptions {
    pub(crate) mode: Mode,
    /// Rate limit in bytes per second.
    pub(crate) rate: Option<u64>,
    /// Maximum number of finished messages that may be delivered again after the cut-over.
    pub(crate) max_repeats: Option<u64>,
    /// The last sequence that a stream has copied from one of its sources (the origin), keyed by
    /// `[ACCOUNT/]STREAM/ORIGIN`.
    pub(crate) source_positions: BTreeMap<String, u64>,
    /// Permitted account renames, as `(old, new)` pairs.
    pub(crate) renames: Vec<(String, String)>,
    pub(crate) ack_wait: Duration,
    /// A shell command that sends the clients to the new servers.
    pub(crate) switch: Option<String>,
    /// How long the old streams are watched after the cut-over.
    pub(crate) watch: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    DryRun,
    Follow,
    Verify,
    CutOver,
    Abort,
}

/// Login flags, named as in the `nats` CLI. Each exists with a `--from-` and a `--to-` prefix.
const LOGIN_FLAGS: [(&str, &str, &str); 8] = [
    ("context", "NAME", "A context of the nats tool, or its file"),
    ("creds", "FILE", "User credentials"),
    ("nkey", "FILE", "The seed of a user's nkey"),
    ("tlsca", "FILE", "The authorities of the servers"),
    ("tlscert", "FILE", "The client's certificate"),
    ("tlskey", "FILE", "The key of that certificate"),
    ("js-domain", "NAME", "The JetStream domain"),
    ("inbox-prefix", "PREFIX", "The beginning of reply subjects"),
];

/// Whether the arguments of `migrate` request a live migration rather than an offline conversion.
pub fn is_live(args: &[String]) -> bool {
    let flags = [
        "--from",
        "--to",
        "--cut-over",
        "--abort",
        "--accounts",
        "--verify",
    ];
    let is_live_flag = |word: &String| flags.iter().any(|flag| word.starts_with(flag));
    args.iter().any(is_live_flag)
}

impl Arguments {
    pub(crate) fn parse(args: &[String]) -> Result<Arguments> {
        let command = Command::new("migrate")
            .no_binary_name(true)
            .disable_help_flag(true);
        let matches = command.args(flags()).try_get_matches_from(args);
        let matches = matches.map_err(|error| usage_error(&error))?;

        let modes = [
            ("dry-run", Mode::DryRun),
            ("verify", Mode::Verify),
            ("cut-over", Mode::CutOver),
            ("abort", Mode::Abort),
        ];
        let chosen = modes.iter().find(|(flag, _)| matches.get_flag(flag));
        let mode = chosen.map_or(Mode::Follow, |(_, mode)| *mode);

        let missing_side =
            |side| Failure::permanent(format!("give --{side} URL or --{side}-context NAME"));
        let from = settings(&matches, "from")?;
        let to = settings(&matches, "to")?;
        let names = |flag| matches.get_many(flag).into_iter().flatten().cloned();
        let endpoint = |side: &str, settings| {
            Endpoint::new(settings).map_err(|failure| failure.context(format_args!("--{side}")))
        };
        let mut accounts = match matches.get_one::<String>("accounts") {
            Some(path) => accounts::read(path, &from.unwrap_or_default(), to.as_ref())?,
            None => vec![Account {
                name: None,
                from: endpoint("from", from.ok_or_else(|| missing_side("from"))?)?,
                to: to.map(|to| endpoint("to", to)).transpose()?,
                selection: Selection {
                    streams: names("stream").collect(),
                    skipped: names("skip").collect(),
                    drops_placement: false,
                },
            }],
        };

        let accounts_with_target = accounts
            .iter()
            .filter(|account| account.to.is_some())
            .count();
        if accounts_with_target < accounts.len()
            && (mode != Mode::Abort || accounts_with_target > 0)
        {
            return Err(missing_side("to"));
        }
        for account in &mut accounts {
            account.selection.drops_placement = matches.get_flag("no-placement");
        }

        let duration = |flag| *matches.get_one(flag).expect("the flag has a default value");
        let positions = matches.get_many("source-position").into_iter().flatten();
        let renames = matches.get_many("rename-account").into_iter().flatten();
        let options = MigrationOptions {
            renames: renames.cloned().collect(),
            mode,
            rate: matches.get_one("rate").copied(),
            max_repeats: matches.get_one("max-repeats").copied(),
            source_positions: positions.cloned().collect(),
            ack_wait: duration("ack-wait"),
            switch: matches.get_one("switch").cloned(),
            watch: duration("watch"),
        };
        Ok(Arguments { accounts, options })
    }
}

impl Selection {
    pub(crate) fn selects(&self, stream: &str) -> bool {
        (self.streams.is_empty() || self.streams.contains(stream)) && !self.skipped.contains(stream)
    }

    pub(crate) fn selects_all(&self) -> bool {
        self.streams.is_empty() && self.skipped.is_empty()
    }

    /// Whether any stream could be in both selections.
    pub(crate) fn overlaps(&self, other: &Selection) -> bool {
        let mut names = self.streams.iter().chain(&other.streams).peekable();
        names.peek().is_none() || names.any(|name| self.selects(name) && other.selects(name))
    }

    /// Whether this selection is a superset of `other`.
    pub(crate) fn covers(&self, other: &Selection) -> bool {
        let mut names = other.streams.iter().chain(&self.skipped);
        (self.streams.is_empty() || !other.streams.is_empty())
            && names.all(|name| self.selects(name) || !other.selects(name))
    }

    /// Returns the union of the two selections.
    pub(crate) fn union(&self, other: &Selection) -> Selection {
        let is_selected = |name: &&String| self.selects(name) || other.selects(name);
        let mut streams = BTreeSet::new();
        if !self.streams.is_empty() && !other.streams.is_empty() {
            streams = &self.streams | &other.streams;
        }
        let skipped = self
            .skipped
            .union(&other.skipped)
            .filter(|name| !is_selected(name));
        Selection {
            streams,
            skipped: skipped.cloned().collect(),
            drops_placement: self.drops_placement || other.drops_placement,
        }
    }

    /// Formats the selection as command-line flags.
    pub(crate) fn to_flags(&self) -> String {
        let flag = |name: &str, all: &BTreeSet<String>| {
            let all: Vec<&str> = all.iter().map(String::as_str).collect();
            (!all.is_empty()).then(|| format!("--{name} {}", all.join(",")))
        };
        let placement = self.drops_placement.then(|| "--no-placement".to_owned());
        let all = [
            flag("stream", &self.streams),
            flag("skip", &self.skipped),
            placement,
        ];
        all.into_iter().flatten().collect::<Vec<_>>().join(" ")
    }
}

/// Converts a clap error. A stray argument is not echoed, because it may be a key or a URL with a
/// password.
fn usage_error(error: &clap::Error) -> Failure {
    let argument = error.get(ContextKind::InvalidArg).map(ToString::to_string);
    let argument = argument.unwrap_or_default();
    let is_unknown = error.kind() == ErrorKind::UnknownArgument;
    // Three dashes start a PEM block or a credentials file.
    if is_unknown && argument.starts_with("---") {
        return Failure::permanent("expected the name of a file, not its contents");
    } else if is_unknown && !argument.starts_with('-') {
        return Failure::permanent("an argument has no flag before it; see --help");
    }

    let text = error.to_string();
    let sentences = text.split("Usage:").next().unwrap_or_default();
    // Skip clap's "error:" prefix.
    let parts: Vec<_> = sentences.split_whitespace().skip(1).collect();
    Failure::permanent(parts.join(" "))
}

fn settings(matches: &ArgMatches, side: &str) -> Result<Option<Context>> {
    let value = |flag: &str| matches.get_one::<String>(&format!("{side}{flag}"));
    let mut settings = match value("-context") {
        Some(name) => Context::read(name).map_err(Failure::permanent)?,
        None if value("").is_none() => return Ok(None),
        None => Context::default(),
    };
    if let Some(url) = value("") {
        settings.set_url(url);
    }
    if value("-creds").or_else(|| value("-nkey")).is_some() {
        settings.forget_login();
    }

    for (flag, setting) in [
        ("-creds", &mut settings.creds),
        ("-nkey", &mut settings.nkey),
        ("-tlsca", &mut settings.ca),
        ("-tlscert", &mut settings.cert),
        ("-tlskey", &mut settings.key),
        ("-js-domain", &mut settings.jetstream_domain),
        ("-inbox-prefix", &mut settings.inbox_prefix),
    ] {
        if let Some(value) = value(flag) {
            setting.clone_from(value);
        }
    }
    settings.tls_first |= matches.get_flag(&format!("{side}-tlsfirst"));
    Ok(Some(settings))
}

/// The flags of a live migration, which also appear in the help of `migrate`.
pub fn flags() -> Vec<Arg> {
    let name = |text: &str| {
        if is_asset_name(text) {
            Ok(text.to_owned())
        } else {
            Err("invalid stream name")
        }
    };
    let names = |flag: Arg| {
        let flag = flag.action(ArgAction::Append).value_delimiter(',');
        flag.value_parser(name)
    };
    let duration = |text: &str| parse_duration(text).ok_or("give a duration such as 30s");
    let rate = |text: &str| {
        let bytes = parse_size(text).and_then(|size| u64::try_from(size).ok());
        bytes
            .filter(|bytes| *bytes > 0)
            .ok_or("give a size such as 20MB")
    };
    let position = |text: &str| {
        if let Some((names, sequence)) = text.rsplit_once('=')
            && names.contains('/')
            && let Ok(sequence) = sequence.parse::<u64>()
        {
            return Ok((names.to_owned(), sequence));
        }
        Err("give STREAM/ORIGIN=SEQUENCE")
    };
    let rename = |text: &str| match text.split_once('=') {
        Some((old, new)) if !old.is_empty() && !new.is_empty() => {
            Ok((old.to_owned(), new.to_owned()))
        }
        _ => Err("give the two account names as OLD=NEW"),
    };

    let mut flags = vec![
        option(
            "from",
            "URL",
            "The old servers, with USER:PASSWORD@ or TOKEN@ if needed",
        ),
        option("to", "URL", "The Trunkline servers"),
        switch("dry-run", "Say what would move, and what stands in the way").group("step"),
        switch(
            "verify",
            "Compare the copies with the old streams, and change nothing",
        )
        .group("step"),
        switch("cut-over", "Fence the old streams, and open the new ones").group("step"),
        switch(
            "abort",
            "Give the old side its subjects back, and delete the copies",
        )
        .group("step"),
        names(option("stream", "NAME", "Move only these streams")),
        names(option("skip", "NAME", "Leave these streams out")),
        option(
            "accounts",
            "FILE",
            "Move all accounts of this file together",
        )
        .conflicts_with_all(["stream", "skip"]),
        option(
            "rename-account",
            "OLD=NEW",
            "Allow an account to have another name on the new side",
        )
        .action(ArgAction::Append)
        .value_parser(rename),
        option(
            "max-repeats",
            "COUNT",
            "Do not open if more finished messages would come again",
        )
        .value_parser(clap::value_parser!(u64)),
        option(
            "source-position",
            "POSITION",
            "STREAM/ORIGIN=SEQUENCE: how far a source is, if that is unknown",
        )
        .action(ArgAction::Append)
        .value_parser(position),
        option("rate", "BYTES", "Copy at most this many bytes per second").value_parser(rate),
        switch("no-placement", "Drop the placement of streams"),
        option(
            "ack-wait",
            "DURATION",
            "How long the cut-over waits for outstanding acks",
        )
        .value_parser(duration)
        .default_value("2s"),
        option(
            "switch",
            "COMMAND",
            "A shell command that sends the clients to the new side",
        )
        .requires("cut-over"),
        option(
            "watch",
            "DURATION",
            "How long the old streams are watched afterwards",
        )
        .value_parser(duration)
        .default_value("1m"),
        switch("json", "Print one JSON object a line"),
    ];

    for (side, heading) in [("from", "The old side"), ("to", "The new side")] {
        let login =
            LOGIN_FLAGS.map(|(flag, value, help)| option(&format!("{side}-{flag}"), value, help));
        let tls_first = switch(&format!("{side}-tlsfirst"), "Begin with the TLS handshake");
        let side_flags = login.into_iter().chain([tls_first]);
        flags.extend(side_flags.map(|flag| flag.help_heading(heading)));
    }
    flags
}

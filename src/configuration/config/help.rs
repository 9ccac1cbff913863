//! Generates the help for the server's flags from the option table, in nats-server's layout.
//!
//! *Control path.* No I/O.

use super::table::{Group, Row, rows};
use super::tls::{CIPHER_SUITES, CURVES, available};
use std::fmt::Write;

/// The part of `--help` that lists the flags. It begins with an empty line.
pub fn flags_help_text() -> String {
    let mut text = String::new();
    for (group, title) in HEADINGS {
        let _ = write!(text, "\n{title}:\n");
        for row in described_rows().filter(|row| row.group == *group) {
            push_row(&mut text, row);
        }
    }
    for (group, title) in NAME_ONLY_GROUPS {
        let _ = write!(text, "\n{title}:\n");
        let flags = rows().filter(|row| row.group == *group);
        let names: Vec<String> = flags
            .flat_map(|row| row.flags)
            .map(|name| with_dashes(name))
            .collect();
        for line in names.chunks(NAMES_PER_LINE) {
            let _ = writeln!(text, "    {}", line.join(", "));
        }
    }
    text
}

/// The options whose flags the help describes: those that have an effect.
pub fn described_rows() -> impl Iterator<Item = &'static Row> {
    let has_heading = |row: &Row| HEADINGS.iter().any(|(group, _)| *group == row.group);
    rows().filter(move |row| !row.flags.is_empty() && has_heading(row))
}

/// The name closest to `word`, if the edit distance is at most a third of that name's length.
pub fn closest_name<'a>(word: &str, names: impl Iterator<Item = &'a str>) -> Option<&'a str> {
    names
        .map(|name| (strsim::damerau_levenshtein(word, name), name))
        .filter(|(distance, name)| *distance <= name.len() / 3)
        .min()
        .map(|(_, name)| name)
}

/// The text of `--help_tls`.
pub fn tls_help_text() -> String {
    let mut text = TLS_EXAMPLE.to_owned();
    let lists = [
        (
            "Cipher suites of TLS 1.2, and of TLS 1.3, which are always on",
            CIPHER_SUITES,
        ),
        ("Curves", CURVES),
    ];
    for (title, list) in lists {
        let _ = write!(text, "\n{title}:\n");
        for name in available(list) {
            let _ = writeln!(text, "    {name}");
        }
    }
    text
}

/// Prefixes a flag with dashes as nats-server's help does: one for short or uppercase names, and
/// otherwise two.
pub fn with_dashes(name: &str) -> String {
    let has_one_dash = name.len() <= 2 || name.bytes().all(|byte| byte.is_ascii_uppercase());
    format!("{}{name}", if has_one_dash { "-" } else { "--" })
}

fn push_row(text: &mut String, row: &Row) {
    let names: Vec<String> = row.flags.iter().map(|name| with_dashes(name)).collect();
    let indent = if names[0].starts_with("--") {
        "        "
    } else {
        "    "
    };
    let mut left_column = format!("{indent}{} {}", names.join(", "), row.operand);
    if left_column.len() >= HELP_COLUMN {
        let _ = writeln!(text, "{}", left_column.trim_end());
        left_column.clear();
    }
    let mut lines = row.help.lines();
    let _ = write!(
        text,
        "{left_column:HELP_COLUMN$}{}",
        lines.next().unwrap_or_default()
    );
    for line in lines {
        let _ = write!(text, "\n{:HELP_COLUMN$}{line}", "");
    }
    if !row.default.is_empty() {
        let _ = write!(text, " (default: {})", row.default);
    }
    text.push('\n');
}

pub(super) const HEADINGS: &[(Group, &str)] = &[
    (Group::Server, "Server Options"),
    (Group::Logging, "Logging Options"),
    (Group::Jetstream, "JetStream Options"),
    (Group::Streaming, "NATS Streaming Options"),
    (Group::Authorization, "Authorization Options"),
    (Group::Tls, "TLS Options"),
    (Group::Cluster, "Cluster Options"),
    (Group::Limits, "Limits"),
    (Group::Monitor, "Monitoring Options"),
    (Group::Shards, "Shard Options"),
    (Group::Common, "Common Options"),
];

/// Groups whose flags are listed by name only.
const NAME_ONLY_GROUPS: &[(Group, &str)] = &[
    (Group::Ignored, "Without effect"),
    (Group::Replaced, "Of NATS Streaming, refused"),
];

const TLS_EXAMPLE: &str = r#"
TLS is configured in the configuration file:

    tls {
        cert_file: "./certs/server-cert.pem"
        key_file:  "./certs/server-key.pem"
        ca_file:   "./certs/ca.pem"
        verify:    true
        timeout:   "2s"

        min_version: "1.2"
        cipher_suites: [ "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256" ]
        curve_preferences: [ "X25519", "CurveP256" ]
    }
"#;

/// The column of the descriptions, as in nats-server.
const HELP_COLUMN: usize = 37;
const NAMES_PER_LINE: usize = 4;

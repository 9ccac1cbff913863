//! Generates the tables of `docs/reference/configuration.md` from the option table.
//!
//! *Control path.* No I/O. `tests/commands/config_files` checks that the page is up to date.

use super::help::{HEADINGS, with_dashes};
use super::table::blocks::{BLOCKS, HEADINGS as BLOCK_HEADINGS};
use super::table::{BareNumber, Group, OptionKind, ReloadEffect, Row, format_range, rows};
use std::fmt::Write;

/// Keys that Trunkline does not support, and that nats-server supports only on Windows.
const WINDOWS_ONLY: &[&str] = &[
    "jetstream.tpm",
    "tls.cert_store",
    "tls.cert_match_by",
    "tls.cert_match",
    "tls.ca_certs_match",
    "tls.cert_match_skip_invalid",
];

/// Renders all options: the supported ones by group, then the ignored ones, then the rejected ones.
pub fn reference() -> String {
    let mut text = String::new();
    for (group, title) in HEADINGS {
        // `--help` and similar flags are not server options.
        let is_option = |row: &&Row| !matches!(row.kind, OptionKind::Request(_));
        let group_rows = rows().filter(|row| row.group == *group);
        let mut rows = group_rows.filter(is_option).peekable();
        if rows.peek().is_none() {
            continue;
        }

        let _ = write!(
            text,
            "### {title}\n\n| key | flag | value | default | on reload | what it does |\n|---|---|---|---|---|---|\n"
        );
        for row in rows {
            push_row(&mut text, row);
        }
        text.push('\n');
    }

    text.push_str("### Commands\n\n| flag | what it does |\n|---|---|\n");
    for row in rows() {
        if matches!(row.kind, OptionKind::Request(_)) {
            let _ = writeln!(text, "| {} | {} |", flags(row), one_line(row.help));
        }
    }
    text.push('\n');

    for heading in BLOCK_HEADINGS {
        let _ = write!(
            text,
            "### {heading}\n\n| key | value | default | on reload | what it does |\n|---|---|---|---|---|\n"
        );
        for row in BLOCKS {
            if row.group == Group::Part(heading) {
                push_field_row(&mut text, row);
            }
        }
        text.push('\n');
    }

    text.push_str("### Without effect\n\n| key or flag | why it may be ignored |\n|---|---|\n");
    for row in rows().filter(|row| row.group == Group::Ignored) {
        let _ = writeln!(text, "| {} | {} |", names(row), one_line(row.help));
    }

    text.push_str("\n### Of NATS Streaming, refused\n\n");
    text.push_str("| key or flag, unless `false` or empty | instead |\n|---|---|\n");
    for row in rows().filter(|row| row.group == Group::Replaced) {
        let _ = writeln!(text, "| {} | {} |", names(row), one_line(row.help));
    }

    text.push_str("\n### Not supported yet\n\n");
    text.push_str("A block that asks for nothing, such as `mqtt {}`, gets only a warning.\n\n");
    let rejected = || rows().filter(|row| row.group == Group::Unsupported && !row.keys.is_empty());
    text.push_str("- `write_timeout`, with the value `retry`\n");
    for row in rejected().filter(|row| !is_windows_only(row)) {
        push_unsupported(&mut text, row);
    }

    text.push_str("\n### Only on Windows\n\n");
    text.push_str("nats-server has a TPM and a certificate store only on Windows. ");
    text.push_str("Trunkline runs only on Linux, so it\nrefuses their keys.\n\n");
    for row in rejected().filter(|row| is_windows_only(row)) {
        push_unsupported(&mut text, row);
    }
    text
}

fn is_windows_only(row: &Row) -> bool {
    row.keys.iter().any(|key| WINDOWS_ONLY.contains(key))
}

fn push_unsupported(text: &mut String, row: &Row) {
    let exception = match row.kind {
        OptionKind::Unsupported { takes_value: false } => ", unless `false`",
        _ => "",
    };
    let _ = writeln!(text, "- {}{exception}", keys(row));
}

fn flags(row: &Row) -> String {
    let names = row
        .flags
        .iter()
        .map(|name| format!("`{}`", with_dashes(name)));
    names.collect::<Vec<_>>().join(", ")
}

fn names(row: &Row) -> String {
    let lists = [keys(row), flags(row)].into_iter();
    let non_empty: Vec<String> = lists.filter(|names| !names.is_empty()).collect();
    non_empty.join(", ")
}

fn push_row(text: &mut String, row: &Row) {
    let _ = writeln!(
        text,
        "| {} | {} | {} | {} | {} | {} |",
        keys(row),
        flags(row),
        value(row),
        default(row),
        reload(row),
        one_line(row.help)
    );
}

/// Renders a field of a block. There is no flag column, because blocks exist only in files.
fn push_field_row(text: &mut String, row: &Row) {
    let keys: Vec<String> = row
        .keys
        .iter()
        .map(|key| format!("`{}`", key.rsplit_once('.').map_or(*key, |(_, key)| key)))
        .collect();
    let _ = writeln!(
        text,
        "| {} | {} | {} | {} | {} |",
        keys.join(", "),
        value(row),
        default(row),
        reload(row),
        one_line(row.help)
    );
}

fn default(row: &Row) -> String {
    match row.default {
        "" => String::new(),
        default => format!("`{default}`"),
    }
}

fn reload(row: &Row) -> &'static str {
    match row.reload.effect() {
        Some(ReloadEffect::Applied) => "takes effect",
        Some(ReloadEffect::Rejected) => "refused",
        None => "",
    }
}

/// The keys of a row. Only the first one shows its section.
fn keys(row: &Row) -> String {
    let mut rendered = Vec::new();
    for (index, key) in row.keys.iter().enumerate() {
        match key.rsplit_once('.') {
            Some((section, key)) if index == 0 => {
                rendered.push(format!("`{}`", nested(section, key)))
            }
            Some((_, key)) => rendered.push(format!("`{key}`")),
            None => rendered.push(format!("`{key}`")),
        }
    }
    rendered.join(", ")
}

/// Formats a key inside its enclosing blocks, as it would appear in a file.
fn nested(section: &str, key: &str) -> String {
    match section {
        "account_jetstream" => format!("accounts {{ NAME {{ jetstream {{ {key} }} }} }}"),
        "jetstream_limits" => format!("jetstream {{ limits {{ {key} }} }}"),
        "store_limits" => format!("streaming {{ store_limits {{ {key} }} }}"),
        _ => format!("{section} {{ {key} }}"),
    }
}

fn value(row: &Row) -> String {
    match &row.kind {
        OptionKind::Text(_) => "text".to_owned(),
        OptionKind::Password(_) => "text, or a list of two during a rotation".to_owned(),
        OptionKind::Switch(_) => "true or false".to_owned(),
        OptionKind::Integer(range, ..) => format!("number, {}", format_range(range)),
        OptionKind::Size(range, ..) => format!("size, {}", format_range(range)),
        OptionKind::Span(..) => match row.seconds {
            BareNumber::Plain { .. } => "duration, or seconds".to_owned(),
            BareNumber::Rejected { min } if !min.is_zero() => {
                format!("duration, in a file at least {}s", min.as_secs())
            }
            _ => "duration".to_owned(),
        },
        OptionKind::Address(..) => "`host:port`, or a port".to_owned(),
        OptionKind::Block(shape) | OptionKind::Part(shape) => {
            let rendered = shape.description;
            rendered.strip_prefix("a ").unwrap_or(rendered).to_owned()
        }
        OptionKind::Request(_)
        | OptionKind::Unsupported { .. }
        | OptionKind::Replaced { .. }
        | OptionKind::Ignored(_) => String::new(),
    }
}

fn one_line(text: &str) -> String {
    text.split_whitespace()
        .collect::<Vec<_>>()
        .join(" ")
        .replace('|', "\\|")
        .replace('<', "\\<")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_field_of_a_block_is_under_a_heading() {
        for row in BLOCKS {
            if let Group::Part(heading) = row.group {
                assert!(BLOCK_HEADINGS.contains(&heading), "{heading}");
            }
        }
    }
}

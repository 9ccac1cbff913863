//! Validation shared by several types of claims.
//!
//! The checks match those of nats-server's JWT library. They are weaker than the server's own
//! checks, so a subject that passes here may still be an invalid pattern.

use super::issues::Issues;
use trunkline_base::go_text::go_quote;

/// Checks that a subject is not empty and has no spaces or empty tokens.
pub(super) fn check_subject(subject: &str, issues: &mut Issues) {
    if subject.is_empty() {
        return issues.error("subject cannot be empty");
    }
    let quoted = || go_quote(subject);
    if subject.contains(' ') {
        issues.error(format!("subject {} cannot have spaces", quoted()));
    }
    if subject.starts_with('.') || subject.ends_with('.') {
        issues.error(format!(
            "subject {} cannot start or end with a `.`",
            quoted()
        ));
    }
    if subject.contains("..") {
        issues.error(format!(
            "subject {} cannot contain consecutive `.`",
            quoted()
        ));
    }
}

pub(super) fn has_wildcards(subject: &str) -> bool {
    subject.split('.').any(|token| token == "*") || subject == ">" || subject.ends_with(".>")
}

/// Whether `outer` matches everything that `inner` matches, token by token.
pub(super) fn is_contained(inner: &str, outer: &str) -> bool {
    let mut inner = inner.split('.');
    let mut outer = outer.split('.').peekable();
    loop {
        match (inner.next(), outer.next()) {
            (None, None) => return true,
            (Some(_), Some(">")) if outer.peek().is_none() => return true,
            (Some(inner), Some(outer)) if inner == outer || outer == "*" => {}
            _ => return false,
        }
    }
}

/// Checks the description and the info URL of an account or export.
pub(super) fn check_info(description: &str, url: &str, issues: &mut Issues) {
    if description.len() > INFO_BYTES_MAX {
        issues.error("Description is too long");
    }
    if url.is_empty() {
        return;
    }
    if url.len() > INFO_BYTES_MAX {
        issues.error("Info URL is too long");
    }
    if !has_host(url) {
        issues.error("error parsing info url: no hostname or scheme");
    }
}

/// Whether a URL has a scheme and a host.
fn has_host(url: &str) -> bool {
    let Some((scheme, rest)) = url.split_once("://") else {
        return false;
    };
    let host = rest.split(['/', '?', '#']).next().unwrap_or_default();
    !scheme.is_empty() && !host.is_empty() && !host.starts_with(':')
}

const INFO_BYTES_MAX: usize = 8 * 1024;

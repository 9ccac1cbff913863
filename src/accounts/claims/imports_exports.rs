//! Exports and imports in the claims of an account.

use super::checks::{check_info, check_subject, has_wildcards, is_contained};
use super::issues::Issues;
use super::token::Token;
use serde::Deserialize;
use serde::de::{Deserializer, Error};
use serde_json::Value;
use std::collections::BTreeMap;
use std::fmt;
use trunkline_base::go_text::go_quote;
use trunkline_base::subject::{covers, unnumber_wildcards};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Kind {
    Stream,
    Service,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Export {
    pub name: String,
    pub subject: String,
    #[serde(rename = "type")]
    pub kind: Option<Kind>,
    /// Whether importers need an activation token from the exporting account.
    pub token_req: bool,
    /// Revocation times by importer. An activation token issued at or before that time is revoked.
    pub revocations: BTreeMap<String, i64>,
    response_type: String,
    /// Nanoseconds; 0 means the default.
    pub response_threshold: i64,
    pub service_latency: Option<Latency>,
    /// The 1-based position of the subject token that must equal the importing account.
    pub account_token_position: usize,
    pub allow_trace: bool,
    description: String,
    info_url: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResponseType {
    Singleton,
    Stream,
    Chunked,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Latency {
    /// The percentage of requests to sample. 0 samples the requests whose headers ask for it.
    #[serde(deserialize_with = "sampling")]
    pub sampling: i64,
    pub results: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Import {
    pub name: String,
    /// For a stream, the subject in the exporting account. For a service without `local_subject`,
    /// the subject in the importing account.
    pub subject: String,
    /// The exporting account.
    pub account: String,
    /// The activation token, if the export requires one.
    pub token: String,
    /// The older form of `local_subject`: a prefix for streams, and the exporter's subject for
    /// services.
    pub to: String,
    /// The subject in the importing account.
    pub local_subject: String,
    #[serde(rename = "type")]
    pub kind: Option<Kind>,
    pub share: bool,
    pub allow_trace: bool,
}

fn sampling<'de, D: Deserializer<'de>>(deserializer: D) -> Result<i64, D::Error> {
    match Value::deserialize(deserializer)? {
        Value::String(text) if text.eq_ignore_ascii_case("headers") => Ok(0),
        other => {
            let percent = other.as_i64();
            percent.ok_or_else(|| D::Error::custom("the sampling is not a number"))
        }
    }
}

impl Export {
    /// The export's response type, or `None` if it is unknown.
    pub fn parsed_response_type(&self) -> Option<ResponseType> {
        match self.response_type.as_str() {
            "" | "Singleton" => Some(ResponseType::Singleton),
            "Stream" => Some(ResponseType::Stream),
            "Chunked" => Some(ResponseType::Chunked),
            _ => None,
        }
    }

    fn check(&self, issues: &mut Issues) {
        let response = go_quote(&self.response_type);
        match self.kind {
            None => issues.error("invalid export type: \"unknown\""),
            Some(Kind::Service) if self.parsed_response_type().is_none() => {
                issues.error(format!("invalid response type for service: {response}"));
            }
            Some(Kind::Service) => {}
            Some(Kind::Stream) => {
                if !self.response_type.is_empty() {
                    issues.error(format!("invalid response type for stream: {response}"));
                }
                if self.allow_trace {
                    issues.error("AllowTrace only valid for service export");
                }
            }
        }

        let is_service = self.kind == Some(Kind::Service);
        if let Some(latency) = &self.service_latency {
            if !is_service {
                issues.error("latency tracking only permitted for services");
            }
            if !(0..=100).contains(&latency.sampling) {
                issues.error("sampling percentage needs to be between 1-100");
            }
            check_subject(&latency.results, issues);
            if has_wildcards(&latency.results) {
                issues.error("results subject can not contain wildcards");
            }
        }

        if self.response_threshold < 0 {
            issues.error("negative response threshold is invalid");
        }
        if self.response_threshold > 0 && !is_service {
            issues.error("response threshold only valid for services");
        }

        check_subject(&self.subject, issues);
        self.check_token_position(issues);
        check_info(&self.description, &self.info_url, issues);
    }

    fn check_token_position(&self, issues: &mut Issues) {
        let position = self.account_token_position;
        let subject = &self.subject;
        let Some(index) = position.checked_sub(1) else {
            return;
        };
        if !has_wildcards(subject) {
            return issues.error(format!(
                "Account Token Position can only be used with wildcard subjects: {subject}"
            ));
        }
        match subject.split('.').nth(index) {
            Some("*") => {}
            Some(token) => issues.error(format!(
                "Account Token Position {position} matches '{token}' but must match a * in: {subject}"
            )),
            None => issues.error(format!(
                "Account Token Position {position} exceeds length of subject '{subject}'"
            )),
        }
    }
}

impl Import {
    /// The subject in the exporting account.
    pub fn exported_subject(&self) -> &str {
        match (self.kind, self.to.as_str(), self.local_subject.as_str()) {
            (Some(Kind::Service), to, "") if !to.is_empty() => to,
            _ => &self.subject,
        }
    }

    fn check(&self, importer: &str, issues: &mut Issues) {
        let subject = go_quote(&self.subject);
        let is_service = self.kind == Some(Kind::Service);
        if self.kind.is_none() {
            issues.error("invalid import type: \"unknown\"");
        }
        if is_service && self.allow_trace {
            issues.error("AllowTrace only valid for stream import");
        }
        if self.account.is_empty() {
            issues.error("account to import from is not specified");
        }
        if !self.to.is_empty() {
            issues.warning("the field to has been deprecated (use LocalSubject instead)");
        }

        check_subject(&self.subject, issues);
        if !self.local_subject.is_empty() {
            check_renaming(&self.local_subject, &self.subject, issues);
            if !self.to.is_empty() {
                issues.error("Local Subject replaces To");
            }
        }

        if self.share && !is_service {
            issues.error(format!(
                "sharing information (for latency tracking) is only valid for services: {subject}"
            ));
        }
        if !self.token.is_empty() {
            self.check_token(importer, issues);
        }
    }

    /// Checks that the activation token matches this import. Its validity period is not checked.
    fn check_token(&self, importer: &str, issues: &mut Issues) {
        let subject = go_quote(&self.subject);
        let Ok(token) = Token::activation(&self.token) else {
            return issues.error(format!(
                "import {subject} contains an invalid activation token"
            ));
        };

        let is_issued_by_exporter =
            token.base.issuer == self.account || token.claims.issuer_account == self.account;
        if !is_issued_by_exporter {
            issues.error(format!(
                "activation token doesn't match account for import {subject}"
            ));
        }
        if token.base.subject != importer {
            issues.error(format!(
                "activation token doesn't match account it is being included in, {subject}"
            ));
        }
        if token.claims.kind != self.kind {
            issues.error(format!(
                "mismatch between token import type {} and type of import {}",
                kind_name(token.claims.kind),
                kind_name(self.kind)
            ));
        }
        token.check(issues);

        let import_subject = match (self.kind, self.to.as_str()) {
            (Some(Kind::Service), "") => unnumber_wildcards(&self.subject),
            (Some(Kind::Service), to) => unnumber_wildcards(to),
            _ => self.subject.clone(),
        };
        // This is stricter than nats-server's library, which lets a token for `a.*` allow an import
        // of `a.>`.
        if !covers(token.claims.subject.as_bytes(), import_subject.as_bytes()) {
            issues.error(format!(
                "activation token import subject {} doesn't match import {subject}",
                go_quote(&token.claims.subject)
            ));
        }
    }
}

/// Checks the subject `to`, which may refer to the wildcards of `from` as `$1`, `$2` and so on.
fn check_renaming(to: &str, from: &str, issues: &mut Issues) {
    check_subject(to, issues);
    let has_tail_wildcard = |subject: &str| subject == ">" || subject.ends_with(".>");
    if has_tail_wildcard(to) != has_tail_wildcard(from) {
        issues.error("both, renaming subject and subject, need to end or not end in >");
    }

    let wildcards = from.split('.').filter(|token| *token == "*").count();
    let mut references = 0;
    for token in to.split('.') {
        if token == "*" {
            references += 1;
        }
        let number = token
            .strip_prefix('$')
            .and_then(|number| number.parse::<usize>().ok());
        let Some(number) = number else {
            continue;
        };

        if number > wildcards {
            issues.error(format!(
                "Reference ${number} in {} reference * in {} that do not exist",
                go_quote(to),
                go_quote(from)
            ));
            // Report only once: every further error would repeat both subjects.
            break;
        }
        references += 1;
    }

    if references != wildcards {
        issues.error("subject does not contain enough * or reference wildcards $[0-9]");
    }
}

/// Checks all exports of an account.
pub(super) fn check_exports(exports: &[Export], issues: &mut Issues) {
    for export in exports {
        export.check(issues);
    }
    let subjects = |is_service: bool| {
        let matching = exports
            .iter()
            .filter(move |export| (export.kind == Some(Kind::Service)) == is_service);
        matching.map(|export| export.subject.as_str())
    };
    for is_service in [true, false] {
        if let Some((inner, outer)) = find_overlap(subjects(is_service)) {
            let kind = if is_service { "service" } else { "stream" };
            issues.error(format!(
                "{kind} export subject {} already exports {}",
                go_quote(outer),
                go_quote(inner)
            ));
        }
    }
}

/// Checks all imports of the account `importer`.
pub(super) fn check_imports(imports: &[Import], importer: &str, issues: &mut Issues) {
    let mut services_by_exporter: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    let local_subjects: Vec<String> = imports.iter().map(overlap_subject).collect();
    for (import, local_subject) in imports.iter().zip(&local_subjects) {
        if import.kind == Some(Kind::Service) {
            services_by_exporter
                .entry(&import.account)
                .or_default()
                .push(local_subject);
        }
        import.check(importer, issues);
    }
    for (account, subjects) in services_by_exporter {
        if let Some((inner, outer)) = find_overlap(subjects.into_iter()) {
            issues.error(format!(
                "overlapping subject namespace for {} and {} in same account {}",
                go_quote(inner),
                go_quote(outer),
                go_quote(account)
            ));
        }
    }
}

/// The subject by which a service import is checked for overlap with other imports.
fn overlap_subject(import: &Import) -> String {
    if !import.to.is_empty() {
        return import.to.clone();
    }
    if import.local_subject.is_empty() {
        return import.subject.clone();
    }
    unnumber_wildcards(&import.local_subject)
}

/// Finds the first pair `(inner, outer)` of subjects where `outer` contains `inner`.
///
/// Comparing all pairs would be too slow for an account with thousands of exports, so literal
/// subjects are only checked for duplicates, through a set.
fn find_overlap<'a>(subjects: impl Iterator<Item = &'a str>) -> Option<(&'a str, &'a str)> {
    let subjects: Vec<&str> = subjects.collect();
    let mut seen = std::collections::BTreeSet::new();
    if let Some(duplicate) = subjects.iter().find(|subject| !seen.insert(**subject)) {
        return Some((*duplicate, *duplicate));
    }
    let wildcard_subjects = subjects.iter().filter(|subject| has_wildcards(subject));
    for outer in wildcard_subjects.take(WILDCARD_SUBJECTS_MAX) {
        let mut others = subjects.iter().filter(|inner| *inner != outer);
        if let Some(inner) = others.find(|inner| is_contained(inner, outer)) {
            return Some((*inner, *outer));
        }
    }
    None
}

/// Maximum number of wildcard subjects that are compared with all other subjects. A 1 MiB JWT can
/// hold about 20,000 subjects.
const WILDCARD_SUBJECTS_MAX: usize = 1000;

fn kind_name(kind: Option<Kind>) -> &'static str {
    match kind {
        None => "unknown",
        Some(Kind::Stream) => "stream",
        Some(Kind::Service) => "service",
    }
}

impl fmt::Display for Kind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(kind_name(Some(*self)))
    }
}

//! Validation errors and warnings for claims.

use std::fmt;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Issue {
    pub text: String,
    pub severity: Severity,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Severity {
    /// The claims are invalid.
    Error,
    /// The claims are expired or not yet valid.
    Time,
    Warning,
}

/// The validation results for one JWT.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Issues(Vec<Issue>);

impl Issues {
    pub(super) fn error(&mut self, text: impl Into<String>) {
        self.add(text, Severity::Error);
    }

    pub(super) fn time_error(&mut self, text: impl Into<String>) {
        self.add(text, Severity::Time);
    }

    pub(super) fn warning(&mut self, text: impl Into<String>) {
        self.add(text, Severity::Warning);
    }

    fn add(&mut self, text: impl Into<String>, severity: Severity) {
        // A JWT may repeat the same mistake thousands of times. The cap is per severity, so that
        // warnings cannot crowd out an error.
        let same_severity = self.0.iter().filter(|issue| issue.severity == severity);
        if same_severity.count() < ISSUES_MAX {
            let text = text.into();
            self.0.push(Issue { text, severity });
        }
    }

    pub fn iter(&self) -> impl Iterator<Item = &Issue> {
        self.0.iter()
    }

    /// Whether the claims are invalid regardless of the current time.
    pub fn has_errors(&self) -> bool {
        let mut severities = self.0.iter().map(|issue| issue.severity);
        severities.any(|severity| severity == Severity::Error)
    }

    /// Whether the claims are currently invalid, because of an error or their validity period.
    pub fn has_blocking(&self) -> bool {
        let mut severities = self.0.iter().map(|issue| issue.severity);
        severities.any(|severity| severity != Severity::Warning)
    }
}

impl fmt::Display for Issues {
    /// Lists all issues except warnings.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let blocking = self.0.iter();
        let blocking = blocking.filter(|issue| issue.severity != Severity::Warning);
        let texts: Vec<&str> = blocking.map(|issue| issue.text.as_str()).collect();
        f.write_str(&texts.join("; "))
    }
}

/// Maximum number of issues kept for each severity.
const ISSUES_MAX: usize = 50;

//! What is wrong with claims.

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
    /// The claims do not hold now. They do, or did, at another time.
    Time,
    Warning,
}

/// All issues of one token.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Issues(Vec<Issue>);

impl Issues {
    pub(super) fn error(&mut self, text: impl Into<String>) {
        self.add(text, Severity::Error);
    }

    pub(super) fn time(&mut self, text: impl Into<String>) {
        self.add(text, Severity::Time);
    }

    pub(super) fn warning(&mut self, text: impl Into<String>) {
        self.add(text, Severity::Warning);
    }

    fn add(&mut self, text: impl Into<String>, severity: Severity) {
        // A token may repeat the same mistake in thousands of places. Each severity has room of
        // its own: warnings must not take the place of an error.
        let alike = self.0.iter().filter(|issue| issue.severity == severity);
        if alike.count() < ISSUES_MAX {
            let text = text.into();
            self.0.push(Issue { text, severity });
        }
    }

    pub fn iter(&self) -> impl Iterator<Item = &Issue> {
        self.0.iter()
    }

    /// Whether the claims are invalid, now and at any other time.
    pub fn has_errors(&self) -> bool {
        let mut severities = self.0.iter().map(|issue| issue.severity);
        severities.any(|severity| severity == Severity::Error)
    }

    /// Whether the claims do not hold now.
    pub fn are_blocking(&self) -> bool {
        let mut severities = self.0.iter().map(|issue| issue.severity);
        severities.any(|severity| severity != Severity::Warning)
    }
}

impl fmt::Display for Issues {
    /// The issues that make the claims invalid, or not hold now.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let blocking = self.0.iter();
        let blocking = blocking.filter(|issue| issue.severity != Severity::Warning);
        let texts: Vec<&str> = blocking.map(|issue| issue.text.as_str()).collect();
        f.write_str(&texts.join("; "))
    }
}

const ISSUES_MAX: usize = 50;

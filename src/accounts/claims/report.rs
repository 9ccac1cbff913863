//! The output of `trunkline jwt`: each JWT's issuer, validity period and claims.
//!
//! JWTs are cross-checked when the related ones are also given: a user against its account, and an
//! account against its operator.

use super::account::{Account, Scope};
use super::issues::{Issues, Severity};
use super::operator::Operator;
use super::template::{AccountNames, expand};
use super::token::{Base, Body, Signed, Token, TokenError, pretty_claims};
use super::user::User;
use jiff::Timestamp;
use std::fmt::Write;
use trunkline_base::go_text::go_quote;

/// Describes JWTs as of `now` (Unix seconds). Returns the report, and whether all of them are
/// valid.
pub fn report(tokens: &[&str], now: i64) -> (String, bool) {
    let decoded: Vec<Result<Token, TokenError>> =
        tokens.iter().map(|token| Token::decode(token)).collect();
    let decoded_tokens: Vec<&Token> = decoded.iter().flatten().collect();
    let mut text = String::new();
    let mut are_valid = true;
    for (token, decoded) in tokens.iter().zip(&decoded) {
        if !text.is_empty() {
            text.push('\n');
        }
        match decoded {
            Ok(decoded) => {
                let entry = TokenReport {
                    token: decoded,
                    all_tokens: &decoded_tokens,
                    now,
                };
                are_valid &= entry.write(pretty_claims(token), &mut text);
            }
            Err(error) => {
                let _ = writeln!(text, "invalid token: {error}");
                are_valid = false;
            }
        }
    }
    (text, are_valid)
}

/// One JWT to report on, with all given JWTs as context.
struct TokenReport<'a> {
    token: &'a Token,
    all_tokens: &'a [&'a Token],
    now: i64,
}

impl TokenReport<'_> {
    /// Appends the report for this JWT to `text`. Returns whether the JWT is valid.
    fn write(&self, claims: Option<String>, text: &mut String) -> bool {
        let Token { base, body } = self.token;
        // `issues` are found in the JWT itself, and `problems` by cross-checking it with the other
        // JWTs.
        let (kind, issues, problems) = match body {
            Body::Operator(claims) => {
                let operator = signed(base, &**claims);
                ("operator", operator.issues(self.now), Vec::new())
            }
            Body::Account(claims) => {
                let account = signed(base, &**claims);
                let problems = self.account_problems(&account);
                ("account", account.issues(self.now), problems)
            }
            Body::User(claims) => {
                let user = signed(base, &**claims);
                let problems = self.user_problems(&user);
                ("user", user.issues(self.now), problems)
            }
            Body::Activation(claims) => {
                let activation = signed(base, claims);
                ("activation", activation.issues(self.now), Vec::new())
            }
            Body::Other(_) => ("other", Issues::default(), Vec::new()),
        };

        let _ = writeln!(text, "{kind} {}", go_quote(&base.name));
        let mut line = |name: &str, value: &str| {
            let _ = writeln!(text, "  {name:<10} {value}");
        };
        line("key", &base.subject);
        line("signed by", &base.issuer);
        if let Body::User(user) = body
            && !user.issuer_account.is_empty()
        {
            line("account", &user.issuer_account);
        }
        line("issued", &format_date(base.issued_at, "unknown"));
        if base.not_before > 0 {
            line("valid from", &format_date(base.not_before, ""));
        }
        line("expires", &format_date(base.expires, "never"));

        for issue in issues.iter() {
            let name = match issue.severity {
                Severity::Error | Severity::Time => "invalid",
                Severity::Warning => "warning",
            };
            line(name, &issue.text);
        }
        for problem in &problems {
            line("invalid", problem);
        }
        let is_valid = !issues.has_blocking() && problems.is_empty();
        if is_valid {
            line("valid", &self.passed_checks());
        }

        let claims = claims.unwrap_or_default();
        claims.lines().for_each(|claim| line("", claim));
        is_valid
    }

    /// Describes which checks a valid JWT has passed.
    fn passed_checks(&self) -> String {
        let summary = match &self.token.body {
            Body::User(_) if self.account().is_some() => "signature, times, and its account",
            Body::User(_) => "signature and times; give its account's token to check that too",
            Body::Account(_) if self.operator().is_some() => "signature, times, and its operator",
            Body::Account(_) => "signature and times; give its operator's token to check that too",
            _ => "signature and times",
        };
        summary.to_owned()
    }

    /// The JWT of the user's account, if it was given.
    fn account(&self) -> Option<Signed<Account>> {
        let Token {
            base,
            body: Body::User(user),
        } = self.token
        else {
            return None;
        };
        let key: &str = match user.issuer_account.as_str() {
            "" => &base.issuer,
            account => account,
        };
        self.all_tokens.iter().find_map(|other| match &other.body {
            Body::Account(account) if other.base.subject == key => {
                Some(signed(&other.base, &**account))
            }
            _ => None,
        })
    }

    /// The first operator JWT that was given.
    fn operator(&self) -> Option<Signed<Operator>> {
        self.all_tokens.iter().find_map(|other| match &other.body {
            Body::Operator(operator) => Some(signed(&other.base, &**operator)),
            _ => None,
        })
    }

    fn account_problems(&self, account: &Signed<Account>) -> Vec<String> {
        let Some(operator) = self.operator() else {
            return Vec::new();
        };
        let is_trusted = operator.keys().any(|key| *key == account.base.issuer);
        let text = "it is not signed by any of the operator's keys".to_owned();
        (!is_trusted).then_some(text).into_iter().collect()
    }

    fn user_problems(&self, user: &Signed<User>) -> Vec<String> {
        let Some(account) = self.account() else {
            return Vec::new();
        };
        let mut problems = Vec::new();
        match account.claims.signing_keys.get(&user.base.issuer) {
            None if user.base.issuer == account.base.subject => {}
            None => {
                problems.push("it is signed by a key that its account does not list".to_owned())
            }
            // A signing key without a scope.
            Some(None) => {}
            Some(Some(scope)) => problems.extend(scope_problem(scope, user, &account)),
        }
        if account.has_revoked(&user.base.subject, user.base.issued_at) {
            problems.push("its account has revoked it".to_owned());
        }
        if user.claims.rights.bearer_token && account.claims.limits.disallow_bearer {
            problems.push("its account does not allow bearer tokens".to_owned());
        }
        problems
    }
}

fn scope_problem(scope: &Scope, user: &Signed<User>, account: &Signed<Account>) -> Option<String> {
    if user.claims.rights != super::Rights::default() {
        return Some("scoped users require no permissions or limits set".to_owned());
    }
    let names = AccountNames {
        name: &account.base.name,
        tags: &account.claims.tags,
    };
    expand(&scope.template, user, names).err()
}

fn signed<T: Clone>(base: &Base, claims: &T) -> Signed<T> {
    Signed {
        base: base.clone(),
        claims: claims.clone(),
    }
}

/// Formats a time in Unix seconds. Returns `fallback` for 0.
fn format_date(seconds: i64, fallback: &str) -> String {
    match (seconds, Timestamp::from_second(seconds)) {
        (0, _) => fallback.to_owned(),
        (_, Ok(date)) => date.to_string(),
        (_, Err(_)) => seconds.to_string(),
    }
}

//! Expands templates such as `{{name()}}` in the permissions of a scoped signing key.
//!
//! | template | expands to |
//! |---|---|
//! | `{{name()}}`, `{{subject()}}` | the user's name and public nkey |
//! | `{{account-name()}}`, `{{account-subject()}}` | the account's name and public nkey |
//! | `{{tag(x)}}`, `{{account-tag(x)}}` | each value of the tags `x:value` |
//!
//! - A subject with multi-valued templates expands to one subject per combination.
//! - An invalid result is dropped from an allow list. In a deny list, it causes the user to be
//!   rejected.
//! - If every subject of an allow list is dropped, everything is denied.
//! - As in nats-server, a list that contains a template loses its entries with queue groups.
//! - Expansion runs on a shard without yielding to other work, and accounts control their own
//!   templates. All work for a user, including work on dropped results, therefore counts against a
//!   single budget.

use super::token::Signed;
use super::user::{Rights, Rules, User};
use std::cell::Cell;
use trunkline_base::go_text::go_quote;
use trunkline_base::subject::Pattern;

/// The account's values that templates can refer to.
#[derive(Clone, Copy, Debug)]
pub struct AccountNames<'a> {
    pub name: &'a str,
    pub tags: &'a [String],
}

/// Computes the permissions and limits of a user from the template of its signing key.
///
/// # Errors
/// If a template is unknown, a denied subject is invalid, or there are too many combinations.
pub fn expand(
    template: &Rights,
    user: &Signed<User>,
    account: AccountNames<'_>,
) -> Result<Rights, String> {
    let values = TemplateValues {
        user,
        account,
        work_left: Cell::new(WORK_MAX),
    };
    let rights = Rights {
        subscribe: values.expand_rules(&template.subscribe)?,
        publish: values.expand_rules(&template.publish)?,
        ..template.clone()
    };
    let lists = [&rights.subscribe, &rights.publish].into_iter();
    let subjects = lists.flat_map(|rules| rules.allow.iter().flatten().chain(&rules.deny));
    let tokens: usize = subjects.map(|subject| subject.split('.').count()).sum();
    if tokens <= TOKENS_MAX {
        Ok(rights)
    } else {
        Err(format!(
            "template expansion exceeds limit: {TOKENS_MAX} subject tokens"
        ))
    }
}

struct TemplateValues<'a> {
    user: &'a Signed<User>,
    account: AccountNames<'a>,
    work_left: Cell<usize>,
}

/// How to handle an expansion that is not a valid subject.
#[derive(Clone, Copy, PartialEq, Eq)]
enum OnInvalid {
    Skip,
    Reject,
}

impl TemplateValues<'_> {
    /// Charges the work budget for reading or writing a string of `bytes` bytes.
    fn charge(&self, bytes: usize) -> Result<(), String> {
        let remaining = self.work_left.get().checked_sub(bytes + COST_PER_STRING);
        self.work_left.set(remaining.ok_or(TOO_MANY_RESULTS)?);
        Ok(())
    }

    fn expand_rules(&self, rules: &Rules) -> Result<Rules, String> {
        let mut allow = None;
        if let Some(subjects) = &rules.allow {
            allow = Some(self.expand_list(subjects, OnInvalid::Skip)?);
        }
        let mut deny = self.expand_list(&rules.deny, OnInvalid::Reject)?;
        let had_entries = rules.allow.as_ref().is_some_and(|allow| !allow.is_empty());
        let everything = ">".to_owned();
        if had_entries && allow.as_ref().is_some_and(Vec::is_empty) && !deny.contains(&everything) {
            deny.push(everything);
        }
        Ok(Rules { allow, deny })
    }

    fn expand_list(
        &self,
        subjects: &[String],
        on_invalid: OnInvalid,
    ) -> Result<Vec<String>, String> {
        for subject in subjects {
            self.charge(subject.len())?;
        }
        if !subjects
            .iter()
            .any(|subject| next_template(subject).is_some())
        {
            return Ok(subjects.to_vec());
        }

        let mut results = Vec::new();
        for subject in subjects {
            for result in self.expand_subject(subject, on_invalid)? {
                let has_space = result.contains([' ', '\t', '\n', '\r', '\x0c']);
                if Pattern::new(result.as_bytes()).is_some() && !has_space {
                    results.push(result);
                } else if on_invalid == OnInvalid::Reject {
                    return Err("generated invalid subject".to_owned());
                }
                if results.len() > RESULTS_MAX {
                    return Err(TOO_MANY_RESULTS.to_owned());
                }
            }
        }
        Ok(results)
    }

    /// Expands a subject into all combinations of its templates' values. A template that occurs
    /// twice has the same value in both places.
    fn expand_subject(&self, subject: &str, on_invalid: OnInvalid) -> Result<Vec<String>, String> {
        let mut templates: Vec<(&str, Vec<String>)> = Vec::new();
        // The literal text before each template, with that template's index in `templates`.
        let mut chunks = Vec::new();
        let mut rest = subject;
        while let Some((literal, operation, after)) = next_template(rest) {
            self.charge(templates.len())?;
            let existing = templates.iter().position(|(known, _)| *known == operation);
            let index = match existing {
                Some(index) => index,
                None => {
                    let values = self.values(subject, operation.trim(), on_invalid)?;
                    for value in &values {
                        self.charge(value.len())?;
                    }
                    templates.push((operation, values));
                    templates.len() - 1
                }
            };
            chunks.push((literal, index));
            rest = after;
        }

        let counts = templates.iter().map(|(_, values)| values.len());
        let count = counts.fold(1, usize::saturating_mul);
        if count > RESULTS_MAX {
            return Err(TOO_MANY_RESULTS.to_owned());
        }

        let mut results = Vec::with_capacity(count);
        let mut selected: Vec<&str> = Vec::new();
        for combination in 0..count {
            // `combination` is a mixed-radix number, with one digit per template that selects its
            // value.
            let mut remainder = combination;
            selected.clear();
            selected.extend(templates.iter().map(|(_, values)| {
                let value = &values[remainder % values.len()];
                remainder /= values.len();
                value.as_str()
            }));

            let mut result = String::new();
            for (literal, index) in &chunks {
                self.charge(literal.len() + selected[*index].len())?;
                result.push_str(literal);
                result.push_str(selected[*index]);
            }
            self.charge(rest.len())?;
            result.push_str(rest);
            results.push(result);
        }
        Ok(results)
    }

    fn values(
        &self,
        subject: &str,
        operation: &str,
        on_invalid: OnInvalid,
    ) -> Result<Vec<String>, String> {
        let user = self.user;
        let account = self.account;
        let is_operation = |name: &str| operation.eq_ignore_ascii_case(name);
        if is_operation("name()") {
            return Ok(vec![user.base.name.clone()]);
        }
        if is_operation("subject()") {
            return Ok(vec![user.base.subject.clone()]);
        }
        if is_operation("account-name()") {
            return Ok(vec![account.name.to_owned()]);
        }
        if is_operation("account-subject()") {
            return Ok(vec![user.claims.issuer_account.clone()]);
        }

        let tag = |name: &str| {
            if !operation.get(..name.len())?.eq_ignore_ascii_case(name) {
                return None;
            }
            operation[name.len()..].strip_suffix(')')
        };
        let (tag, tags) = match (tag("account-tag("), tag("tag(")) {
            (Some(tag), _) => (tag, account.tags),
            (None, Some(tag)) => (tag, &*user.claims.tags),
            (None, None) => {
                return Err(format!(
                    "template operation in {}: {} is not defined",
                    go_quote(subject),
                    go_quote(operation)
                ));
            }
        };

        self.charge(tags.len())?;
        let prefix = format!("{}:", tag.to_lowercase());
        let values = tags.iter().filter_map(|tag| tag.strip_prefix(&prefix));
        let values: Vec<String> = values.map(str::to_owned).collect();
        match (values.is_empty(), on_invalid) {
            (false, _) => Ok(values),
            (true, OnInvalid::Reject) => Err(format!(
                "generated invalid subject {}: {} is not defined",
                go_quote(subject),
                go_quote(tag)
            )),
            // A space makes the subject invalid, so it is dropped later.
            (true, OnInvalid::Skip) => Ok(vec![" ".to_owned()]),
        }
    }
}

/// Splits `text` at its first template into the text before, inside and after the braces.
fn next_template(text: &str) -> Option<(&str, &str, &str)> {
    let mut from = 0;
    loop {
        let start = from + text[from..].find("{{")?;
        let inside = start + 2;
        let end = inside + text[inside..].find('}')?;
        if end > inside && text[end..].starts_with("}}") {
            return Some((&text[..start], &text[inside..end], &text[end + 2..]));
        }
        from = end;
    }
}

/// Maximum number of subjects in one expanded list.
const RESULTS_MAX: usize = 4096;
/// Maximum total number of subject tokens for one user. Each connection compiles them, at about 100
/// bytes per token. nats-server has no such limit.
const TOKENS_MAX: usize = 1 << 16;
/// Work budget for one user, in bytes read and written. Each string costs `COST_PER_STRING` on top
/// of its length. nats-server has no such limit.
const WORK_MAX: usize = 1024 * 1024;
const COST_PER_STRING: usize = 16;
const TOO_MANY_RESULTS: &str = "template expansion exceeds limit: 4096";

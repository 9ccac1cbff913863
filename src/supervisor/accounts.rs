//! Accounts that change while the server runs, in operator mode. *Control path*, on the main
//! thread.
//!
//! A change of claims takes the way of a reload: shard 0 gets the new settings first, then the
//! others. Requests that come meanwhile wait, and are handled together.
//!
//! Invariants
//! - The server takes no token that no trusted operator has signed. nats-server stores it.
//! - A token is in its file before it has an effect, and before the request is answered.

use super::Broker;
use super::config_file::ProcessSurroundings;
use crate::base::log::Level;
use crate::claims::{Body, Token, is_public_key};
use crate::config::Options;
use crate::config::language::Surroundings;
use crate::model::{Auth, Trust};
use crate::runtime::directive::Reload;
use crate::runtime::files::token_files;
use crate::session::settings::Settings;
use crate::system::{ClaimsAnswer, ClaimsChange, ClaimsRequest};
use nkeys::KeyPairType;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::oneshot::Sender;

/// Requests whose changes are on their way to the shards, with their answers.
pub(super) type Answers = Vec<(Sender<ClaimsAnswer>, ClaimsAnswer)>;

impl Broker<'_> {
    /// Handles the requests that have waited for the end of a reload.
    pub(super) fn change_claims(&mut self) {
        let requests = std::mem::take(&mut self.claims_requests);
        if requests.is_empty() {
            return;
        }
        let mut options = Options::clone(&self.running.settings.options);
        let before = Arc::clone(&self.running.settings.options);
        let mut answers = Answers::new();
        for ClaimsRequest { change, reply } in requests {
            let answer = apply(&mut options, change);
            let level = match answer.error {
                Some(_) => Level::Error,
                None => Level::Debug,
            };
            self.log(level, answer.line());
            answers.push((reply, answer));
        }
        match options.auth == before.auth {
            true => send(answers),
            false => self.relink(options, answers),
        }
    }

    /// Makes the accounts of their tokens again, and hands them to the shards.
    pub(super) fn relink(&mut self, mut options: Options, mut answers: Answers) {
        for omission in options.make_accounts(ProcessSurroundings.seconds()) {
            self.log(Level::Error, omission);
        }
        let settings = &self.running.settings;
        let renewed = settings.renewed(&options, settings.info.clone(), self.running.key);
        let settings = match renewed {
            Ok(settings) => Arc::new(settings),
            Err(error) => {
                self.log(Level::Error, error.to_string());
                self.forget_relinking();
                for (_, answer) in &mut answers {
                    answer.error.get_or_insert_with(|| error.to_string());
                }
                return send(answers);
            }
        };
        self.running.settings = Arc::clone(&settings);
        let reload = Reload {
            settings,
            listener_policies: self.running.listener_policies.clone(),
            connections_max: options.max_connections,
        };
        self.distribute(reload, Vec::new(), Some(answers));
    }

    /// Otherwise the next attempt would follow at once.
    fn forget_relinking(&mut self) {
        let mut settings = Settings::clone(&self.running.settings);
        let mut options = Options::clone(&settings.options);
        if let Auth::Operators(trust) = &mut options.auth {
            Arc::make_mut(trust).relink_at = None;
        }
        settings.options = Arc::new(options);
        self.running.settings = Arc::new(settings);
    }
}

impl Broker<'_> {
    /// Writes the tokens of the configuration file that the directory does not have yet.
    pub(super) fn save_tokens(&self) {
        let options = &self.running.settings.options;
        let Some(trust) = trust(options) else {
            return;
        };
        let Some(directory) = &trust.directory else {
            return;
        };
        for key in &trust.unsaved_accounts {
            let account = trust.accounts.get(key);
            let saved = account.map(|account| token_files::save(directory, key, &account.token));
            if let Some(Err(why)) = saved {
                let text = format!("The token of account {key} is not stored: {why}");
                self.log(Level::Error, text);
            }
        }
    }

    /// How long until an activation token expires. Then the imports are checked again.
    pub(super) fn relink_in(&self) -> Option<Duration> {
        let options = &self.running.settings.options;
        let relink_at = trust(options)?.relink_at?;
        let left = relink_at.saturating_sub(ProcessSurroundings.seconds());
        let left = u64::try_from(left.saturating_add(1)).unwrap_or(0);
        self.reloading
            .is_none()
            .then_some(Duration::from_secs(left))
    }
}

/// Answers requests whose changes hold on all shards.
pub(super) fn send(answers: Answers) {
    for (reply, answer) in answers {
        // The request may have timed out.
        let _ = reply.send(answer);
    }
}

/// Changes which tokens the options trust. The accounts stay as they are.
fn apply(options: &mut Options, change: ClaimsChange) -> ClaimsAnswer {
    match change {
        ClaimsChange::Update { account, token } => update(options, account, &token),
        ClaimsChange::Delete { token } => delete(options, &token),
    }
}

fn trust(options: &Options) -> Option<&Trust> {
    match &options.auth {
        Auth::Operators(trust) => Some(trust),
        _ => None,
    }
}

fn update(options: &mut Options, named: Option<String>, token: &[u8]) -> ClaimsAnswer {
    let directory = trust(options).and_then(|trust| trust.directory.clone());
    let answer = |account: &str, message: &str, error: Option<String>| ClaimsAnswer {
        account: account.to_owned(),
        message: message.to_owned(),
        error,
    };
    let failed = "jwt update resulted in error";
    let unknown = named
        .as_deref()
        .filter(|_| directory.is_none())
        .unwrap_or("n/a")
        .to_owned();
    if token.is_empty() && directory.is_none() {
        let why = "request body is empty".to_owned();
        return answer(&unknown, "jwt update error", Some(why));
    }
    let text = String::from_utf8_lossy(token);
    let claims = match Token::account(&text) {
        Ok(claims) => claims,
        Err(error) => return answer(&unknown, failed, Some(error.to_string())),
    };
    let key = claims.base.subject.clone();
    if named.as_ref().is_some_and(|named| *named != key) {
        let why = "subject does not match jwt content".to_owned();
        return answer(&named.unwrap_or_default(), failed, Some(why));
    }
    let issues = claims.issues(0);
    if issues.has_errors() {
        return match directory {
            Some(_) => {
                let why = format!("validation errors: [{issues}]");
                answer(&key, "jwt validation failed", Some(why))
            }
            None => answer(&key, failed, Some("account validation failed".to_owned())),
        };
    }
    let is_known = trust(options).is_some_and(|trust| trust.accounts.contains_key(&key));
    if directory.is_none() && !is_known {
        return answer(&key, "jwt update skipped", None);
    }
    let before = options.auth.clone();
    let replaced = options.replace_token(&key, &text);
    let saved = replaced.and_then(|()| match &directory {
        Some(directory) => token_files::save(directory, &key, &text),
        None => Ok(()),
    });
    match saved {
        Ok(()) => answer(&key, "jwt updated", None),
        Err(why) => {
            options.auth = before;
            answer(&key, failed, Some(why))
        }
    }
}

fn delete(options: &mut Options, token: &[u8]) -> ClaimsAnswer {
    let token = Token::decode(&String::from_utf8_lossy(token));
    let subject = token
        .as_ref()
        .map_or("", |token| token.base.subject.as_str())
        .to_owned();
    let deleted = token
        .map_err(|error| error.to_string())
        .and_then(|token| accounts_to_delete(options, &token));
    let accounts = match deleted {
        Ok(accounts) => accounts,
        Err(why) => {
            return ClaimsAnswer {
                message: format!("delete accounts request by {subject} failed"),
                error: Some(why),
                ..ClaimsAnswer::default()
            };
        }
    };
    let directory = trust(options).and_then(|trust| trust.directory.clone());
    let (mut count, mut failures) = (0, Vec::new());
    for account in accounts {
        let removed = directory
            .as_ref()
            .map(|directory| token_files::remove(directory, &account));
        match removed.unwrap_or(Ok(())) {
            Ok(()) => {
                options.remove_token(&account);
                count += 1;
            }
            Err(why) => failures.push(why),
        }
    }
    match failures.len() {
        0 => ClaimsAnswer {
            message: format!("deleted {count} accounts"),
            ..ClaimsAnswer::default()
        },
        failed => ClaimsAnswer {
            message: format!("deleted {count} accounts, failed for {failed}"),
            error: Some(failures.join("\n")),
            ..ClaimsAnswer::default()
        },
    }
}

/// The accounts in the token of an operator who wants to delete them.
fn accounts_to_delete(options: &Options, token: &Token) -> Result<Vec<String>, String> {
    let refused = |why: &str| Err(why.to_owned());
    let trust = trust(options).ok_or("not trusted")?;
    let may_delete = trust
        .directory
        .as_ref()
        .is_some_and(|one| one.deletion.is_some());
    if !may_delete {
        return refused("delete must be enabled in server config");
    }
    if token.base.subject != token.base.issuer {
        return refused("not self signed");
    }
    if trust.signer(&token.base.issuer).is_none() {
        return refused("not trusted");
    }
    let listed = match &token.body {
        Body::Other(fields) => fields
            .get("accounts")
            .and_then(|accounts| accounts.as_array()),
        _ => None,
    };
    let system = options.accounts.get(options.system_account.index());
    let system = system.map_or("", |account| account.name.as_str());
    let mut accounts = Vec::new();
    for account in listed.ok_or("malformed request")? {
        match account.as_str() {
            Some(key) if !is_public_key(key, &KeyPairType::Account) => {
                return refused("malformed request");
            }
            Some(key) if key == system => {
                return refused("not allowed to delete system account");
            }
            Some(key) => accounts.push(key.to_owned()),
            None => return refused("malformed request"),
        }
    }
    Ok(accounts)
}

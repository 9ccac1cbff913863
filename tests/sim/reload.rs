//! New configurations at random moments. The shards take them over one after the other.
//!
//! A new configuration changes nothing that clients could notice. Imports stand in another order.
//! There are more imports, and users are denied more subjects, but no client publishes on them. So
//! the shards make shadow subscriptions anew, forget cached answers and renumber imports and
//! exports, and the promises must hold meanwhile.

use super::chance::{chance, range};
use super::geography;
use super::mutants::Mutant;
use super::settings::adjusted;
use super::world::World;
use std::collections::VecDeque;
use std::sync::Arc;
use trunkline::auth::NonceKey;
use trunkline::base::ids::AccountId;
use trunkline::config::Options;
use trunkline::model::{
    Auth, Export, ExportKind, Import, ImportKind, Permissions, ResponseKind, SubjectRules,
};
use trunkline::session::settings::Settings;

/// The newest configuration, and those that shards have not taken over yet.
#[derive(Debug)]
pub(crate) struct Reloads {
    newest: Arc<Settings>,
    count: u32,
    /// By shard, oldest first, with the first step in which the shard may take it over.
    waiting: Vec<VecDeque<(u64, Arc<Settings>)>>,
}

/// More than this are not worth the time: each makes the shards forget all answers.
const RELOADS_MAX: u32 = 40;

impl Reloads {
    pub(crate) fn new(settings: &Settings, shards: u8) -> Reloads {
        Reloads {
            newest: Arc::new(settings.clone()),
            count: 0,
            waiting: vec![VecDeque::new(); usize::from(shards)],
        }
    }

    pub(crate) fn are_over(&self) -> bool {
        self.waiting.iter().all(VecDeque::is_empty)
    }
}

impl World {
    /// Sometimes sends a new configuration to all shards.
    pub(crate) fn perhaps_reload(&mut self) {
        let rng = &mut self.rngs.reloads;
        if !self.knobs.reloads || self.reloads.count >= RELOADS_MAX || !chance(rng, 2) {
            return;
        }
        self.reloads.count += 1;
        let options = if self.knobs.has_accounts {
            varied(geography::options(), self.reloads.count)
        } else {
            Options::default()
        };
        let settings = self.renewed(&options);
        for shard in 0..self.reloads.waiting.len() {
            let mut settings = Arc::clone(&settings);
            if self.mutant == Mutant::ForgetImports && shard == 0 {
                settings = self.renewed(&without_imports(options.clone()));
            }
            let delay = range(&mut self.rngs.reloads, 0, 200);
            let due = self.steps + u64::from(delay);
            self.reloads.waiting[shard].push_back((due, settings));
        }
        self.reloads.newest = settings;
    }

    /// A shard takes over the configurations that are due.
    pub(crate) fn follow_reloads(&mut self, index: usize) {
        while let Some(settings) = self.next_due(index) {
            self.cores[index].shard.reload(settings);
            self.work.reloads += 1;
        }
    }

    fn next_due(&mut self, index: usize) -> Option<Arc<Settings>> {
        let waiting = &mut self.reloads.waiting[index];
        let is_due = waiting.front().is_some_and(|(due, _)| *due <= self.steps);
        is_due
            .then(|| waiting.pop_front())?
            .map(|(_, settings)| settings)
    }

    fn renewed(&self, options: &Options) -> Arc<Settings> {
        let newest = &self.reloads.newest;
        let key = NonceKey::new([0; 32]);
        let renewed = newest.reloaded(options, newest.info.clone(), key);
        Arc::new(adjusted(renewed.expect("valid accounts"), &self.knobs))
    }
}

/// The same accounts in another form.
pub(crate) fn varied(mut options: Options, count: u32) -> Options {
    let first = options.accounts.len() - geography::ACCOUNTS;
    for index in first..options.accounts.len() {
        let next = first + (index + 1 - first) % geography::ACCOUNTS;
        let account = &mut options.accounts[index];
        if count % 2 == 1 {
            account.imports.reverse();
        }
        if count % 3 == 1 {
            account.exports.insert(0, idle_export());
        }
        if !count.is_multiple_of(3) {
            account.imports.insert(0, idle_stream(next));
        }
        if count % 5 < 3 {
            account.imports.insert(0, idle_service(next));
        }
    }
    if let Auth::Users(users) = &mut options.auth
        && count % 4 < 2
    {
        for user in users {
            user.permissions = Some(Permissions {
                subscribe: SubjectRules {
                    allow: None,
                    deny: vec![format!("idle.{count}")],
                },
                ..Permissions::default()
            });
        }
    }
    options
}

fn idle_export() -> Export {
    Export {
        subject: "idle.service".to_owned(),
        accounts: None,
        account_token_position: 0,
        kind: ExportKind::Service {
            responses: ResponseKind::Singleton,
            response_threshold: std::time::Duration::from_secs(120),
            latency: None,
        },
        allow_trace: false,
    }
}

/// An import that matches all subscriptions that begin with `a`, and brings no message.
fn idle_stream(from: usize) -> Import {
    Import {
        from: id(from),
        subject: "idle.*".to_owned(),
        kind: ImportKind::Stream {
            to: Some("a.*".to_owned()),
        },
        allow_trace: false,
    }
}

/// It changes the number of the first service import.
fn idle_service(from: usize) -> Import {
    Import {
        from: id(from),
        subject: "idle.service".to_owned(),
        kind: ImportKind::Service {
            to: None,
            share: false,
        },
        allow_trace: false,
    }
}

fn id(index: usize) -> AccountId {
    AccountId(u32::try_from(index).expect("few"))
}

fn without_imports(mut options: Options) -> Options {
    for account in &mut options.accounts {
        account
            .imports
            .retain(|import| !matches!(import.kind, ImportKind::Stream { .. }));
    }
    options
}

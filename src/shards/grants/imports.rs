//! Whether a subject leads to the JetStream of another account, through one service import or a
//! chain of them. *Control path.*
//!
//! Invariant: imports that are too many to follow count as leading there.

use super::Judge;
use trunkline_base::ids::AccountId;
use trunkline_base::subject::intersection;
use trunkline_routing::account::Account;
use trunkline_routing::auth::grants::{is_of_jetstream, is_ordinary};

/// The imports that are followed for one subject or pattern.
const CROSSINGS_MAX: usize = 256;

/// An exporting account, and the subject or pattern that a message has there.
type Crossing = (AccountId, Box<[u8]>);

impl Judge<'_> {
    pub(super) fn is_imported_jetstream(&self, subject: &[u8]) -> bool {
        self.reaches(subject, crossings_of_subject, is_of_jetstream)
    }

    /// Whether some subject of a pattern may lead to the JetStream of another account.
    pub(super) fn may_be_imported(&self, pattern: &[u8]) -> bool {
        self.reaches(pattern, crossings_of_pattern, |there| !is_ordinary(there))
    }

    /// Follows the imports from the user's account, each crossing once, up to a closed subject.
    fn reaches(
        &self,
        start: &[u8],
        crossings_of: fn(&Account, &[u8]) -> Vec<Crossing>,
        is_closed: fn(&[u8]) -> bool,
    ) -> bool {
        let (mut all, mut followed) = (crossings_of(self.account, start), 0);
        while let Some((exporter, there)) = all.get(followed) {
            if is_closed(there) || all.len() > CROSSINGS_MAX {
                return true;
            }
            let exporter = self.accounts.get(*exporter);
            let mut further = exporter.map_or_else(Vec::new, |it| crossings_of(it, there));
            further.retain(|crossing| !all.contains(crossing));
            all.append(&mut further);
            followed += 1;
        }
        false
    }
}

fn crossings_of_subject(account: &Account, subject: &[u8]) -> Vec<Crossing> {
    let mut all = Vec::new();
    account.services.matching(subject, &mut |index, there| {
        let import = account.services.get(index).expect("it has matched");
        all.push((import.from, there.into()));
    });
    all
}

/// Each has the whole pattern of its import, which may be more than `pattern` leads to.
fn crossings_of_pattern(account: &Account, pattern: &[u8]) -> Vec<Crossing> {
    let imports = account.services.iter();
    imports
        .filter(|import| intersection(import.here(), pattern).is_some())
        .map(|import| (import.from, import.there().into()))
        .collect()
}

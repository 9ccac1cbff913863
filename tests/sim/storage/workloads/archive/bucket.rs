//! The objects of a bucket.

use std::collections::{BTreeMap, BTreeSet};
use trunkline::archive::{Bucket, Error, ListedObject};

/// By name: the bytes, and the time of the upload. As a [`Bucket`], it can only be read.
#[derive(Clone, Debug, Default)]
pub(super) struct Objects(pub(super) BTreeMap<String, (Vec<u8>, u64)>);

impl Bucket for Objects {
    fn put(&self, name: &str, _: &[u8]) -> Result<(), Error> {
        panic!("a reader writes {name}")
    }

    fn get(&self, name: &str) -> Result<Vec<u8>, Error> {
        let found = self.0.get(name).map(|it| it.0.clone());
        found.ok_or_else(|| Error::Missing(name.to_owned()))
    }

    fn list(&self, folder: &str, enough: usize) -> Result<Vec<ListedObject>, Error> {
        let below = self
            .0
            .range(folder.to_owned()..)
            .map_while(|(name, (_, modified))| {
                Some(ListedObject {
                    name: name.strip_prefix(folder)?.to_owned(),
                    modified: *modified,
                })
            });
        Ok(below.take(enough).collect())
    }

    fn folders(&self, folder: &str) -> Result<Vec<String>, Error> {
        let all = self.list(folder, usize::MAX)?.into_iter();
        let names = all.filter_map(|it| Some(it.name.split_once('/')?.0.to_owned()));
        Ok(names.collect::<BTreeSet<_>>().into_iter().collect())
    }

    fn delete(&self, name: &str) -> Result<(), Error> {
        panic!("a reader deletes {name}")
    }
}

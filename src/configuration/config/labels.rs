//! The server's tags and metadata. `$SYS` requests can select servers by tag. Metadata is only
//! informational.
//!
//! *Control path.* No I/O. Tags and metadata are visible in the system account and on `/varz`, but
//! never to clients.

use std::collections::BTreeMap;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Labels {
    /// In lower case, without duplicates, in the order of the configuration.
    tags: Vec<String>,
    pub metadata: BTreeMap<String, String>,
}

impl Labels {
    pub fn tags(&self) -> &[String] {
        &self.tags
    }

    /// Adds a tag. As in nats-server, an empty tag or a duplicate changes nothing.
    pub fn add_tag(&mut self, text: &str) {
        let tag = normalize(text);
        if !tag.is_empty() && !self.tags.contains(&tag) {
            self.tags.push(tag);
        }
    }

    /// Whether the server has a tag, ignoring case.
    pub fn has_tag(&self, text: &str) -> bool {
        self.tags.contains(&normalize(text))
    }
}

fn normalize(tag: &str) -> String {
    tag.trim().to_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tags_are_kept_once_whatever_their_case() {
        let mut labels = Labels::default();
        for text in [" AZ:1 ", "ssd", "az:1", "", "  "] {
            labels.add_tag(text);
        }
        assert_eq!(labels.tags(), ["az:1", "ssd"]);
        assert!(labels.has_tag("Ssd ") && !labels.has_tag("hdd") && !labels.has_tag(""));
    }
}

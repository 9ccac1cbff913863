//! Chooses the directory of a server that has JetStream but no `store_dir`.
//!
//! Invariant: a new store survives a reboot, and an existing one is found again.

use super::jetstream::{FORMAT_FILE, ROOT_NAME};
use super::language::ConfigEnv;
use std::path::{Path, PathBuf};

/// The default of releases up to 0.7. Many systems clear it at a reboot, or keep it in memory.
pub(super) const TEMPORARY_DIRECTORY: &str = "/tmp/trunkline";

/// For a process without a home directory.
pub(super) const SYSTEM_DIRECTORY: &str = "/var/lib/trunkline";

pub(super) fn choose(environment: &dyn ConfigEnv) -> PathBuf {
    let has_store = |directory: &Path| {
        let marker = directory.join(ROOT_NAME).join(FORMAT_FILE);
        environment.read(&marker.to_string_lossy()).is_ok()
    };
    let lasting = lasting_directory(environment);
    if has_store(&lasting) {
        return lasting;
    }

    // In the image, this is a link to the place where users of nats-server mount their volumes.
    let is_link = environment.link_target(TEMPORARY_DIRECTORY).is_some();
    if is_link || has_store(Path::new(TEMPORARY_DIRECTORY)) {
        return TEMPORARY_DIRECTORY.into();
    }
    lasting
}

/// The place for a program's data, by the conventions of systemd and of the XDG specification.
fn lasting_directory(environment: &dyn ConfigEnv) -> PathBuf {
    let absolute_path = |name: &str| {
        environment
            .variable(name)
            .filter(|path| path.starts_with('/'))
    };

    // systemd separates several directories with colons.
    if let Some(list) = absolute_path("STATE_DIRECTORY") {
        return list
            .split_once(':')
            .map_or(&*list, |(first, _)| first)
            .into();
    }
    if let Some(data) = absolute_path("XDG_DATA_HOME") {
        return Path::new(&data).join("trunkline");
    }
    match absolute_path("HOME") {
        Some(home) => Path::new(&home).join(".local/share/trunkline"),
        None => SYSTEM_DIRECTORY.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct Machine {
        variables: &'static [(&'static str, &'static str)],
        stores: &'static [&'static str],
    }

    impl ConfigEnv for Machine {
        fn read(&self, path: &str) -> Result<Vec<u8>, String> {
            let exists = self
                .stores
                .iter()
                .any(|store| path == format!("{store}/{ROOT_NAME}/{FORMAT_FILE}"));
            exists.then(Vec::new).ok_or_else(String::new)
        }

        fn variable(&self, name: &str) -> Option<String> {
            let (_, value) = self.variables.iter().find(|(it, _)| *it == name)?;
            Some((*value).to_owned())
        }
    }

    #[test]
    fn a_new_store_is_lasting_and_an_old_one_is_found() {
        const HOME: (&str, &str) = ("HOME", "/h");
        const IN_HOME: &str = "/h/.local/share/trunkline";
        let chosen = |variables, stores| choose(&Machine { variables, stores });

        assert_eq!(chosen(&[], &[]), Path::new(SYSTEM_DIRECTORY));
        assert_eq!(chosen(&[HOME], &[]), Path::new(IN_HOME));
        assert_eq!(
            chosen(&[HOME, ("XDG_DATA_HOME", "")], &[]),
            Path::new(IN_HOME)
        );
        assert_eq!(
            chosen(&[HOME, ("XDG_DATA_HOME", "/d")], &[]),
            Path::new("/d/trunkline")
        );
        assert_eq!(
            chosen(&[HOME, ("STATE_DIRECTORY", "/a:/b")], &[]),
            Path::new("/a")
        );

        assert_eq!(
            chosen(&[HOME], &[TEMPORARY_DIRECTORY]),
            Path::new(TEMPORARY_DIRECTORY)
        );
        assert_eq!(
            chosen(&[HOME], &[TEMPORARY_DIRECTORY, IN_HOME]),
            Path::new(IN_HOME)
        );
    }
}

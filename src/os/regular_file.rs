//! Opens a file only if it is a regular file. *At start and on reload.*
//!
//! Reading a pipe blocks until its writer closes it, and a device may never end. That would block
//! the main thread, and with it all signal handling.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// Opens a file for reading. Directories are let through, because reading them fails with a better
/// message.
///
/// # Errors
/// If the file cannot be opened, or is a pipe, a socket or a device.
pub fn open(path: &Path) -> io::Result<File> {
    // Without this flag, opening a pipe blocks until it has a writer.
    let flags = libc::O_NONBLOCK;
    let file = OpenOptions::new()
        .read(true)
        .custom_flags(flags)
        .open(path)?;
    let kind = file.metadata()?.file_type();
    if kind.is_file() || kind.is_dir() {
        Ok(file)
    } else {
        Err(io::Error::other("it is not a regular file"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::io::Read;

    #[test]
    fn what_has_no_end_is_not_opened() {
        let folder = std::env::temp_dir().join(format!("trunkline-regular-{}", std::process::id()));
        let _ = std::fs::remove_dir_all(&folder);
        std::fs::create_dir_all(&folder).unwrap();
        let pipe = folder.join("pipe");
        rustix::fs::mkfifoat(rustix::fs::CWD, &pipe, rustix::fs::Mode::RWXU).unwrap();
        for path in [&*pipe, Path::new("/dev/zero")] {
            let rejected = open(path).unwrap_err();
            assert_eq!(rejected.to_string(), "it is not a regular file");
        }
        let file = folder.join("file");
        let link = folder.join("link");
        std::fs::write(&file, "content").unwrap();
        std::os::unix::fs::symlink(&file, &link).unwrap();
        let mut text = String::new();
        open(&link).unwrap().read_to_string(&mut text).unwrap();
        assert_eq!(text, "content");
        std::fs::remove_dir_all(folder).unwrap();
    }
}

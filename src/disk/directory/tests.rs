//! Tests who may open a store, and which streams are found in it.

use super::*;
use std::os::unix::fs::PermissionsExt;
use trunkline_log::FileNumber;

const EARLIER_FORMAT: &str = "trunkline store 1\n";
const FORMAT: &str = "trunkline store 11         \n+wal\n";
const REPLICATED_FORMAT: &str = "trunkline store 11         \n+wal\n+replicated\n";

/// A temporary directory that is removed on drop.
pub(crate) struct Scratch(PathBuf);

impl Scratch {
    pub(crate) fn new(name: &str) -> Scratch {
        let name = format!("trunkline-store-{name}-{}", std::process::id());
        let path = std::env::temp_dir().join(name);
        let _ = fs::remove_dir_all(&path);
        Scratch(path)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for Scratch {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

#[test]
fn a_store_is_for_one_server_and_one_user() {
    let scratch = Scratch::new("lock");
    let store = StoreDirectory::open(&scratch.0).expect("a new store");
    let mode = fs::metadata(store.path()).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o700);
    let rejected = StoreDirectory::open(&scratch.0).unwrap_err();
    assert!(
        rejected.starts_with("Another server is using"),
        "{rejected}"
    );
    drop(store);
    StoreDirectory::open(&scratch.0).expect("the lock is gone");
}

#[test]
fn stores_of_others_are_rejected_and_stay() {
    let scratch = Scratch::new("others");
    let stream = scratch.0.join("jetstream/$G/streams/ORDERS");
    fs::create_dir_all(&stream).unwrap();
    fs::write(stream.join("meta.inf"), "{}").unwrap();
    let rejected = StoreDirectory::open(&scratch.0).unwrap_err();
    assert!(rejected.contains("written by nats-server"), "{rejected}");
    assert!(!scratch.0.join("jetstream").join(format::FILE).exists());
    fs::remove_file(stream.join("meta.inf")).unwrap();
    drop(StoreDirectory::open(&scratch.0).expect("it is of no server"));
    let format = scratch.0.join("jetstream").join(format::FILE);
    for unknown in ["trunkline store 12\n", "something else"] {
        fs::write(&format, unknown).unwrap();
        let rejected = StoreDirectory::open(&scratch.0).unwrap_err();
        assert!(rejected.contains(unknown.trim_end()), "{rejected}");
        assert_eq!(fs::read_to_string(&format).unwrap(), unknown);
    }
    fs::write(&format, EARLIER_FORMAT).unwrap();
    drop(
        StoreDirectory::open_read_only(&scratch.0, &StoreKeys::default())
            .expect("an earlier format"),
    );
    assert_eq!(fs::read_to_string(&format).unwrap(), EARLIER_FORMAT);
    drop(StoreDirectory::open(&scratch.0).expect("an earlier format"));
    assert_eq!(fs::read_to_string(&format).unwrap(), FORMAT);
    // The first start was killed while writing the file.
    fs::write(&format, "trunkl").unwrap();
    drop(StoreDirectory::open(&scratch.0).expect("it has no format yet"));
    assert_eq!(fs::read_to_string(format).unwrap(), FORMAT);
}

#[test]
fn only_streams_are_listed_and_nothing_else_goes() {
    let scratch = Scratch::new("list");
    let store = StoreDirectory::open(&scratch.0).expect("a new store");
    let directory = StreamDirectory {
        account: "a/b".to_owned(),
        stream: "S".to_owned(),
        number: 7,
    };
    let stream = store.stream_path(&directory);
    store.create(&stream).unwrap();
    fs::write(stream.join("00000001.seg"), "123").unwrap();
    fs::write(stream.join("00000002.seg.damaged"), "123").unwrap();
    let foreign = [
        store.path().join("lost+found/x"),
        stream.with_file_name("OTHER"),
    ];
    for path in &foreign {
        fs::create_dir_all(path).unwrap();
    }
    let deleted = stream.with_file_name("GONE.0000000000000001.deleted");
    fs::create_dir_all(&deleted).unwrap();
    let listed = store.list().expect("a list");
    let mut others = listed.foreign;
    others.sort();
    assert_eq!(
        others,
        [foreign[1].clone(), store.path().join("lost+found")]
    );
    assert_eq!(listed.deleted, [deleted]);
    let found = listed.streams;
    assert!(listed.unreadable.is_empty() && found.len() == 1);
    assert_eq!(found[0].directory, directory);
    let number = FileNumber::parse("00000001.seg").expect("a number");
    assert_eq!(found[0].files, [(number, 3)]);
    assert_eq!(found[0].other_files.len(), 1);
    store.remove(&stream).expect("it is there");
    store.remove(&stream).expect("it is gone already");
    assert!(!stream.exists() && store.list().unwrap().streams.is_empty());
}

#[test]
fn the_store_of_a_cluster_belongs_to_one_server() {
    let scratch = Scratch::new("member");
    let open = |member| StoreDirectory::open_for(&scratch.0, member, &StoreKeys::default());
    let format = || fs::read_to_string(scratch.0.join("jetstream/trunkline")).unwrap();
    drop(open(None).expect("a new store"));
    let own = scratch.0.join("jetstream/$RAFT/streams/S.0000000000000007");
    fs::create_dir_all(&own).unwrap();
    let rejected = open(Some("a")).unwrap_err();
    assert!(
        rejected.contains("an account $RAFT") && format() == FORMAT,
        "{rejected}"
    );
    fs::remove_dir(own).unwrap();
    drop(open(Some("a")).expect("it joins a cluster"));
    for (member, expected) in [
        (Some("b"), "the server \"a\""),
        (None, "trunkline store detach"),
    ] {
        let rejected = open(member).unwrap_err();
        assert!(rejected.contains(expected), "{rejected}");
        assert_eq!(format(), REPLICATED_FORMAT);
    }
    let store = open(Some("a")).expect("nothing has changed");
    assert!(store.list().unwrap().foreign.is_empty());
}

//! Tests of a real WAL on real files, and of the startup that follows.

use super::WalWriter;
use crate::directory::StoreDirectory;
use crate::directory::tests::Scratch;
use crate::offline::{check, downgrade};
use crate::recovery::recover;
use crate::workers::{Completion, StoreWorkers};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::{ConnectionId, ShardId, Slot};
use trunkline_base::subject::Subject;
use trunkline_configuration::config::jetstream::SyncInterval;
use trunkline_configuration::config::{Options, StoreKeys};
use trunkline_jetstream::file_work::FileRequest;
use trunkline_jetstream::ids::{LogId, StreamId};
use trunkline_jetstream::restored::Restored;
use trunkline_log::{Log, NewMessage, StreamDirectory};
use trunkline_os::logger::Logger;
use trunkline_wal::{
    Entry, Member, MemberChange, MemberState, MemberUpdate, Output, Wal, WalSettings,
};

const SHARD: ShardId = ShardId(0);
const STREAM: u64 = 7;
const NOW: MonoTime = MonoTime::ZERO;

/// A shard with one stream. Dropping it simulates a crash.
struct Stage {
    wal: Wal<()>,
    writer: WalWriter,
    workers: StoreWorkers,
    done: Receiver<Completion>,
    log: Log,
}

fn logger() -> Logger {
    Logger::start(&Options::default()).expect("a log")
}

impl Stage {
    fn new(store: &Arc<StoreDirectory>) -> Stage {
        let (sender, done) = channel();
        let report = move |_, result| drop(sender.send(result));
        let space = Arc::default();
        let workers = StoreWorkers::start(
            store,
            SyncInterval::Always,
            space,
            &logger(),
            Arc::new(report),
        );
        let workers = workers.expect("threads");
        let settings = WalSettings {
            busy_commit_batches: Some(1),
            cipher: store.wal_cipher(),
            ..WalSettings::new(SHARD, 1, 0x5ec2_e71d)
        };
        let directory = StreamDirectory {
            account: "$G".to_owned(),
            stream: "S".to_owned(),
            number: STREAM,
        };
        let mut log = Log::in_files(Arc::new(directory), 1, 1);
        log.put_state(b".", br#"{"config":{"name":"S"}}"#);
        Stage {
            wal: Wal::new(settings, Default::default()),
            writer: workers.wal_writer(SHARD),
            workers,
            done,
            log,
        }
    }

    /// Runs all work that does not depend on time passing.
    fn settle(&mut self) {
        let mut out = 0;
        self.log.flush();
        loop {
            let mut orders = Vec::new();
            let mut outputs = Vec::new();
            self.log.take_requests(&mut orders);
            for order in orders {
                self.wal
                    .submit((), order, trunkline_wal::Deferral::Flushed, NOW);
            }
            self.wal.take_outputs(NOW, &mut outputs);
            if outputs.is_empty() && out == 0 {
                return assert_eq!(self.log.durable(), self.log.end());
            }
            if outputs.is_empty() {
                out -= self.take_result();
            }
            for output in outputs {
                out += usize::from(self.begin(output));
            }
        }
    }

    /// Starts an output. Returns whether a result will follow.
    fn begin(&mut self, output: Output<()>) -> bool {
        match output {
            Output::File((), op) => {
                let slot = Slot(0);
                let log = LogId::Stream(StreamId(STREAM));
                let session = ConnectionId {
                    slot,
                    generation: 0,
                };
                self.workers.submit(SHARD, FileRequest { session, log, op });
            }
            Output::BatchWrite(write) => self.writer.write_on_thread(write),
            Output::Job(id, job) => self.writer.submit_job(id, job),
            Output::FileDone((), ticket, result) => {
                self.log
                    .handle_completion(ticket, result.map(|()| Default::default()));
                return false;
            }
            Output::MemberEvent(..) | Output::Message(..) | Output::Detached(..) => return false,
        }
        true
    }

    /// Waits for the next completion. Returns how many results it carried.
    fn take_result(&mut self) -> usize {
        match self.done.recv().expect("a result") {
            Completion::Files(all) => {
                let count = all.len();
                for mut done in all {
                    self.wal
                        .handle_file_result((), done.ticket, &mut done.result, NOW);
                    self.log.handle_completion(done.ticket, done.result);
                }
                return count;
            }
            Completion::Written(write, result) => self.wal.handle_write_result(write, result, NOW),
            Completion::WalJob(done) => {
                let (id, result) = self.writer.handle_job_done(done);
                self.wal.handle_job_result(id, result, NOW);
            }
        }
        1
    }
}

#[test]
fn a_start_writes_the_commit_batches_that_only_the_wal_has() {
    for key in [None, Some("sesame".to_owned())] {
        let scratch = Scratch::new("behind");
        let keys = StoreKeys {
            key,
            ..StoreKeys::default()
        };
        let store = StoreDirectory::open_for(scratch.path(), None, &keys);
        let store = Arc::new(store.expect("a store"));
        let mut stage = Stage::new(&store);
        for time in 0..20 {
            stage.log.append(&NewMessage {
                subject: Subject::new(b"a").expect("a subject"),
                headers: b"",
                payload: b"a message",
                time,
            });
            stage.settle();
        }
        let is_deferred = stage.wal.metrics().write_behind_bytes > 0;
        assert!(is_deferred || crate::reserve::is_low(store.path()));
        let (mut streams, _) = recover(&store, 1, &logger()).expect("it can be read");
        let Some(Restored::Read(opened)) = streams.pop().map(|one| one.restored) else {
            panic!("it has no checkpoint, so it is read");
        };
        assert_eq!(opened.log.state(), stage.log.state());
        assert!(store.list().expect("a list").foreign.is_empty());
        assert!(!store.path().join(trunkline_wal::DIRECTORY).exists());
    }
}

#[test]
fn a_member_outlasts_a_start_and_a_downgrade() {
    let scratch = Scratch::new("downgrade");
    let keys = StoreKeys::default();
    let open = || StoreDirectory::open_for(scratch.path(), Some("a"), &keys);
    let members = |store: &StoreDirectory| {
        let (_, replay) = recover(store, 1, &logger()).expect("it can be read");
        Vec::from_iter(replay.members)
    };
    let member = Member {
        state: MemberState {
            member: 3,
            term: 2,
            vote: 3,
            suspicion: trunkline_wal::Suspicion::None,
            commit: 4,
            base: (4, 1),
            // Cluster 1, group 2, whose only member is a voter on server 1.
            head: vec![1, 2, 1, 3, 1, 1].into(),
        },
        entries: vec![Entry {
            term: 2,
            data: vec![1, 88].into(),
        }],
    };
    let store = Arc::new(open().expect("a store"));
    let mut stage = Stage::new(&store);
    let update = MemberUpdate {
        stream: STREAM,
        number: 1,
        change: MemberChange::Replace {
            member: member.clone(),
            previous: None,
        },
    };
    stage.wal.update((), update, NOW);
    stage.settle();
    let expected = [(STREAM, member)];
    assert_eq!(members(&store), expected);
    drop(stage);
    // The lock is released when the store's last thread exits.
    while Arc::strong_count(&store) > 1 {
        std::thread::yield_now();
    }
    drop(Arc::into_inner(store));
    for _ in 0..2 {
        assert_eq!(
            downgrade::run(
                scratch.path(),
                &keys,
                downgrade::TargetRelease::WithoutWal,
                &mut |_| {}
            ),
            Ok(true)
        );
    }
    let format = std::fs::read_to_string(scratch.path().join("jetstream/trunkline"));
    assert_eq!(format.expect("a store"), "trunkline store 4\n");
    let mut report = Vec::new();
    let checked = check::run(scratch.path(), &keys, &mut |line| {
        report.push(line.to_owned())
    });
    assert!(
        checked.is_ok() && report.iter().any(|line| line.ends_with("07: good")),
        "{report:?}"
    );
    assert_eq!(members(&open().expect("a store")), expected);
}

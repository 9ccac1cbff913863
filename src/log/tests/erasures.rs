//! Tests that an erased message leaves the disk, even if it shares a batch with its removal, or the
//! server is killed in between.

use super::super::RemovalMode;
use crate::testing::model::Message;
use crate::testing::run::Harness;

const SECRET: &[u8] = b"a secret of some length";

#[test]
fn an_erasure_is_done_whenever_the_server_is_killed() {
    for (is_in_same_batch, takes_checkpoints) in [(true, false), (false, false), (false, true)] {
        for results in 0..30 {
            let mut run = Harness::new(1);
            run.removal_mode = RemovalMode::Erase;
            run.takes_checkpoints = takes_checkpoints;
            let mut message = Message::random(&mut run.rng, 1, 0);
            message.payload = SECRET.to_vec();
            run.store(message);
            if !is_in_same_batch {
                run.write_batch(&mut [0; 3]);
            }
            run.remove(1);
            run.log.flush();
            for _ in 0..results {
                run.submit_file_ops();
                run.complete_one();
            }
            run.disk.kill();
            run.recover_and_compare();
            run.run_until_idle();
            let is_there = run.log.contains(1);
            assert_eq!(
                run.disk.contains_bytes(SECRET),
                is_there,
                "after {results} results"
            );
            assert!(!run.log.files().has_erasures());
        }
    }
}

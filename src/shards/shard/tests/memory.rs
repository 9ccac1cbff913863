//! Tests that unused memory is freed.

use super::{Driven, QUIET};
use std::time::Duration;
use trunkline_configuration::config::Options;

#[test]
fn unused_answers_are_dropped_within_minutes() {
    let mut driven = Driven::new(&Options::default());
    let id = driven.join(QUIET);
    for subject in 0..100 {
        driven.say(id, &format!("PUB to.{subject} 0\r\n\r\n"));
    }
    assert!(driven.shard.snapshot().cached_subjects >= 100);
    driven.wait(Duration::from_secs(600));
    assert_eq!(driven.shard.snapshot().cached_subjects, 0);
}

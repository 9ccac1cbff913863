//! Deliberate mistakes, in a shard's driver or in a client's ears. A checker must catch each one;
//! otherwise it proves nothing when it is silent.

use super::promise::Promise;
use super::world::World;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mutant {
    None,
    DrainBeforeReap,
    SendBeforePush,
    SendWhileAnnouncementsWait,
    DrainByTheTurnsClock,
    /// The clocks of the shards differ.
    ClocksApart,
    /// A client can hear of a message and answer within one tick of the clock.
    ClockSlowerThanClients,
    /// A drain takes in messages before announcements.
    AnnouncementsLast,
    /// A drain notes which messages are there after it has taken in the announcements.
    MessagesNotedLast,
    /// A drain goes on with messages that came after it had noted how many there are.
    DrainBeyondNoted,
    LoseMessage,
    LoseForGroup,
    DoubleMessage,
    CopyToOtherMember,
    SpoilByte,
    Swap,
    SwapForGroup,
    NoLimit,
    ForgetHangUps,
    ForgetResume,
    LeakToStranger,
    LoseFromStream,
    LoseRequest,
    LoseResponse,
    /// Bytes for which the budget did not suffice are handed in after later ones.
    HearPutAsideLater,
    /// Bytes that were reaped during an unfinished drain are handed in without another drain.
    ReapWhileDraining,
    /// One shard gets a configuration without stream imports.
    ForgetImports,
    /// When a connection moves, the bytes that its session has not read are lost.
    ForgetUnread,
    /// What came to the old shard after the session had left is lost.
    ForgetRest,
    /// A session that has moved reads on before the rest of its outbox has come.
    ReadBeforeRest,
}

impl Mutant {
    pub(crate) fn is_about_accounts(self) -> bool {
        matches!(
            self,
            Mutant::LeakToStranger
                | Mutant::LoseFromStream
                | Mutant::LoseRequest
                | Mutant::LoseResponse
                | Mutant::ForgetImports
        )
    }

    pub(crate) fn is_about_moves(self) -> bool {
        matches!(
            self,
            Mutant::ForgetUnread | Mutant::ForgetRest | Mutant::ReadBeforeRest
        )
    }

    pub(crate) fn is_about_the_drain(self) -> bool {
        matches!(
            self,
            Mutant::AnnouncementsLast | Mutant::MessagesNotedLast | Mutant::DrainBeyondNoted
        )
    }
}

/// Seeds within which a mutant must be caught.
const MUTANT_SEEDS: u64 = 300;

/// Runs seeds with a mistake in them until the checker of one of `promises` complains. A mistake
/// may break more than one promise; the test is about this checker.
fn assert_caught(mutant: Mutant, promises: &[Promise]) {
    let mut others = Vec::new();
    for seed in 0..MUTANT_SEEDS {
        match World::new(seed, mutant).run() {
            Ok(()) => {}
            Err(violation) if promises.contains(&violation.promise) => {
                println!("{mutant:?} was caught by seed {seed}: {violation}");
                return;
            }
            Err(violation) => others.push(violation),
        }
    }
    panic!("{mutant:?} went unnoticed by {promises:?}; others said {others:#?}");
}

#[test]
fn draining_lanes_before_reaping_is_caught() {
    assert_caught(Mutant::DrainBeforeReap, &[Promise::SubscribeThenFlush]);
}

#[test]
fn sending_before_parcels_are_pushed_is_caught() {
    assert_caught(Mutant::SendBeforePush, &[Promise::SubscribeThenFlush]);
}

#[test]
fn sending_while_announcements_wait_is_caught() {
    assert_caught(
        Mutant::SendWhileAnnouncementsWait,
        &[Promise::SubscribeThenFlush],
    );
}

#[test]
fn clocks_that_differ_are_caught() {
    assert_caught(Mutant::ClocksApart, &[Promise::CauseBeforeEffect]);
}

#[test]
fn a_clock_that_is_slower_than_clients_is_caught() {
    assert_caught(
        Mutant::ClockSlowerThanClients,
        &[Promise::CauseBeforeEffect],
    );
}

#[test]
fn a_drain_by_the_time_of_the_turn_is_caught() {
    assert_caught(Mutant::DrainByTheTurnsClock, &[Promise::CauseBeforeEffect]);
}

#[test]
fn announcements_drained_after_messages_are_caught() {
    assert_caught(Mutant::AnnouncementsLast, &[Promise::OneCopyPerGroup]);
}

#[test]
fn messages_recorded_after_the_announcements_are_caught() {
    assert_caught(Mutant::MessagesNotedLast, &[Promise::OneCopyPerGroup]);
}

#[test]
fn a_lane_drained_beyond_its_recorded_count_is_caught() {
    assert_caught(Mutant::DrainBeyondNoted, &[Promise::OneCopyPerGroup]);
}

#[test]
fn a_lost_message_is_caught() {
    let lost = [Promise::NothingLostSilently, Promise::SubscribeThenFlush];
    assert_caught(Mutant::LoseMessage, &lost);
}

#[test]
fn a_message_lost_for_a_group_is_caught() {
    assert_caught(Mutant::LoseForGroup, &[Promise::OneCopyPerGroup]);
}

#[test]
fn a_doubled_message_is_caught() {
    assert_caught(Mutant::DoubleMessage, &[Promise::NothingLostSilently]);
}

#[test]
fn a_second_copy_for_a_group_is_caught() {
    assert_caught(Mutant::CopyToOtherMember, &[Promise::OneCopyPerGroup]);
}

#[test]
fn a_spoiled_byte_is_caught() {
    assert_caught(Mutant::SpoilByte, &[Promise::Integrity]);
}

#[test]
fn swapped_messages_are_caught() {
    assert_caught(Mutant::Swap, &[Promise::Order]);
}

#[test]
fn swapped_messages_of_a_group_are_caught() {
    assert_caught(Mutant::SwapForGroup, &[Promise::Order]);
}

#[test]
fn an_outbox_without_a_limit_is_caught() {
    assert_caught(Mutant::NoLimit, &[Promise::BoundedMemory]);
}

#[test]
fn a_session_that_never_ends_is_caught() {
    assert_caught(
        Mutant::ForgetHangUps,
        &[Promise::ComesToRest, Promise::NothingLeaks],
    );
}

#[test]
fn a_pause_that_never_ends_is_caught() {
    assert_caught(Mutant::ForgetResume, &[Promise::ComesToRest]);
}

#[test]
fn bytes_handed_in_after_later_ones_are_caught() {
    let promises = [Promise::Order, Promise::Protocol, Promise::Integrity];
    assert_caught(Mutant::HearPutAsideLater, &promises);
}

#[test]
fn bytes_handed_in_before_their_cause_are_caught() {
    let promises = [Promise::CauseBeforeEffect, Promise::SubscribeThenFlush];
    assert_caught(Mutant::ReapWhileDraining, &promises);
}

#[test]
fn a_message_that_leaks_to_another_account_is_caught() {
    assert_caught(Mutant::LeakToStranger, &[Promise::Integrity]);
}

#[test]
fn a_message_lost_between_accounts_is_caught() {
    let lost = [Promise::NothingLostSilently, Promise::SubscribeThenFlush];
    assert_caught(Mutant::LoseFromStream, &lost);
    assert_caught(Mutant::LoseRequest, &lost);
}

#[test]
fn imports_forgotten_by_a_reload_are_caught() {
    let lost = [Promise::NothingLostSilently, Promise::SubscribeThenFlush];
    assert_caught(Mutant::ForgetImports, &lost);
}

#[test]
fn a_lost_response_is_caught() {
    assert_caught(Mutant::LoseResponse, &[Promise::OneResponse]);
}

#[test]
fn bytes_that_a_move_forgets_are_caught() {
    let promises = [Promise::Protocol, Promise::ComesToRest, Promise::Integrity];
    assert_caught(Mutant::ForgetUnread, &promises);
}

#[test]
fn an_outbox_that_a_move_forgets_is_caught() {
    let promises = [Promise::NothingLostSilently, Promise::ComesToRest];
    assert_caught(Mutant::ForgetRest, &promises);
}

#[test]
fn reading_in_the_middle_of_a_move_is_caught() {
    let promises = [Promise::CauseBeforeEffect, Promise::SubscribeThenFlush];
    assert_caught(Mutant::ReadBeforeRest, &promises);
}

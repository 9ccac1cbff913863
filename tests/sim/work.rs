//! How often a run has met the rare cases. A simulator that never meets them proves nothing.

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Work {
    pub(crate) steps: u64,
    pub(crate) messages: u64,
    pub(crate) deliveries: u64,
    /// Turns that could not send because an announcement waited for room.
    pub(crate) held_sends: u64,
    /// Outboxes that waited because messages of their clients waited for room.
    pub(crate) held_back: u64,
    pub(crate) congested: u64,
    pub(crate) partial_sends: u64,
    pub(crate) handed_on: u64,
    pub(crate) group_gone: u64,
    pub(crate) slow_consumers: u64,
    pub(crate) pauses: u64,
    pub(crate) hang_ups: u64,
    pub(crate) crossed_streams: u64,
    pub(crate) crossed_requests: u64,
    pub(crate) crossed_responses: u64,
    pub(crate) reloads: u64,
    /// Buffers for which the budget did not suffice.
    pub(crate) put_aside: u64,
    /// Turns that left long work to the next one.
    pub(crate) jobs_left: u64,
    /// Turns that left parcels of the drain to the next one.
    pub(crate) drains_cut: u64,
    /// Connections that were to move to another shard, and those that have. Some came to a shard
    /// that had older settings.
    pub(crate) moves_begun: u64,
    pub(crate) moves: u64,
    pub(crate) moves_early: u64,
}

impl Work {
    pub(crate) fn add(&mut self, other: &Work) {
        self.steps += other.steps;
        self.messages += other.messages;
        self.deliveries += other.deliveries;
        self.held_sends += other.held_sends;
        self.held_back += other.held_back;
        self.congested += other.congested;
        self.partial_sends += other.partial_sends;
        self.handed_on += other.handed_on;
        self.group_gone += other.group_gone;
        self.slow_consumers += other.slow_consumers;
        self.pauses += other.pauses;
        self.hang_ups += other.hang_ups;
        self.crossed_streams += other.crossed_streams;
        self.crossed_requests += other.crossed_requests;
        self.crossed_responses += other.crossed_responses;
        self.reloads += other.reloads;
        self.put_aside += other.put_aside;
        self.jobs_left += other.jobs_left;
        self.drains_cut += other.drains_cut;
        self.moves_begun += other.moves_begun;
        self.moves += other.moves;
        self.moves_early += other.moves_early;
    }

    /// Panics if one of the rare cases has not occurred.
    pub(crate) fn assert_all_seen(&self) {
        let rare = [
            self.held_sends,
            self.held_back,
            self.congested,
            self.partial_sends,
            self.handed_on,
            self.slow_consumers,
            self.pauses,
            self.hang_ups,
            self.crossed_streams,
            self.crossed_requests,
            self.crossed_responses,
            self.reloads,
            self.put_aside,
            self.jobs_left,
            self.drains_cut,
            self.moves,
            self.moves_begun - self.moves,
            self.moves_early,
        ];
        assert!(rare.iter().all(|count| *count > 0), "{self:#?}");
    }
}

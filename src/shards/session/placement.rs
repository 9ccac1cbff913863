//! The shards on which the parts of JetStream live.

use trunkline_base::fnv::fnv_1a_64;
use trunkline_base::ids::ShardId;

/// The shard of the coordinator.
pub(crate) const COORDINATOR_SHARD: ShardId = ShardId(0);

/// The shard of an account's front. All threads must find the same answer, so the hash has no
/// secret. The default account has the first shard, where light load gathers.
pub fn front_shard_of(account: &str, shards: usize) -> ShardId {
    let hash = fnv_1a_64(account.as_bytes()) ^ fnv_1a_64(b"$G");
    let shard = (hash >> 32) % shards as u64;
    ShardId(u8::try_from(shard).unwrap_or(0))
}

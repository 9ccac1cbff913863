//! The shards on which the parts of JetStream live.

use trunkline_base::fnv::fnv_1a_64;
use trunkline_base::ids::ShardId;

/// The shard of the coordinator.
pub(crate) const COORDINATOR_SHARD: ShardId = ShardId(0);

/// The shard of an account's JetStream frontend, which handles its API requests. All threads must
/// compute the same result, so the hash has no secret. The XOR maps the default account `$G` to the
/// first shard, where connections are concentrated under light load.
pub fn frontend_shard(account: &str, shard_count: usize) -> ShardId {
    let hash = fnv_1a_64(account.as_bytes()) ^ fnv_1a_64(b"$G");
    let shard = (hash >> 32) % shard_count as u64;
    ShardId(u8::try_from(shard).unwrap_or(0))
}

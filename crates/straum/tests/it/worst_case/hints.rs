//! Values that get a request past its handler's validation, to where the work is done. A schema
//! only has the fields' encodings. An API without hints gets guesses.
//!
//! There is one hint for each number, string and byte field, in the order of the schema and for all
//! versions. A hint is a list of alternatives: the usual value first, and the most extreme last.
//! `$` names something in the fixture. A leading `?` or `!` makes the enclosing array empty or
//! null, unless the case is about that array.

use kafka_protocol::messages::ApiKey;
use straum_protocol::schema::FieldKind;

/// Returns the hints for an API, separated by spaces.
pub(super) fn hints(key: ApiKey) -> Option<&'static str> {
    Some(match key {
        ApiKey::Produce => "null -1|0|1 30000 $topic $topic $partition $records",
        ApiKey::Fetch => {
            "-1 0|500|max 0|1|max max|1|max 0|1 0 -1|0 $topic $topic $partition -1 0|1 -1 -1 \
             max|1|max ?$topic $topic $partition empty"
        }
        ApiKey::ListOffsets => "-1 0|1 $topic $partition -1 -1|-2|-3|1 30000",
        ApiKey::Metadata => "$topic $topic 0|1 0|1 0|1",
        ApiKey::OffsetCommit => {
            "$group|$name $generation|-1 $member|empty null -1 $topic $partition 1|$index -1 \
             empty|$4kB"
        }
        ApiKey::OffsetFetch => "$group $topic $partition $group null -1 $topic $partition 0|1",
        ApiKey::FindCoordinator => "$group 0|1 $group",
        ApiKey::JoinGroup => {
            "$name|$group 6000|1800000 100|max empty|$member|empty null|$name consumer \
             range|$name $subscription|$4kB null"
        }
        ApiKey::Heartbeat => "$group $generation $member null",
        ApiKey::LeaveGroup => "$group $name|$member $name|$member null|$name null",
        ApiKey::SyncGroup => "$group $generation $member null consumer range $member|$name $4kB",
        ApiKey::DescribeGroups | ApiKey::ConsumerGroupDescribe | ApiKey::ShareGroupDescribe => {
            "$group 0|1"
        }
        ApiKey::ListGroups => "?Stable|$name ?classic|$name",
        ApiKey::CreateTopics => {
            "$name 1|-1|100|10000 -1 ?$index 1 ?retention.ms|$name 3600000 30000 0|1|0"
        }
        ApiKey::DeleteTopics => "$topic $topic $topic 30000",
        ApiKey::DeleteRecords => "$topic $partition 0|-1 30000",
        ApiKey::InitProducerId => "$name|null|$transaction 60000|900000 -1 -1",
        ApiKey::OffsetForLeaderEpoch => "-1 $topic $partition -1 0",
        ApiKey::AddPartitionsToTxn => "$transaction $producer $epoch $topic $partition",
        ApiKey::AddOffsetsToTxn => "$transaction $producer $epoch $group|$name",
        ApiKey::EndTxn => "$transaction $producer $epoch 0|1",
        ApiKey::TxnOffsetCommit => {
            "$transaction $group|$name $producer $epoch -1 empty null $topic $partition 1 -1 \
             empty|$4kB"
        }
        ApiKey::DescribeAcls | ApiKey::DeleteAcls => "1 null 1 null null 1 1",
        ApiKey::CreateAcls => "2 $name 3|4 User:nobody * 3 3",
        ApiKey::DescribeConfigs => "2|4|2 $topic|empty|$topic !retention.ms|$name 0|1 0|1",
        ApiKey::AlterConfigs => "2 $topic retention.ms|$name 3600000 0|1|0",
        ApiKey::IncrementalAlterConfigs => "2 $topic retention.ms|$name 0|1|2 3600000 0|1|0",
        ApiKey::DescribeLogDirs | ApiKey::DescribeProducers => "$topic $partition",
        ApiKey::CreatePartitions => "$topic 1000|10000 !1 30000 0|1|0",
        ApiKey::DeleteGroups => "$group",
        ApiKey::OffsetDelete | ApiKey::DescribeShareGroupOffsets => "$group $topic $partition",
        ApiKey::DescribeClientQuotas => "client-id 2|0 null|$name 0|1",
        // The number has the bits of 1e6.
        ApiKey::AlterClientQuotas => {
            "client-id|user $name producer_byte_rate 4696837146684686336 0|1|0 0|1|0"
        }
        ApiKey::DescribeUserScramCredentials => "$name",
        ApiKey::AlterUserScramCredentials => {
            "?$name 1 $name 1 4096 salt|$4kB 0123456789abcdef0123456789abcdef"
        }
        ApiKey::DescribeCluster => "0|1 1 0",
        ApiKey::WriteTxnMarkers => "1 0 0 $topic $partition 0",
        ApiKey::ElectLeaders => "0 $topic $partition 30000",
        ApiKey::AlterPartitionReassignments => "30000 1 $topic $partition 1",
        ApiKey::DescribeTransactions => "$transaction",
        ApiKey::ListTransactions => "?Ongoing|$name ?$producer -1 null|.*|(.*a){1,100}(.*b){1,100}",
        ApiKey::ConsumerGroupHeartbeat => {
            "$name|$group $name 0 null|$name null 30000|max $topic null|(.*a){1,100}|t.* \
             null|range|uniform ?$topic $partition"
        }
        ApiKey::DescribeTopicPartitions => "$topic 2000|max $topic 0",
        ApiKey::ShareGroupHeartbeat => "$name|$group member|$name 0 null|$name $topic",
        ApiKey::AlterShareGroupOffsets => "$name|$group|$name $topic $partition 0|max",
        ApiKey::DeleteShareGroupOffsets => "$group $topic",
        ApiKey::ShareFetch => {
            "$group|$name member 0 0 0 max 500|max 500 0|1 0 $topic $partition ?0 0|max $name|$4kB \
             ?$topic $partition"
        }
        ApiKey::ShareAcknowledge => {
            "$group|$name member 1|-1 0|1 $topic $partition 0 0|max $name|$4kB"
        }
        _ => return None,
    })
}

/// Returns the hint for a field of an API that has none.
pub(super) fn guess(kind: &FieldKind) -> &'static str {
    match kind {
        FieldKind::Fixed(16) => "$topic",
        FieldKind::Fixed(1) => "0|1|2",
        FieldKind::Fixed(_) | FieldKind::FixedArray(_) => "$partition|-1|1|30000|max",
        FieldKind::Bytes => "$name|$records|$4kB",
        _ => "$name|$topic|$group|$transaction|null|$name",
    }
}

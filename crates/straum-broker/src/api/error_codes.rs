//! Finds the error codes in a response, for the metrics and the audit log. A response type cannot
//! be encoded unless it is listed here.

use std::fmt;

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages;
use kafka_protocol::protocol::{Encodable, HeaderVersion};
use straum_protocol::names::error_name;

/// The distinct errors of one response, at any level: request, topic, partition or member.
#[derive(Clone, Debug, Default)]
pub struct ResponseErrors(Vec<ResponseError>);

impl ResponseErrors {
    /// Adds the error with this code, unless the code is 0.
    #[inline]
    pub(crate) fn insert(&mut self, code: i16) {
        if code != 0 {
            let error = ResponseError::try_from_code(code).filter(|error| !self.0.contains(error));
            self.0.extend(error);
        }
    }

    /// Returns the errors in the order in which they first occur.
    pub(crate) fn as_slice(&self) -> &[ResponseError] {
        &self.0
    }
}

/// Lists the errors by Kafka's names.
impl fmt::Display for ResponseErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let names: Vec<_> = self.0.iter().copied().map(error_name).collect();
        write!(f, "[{}]", names.join(","))
    }
}

/// The body of a response.
pub(crate) trait ResponseBody: Encodable + HeaderVersion + Send + Sync {
    /// Returns the errors in the response.
    fn errors(&self) -> ResponseErrors;
}

/// Inserts the codes at a path, whose segments are lists except for the last.
macro_rules! insert_codes {
    ($errors:ident, $parent:expr, $code:ident) => {
        $errors.insert($parent.$code)
    };
    ($errors:ident, $parent:expr, $list:ident . $($rest:ident).+) => {
        for child in &$parent.$list {
            insert_codes!($errors, child, $($rest).+);
        }
    };
}

/// Implements [`ResponseBody`], given the paths to each response's error codes.
macro_rules! response_bodies {
    ($($response:ident: $($($segment:ident).+),+;)*) => {$(
        impl ResponseBody for messages::$response {
            fn errors(&self) -> ResponseErrors {
                let mut errors = ResponseErrors::default();
                $(insert_codes!(errors, self, $($segment).+);)+
                errors
            }
        }
    )*};
}

response_bodies! {
    AddOffsetsToTxnResponse: error_code;
    AddPartitionsToTxnResponse:
        error_code, results_by_topic_v3_and_below.results_by_partition.partition_error_code;
    AddRaftVoterResponse: error_code;
    AlterClientQuotasResponse: entries.error_code;
    AlterConfigsResponse: responses.error_code;
    AlterPartitionReassignmentsResponse: error_code, responses.partitions.error_code;
    AlterReplicaLogDirsResponse: results.partitions.error_code;
    AlterShareGroupOffsetsResponse: error_code, responses.partitions.error_code;
    AlterUserScramCredentialsResponse: results.error_code;
    ApiVersionsResponse: error_code;
    ConsumerGroupDescribeResponse: groups.error_code;
    ConsumerGroupHeartbeatResponse: error_code;
    CreateAclsResponse: results.error_code;
    CreateDelegationTokenResponse: error_code;
    CreatePartitionsResponse: results.error_code;
    CreateTopicsResponse: topics.error_code;
    DeleteAclsResponse: filter_results.error_code, filter_results.matching_acls.error_code;
    DeleteGroupsResponse: results.error_code;
    DeleteRecordsResponse: topics.partitions.error_code;
    DeleteShareGroupOffsetsResponse: error_code, responses.error_code;
    DeleteTopicsResponse: responses.error_code;
    DescribeAclsResponse: error_code;
    DescribeClientQuotasResponse: error_code;
    DescribeClusterResponse: error_code;
    DescribeDelegationTokenResponse: error_code;
    DescribeGroupsResponse: groups.error_code;
    DescribeLogDirsResponse: error_code, results.error_code;
    DescribeProducersResponse: topics.partitions.error_code;
    DescribeQuorumResponse: error_code, topics.partitions.error_code;
    DescribeShareGroupOffsetsResponse: groups.error_code, groups.topics.partitions.error_code;
    DescribeTopicPartitionsResponse: topics.error_code, topics.partitions.error_code;
    DescribeTransactionsResponse: transaction_states.error_code;
    DescribeUserScramCredentialsResponse: error_code, results.error_code;
    ElectLeadersResponse: error_code, replica_election_results.partition_result.error_code;
    EndTxnResponse: error_code;
    ExpireDelegationTokenResponse: error_code;
    FetchResponse: error_code, responses.partitions.error_code;
    FindCoordinatorResponse: error_code, coordinators.error_code;
    GetTelemetrySubscriptionsResponse: error_code;
    HeartbeatResponse: error_code;
    IncrementalAlterConfigsResponse: responses.error_code;
    InitProducerIdResponse: error_code;
    JoinGroupResponse: error_code;
    LeaveGroupResponse: error_code, members.error_code;
    ListConfigResourcesResponse: error_code;
    ListGroupsResponse: error_code;
    ListOffsetsResponse: topics.partitions.error_code;
    ListPartitionReassignmentsResponse: error_code;
    ListTransactionsResponse: error_code;
    MetadataResponse: error_code, topics.error_code, topics.partitions.error_code;
    OffsetCommitResponse: topics.partitions.error_code;
    OffsetDeleteResponse: error_code, topics.partitions.error_code;
    OffsetFetchResponse:
        error_code, groups.error_code, topics.partitions.error_code,
        groups.topics.partitions.error_code;
    OffsetForLeaderEpochResponse: topics.partitions.error_code;
    ProduceResponse: responses.partition_responses.error_code;
    PushTelemetryResponse: error_code;
    RemoveRaftVoterResponse: error_code;
    RenewDelegationTokenResponse: error_code;
    SaslAuthenticateResponse: error_code;
    SaslHandshakeResponse: error_code;
    ShareGroupDescribeResponse: groups.error_code;
    ShareGroupHeartbeatResponse: error_code;
    SyncGroupResponse: error_code;
    TxnOffsetCommitResponse: topics.partitions.error_code;
    UnregisterBrokerResponse: error_code;
    UpdateFeaturesResponse: error_code, results.error_code;
    WriteTxnMarkersResponse: markers.topics.partitions.error_code;
}

//! The rights of a request: to which topics, groups and so on its client may do something. Each kind of request declares its rights in the table of all requests. Handlers find topics only
//! through [`Access`], which checks these rights.

use kafka_protocol::error::ResponseError;
use uuid::Uuid;

use crate::metadata::acls::Resource;
use crate::metadata::clients::Client;
use crate::metadata::rules::Operation;
use crate::metadata::topics::{Topic, Topics};

/// The operation that a kind of request needs to be allowed, for each type of resource that it names. Without one, it can use none.
#[derive(Clone, Copy, Debug)]
pub struct Rights {
    topic: Option<Operation>,
    group: Option<Operation>,
    transactional_id: Option<Operation>,
    cluster: Option<Operation>,
    /// The operation on the cluster that stands for the one on each topic or group.
    instead: Option<Operation>,
}

impl Rights {
    /// No resource is used.
    pub const NONE: Self =
        Self { topic: None, group: None, transactional_id: None, cluster: None, instead: None };

    /// Topics are used.
    #[must_use]
    pub const fn topic(self, operation: Operation) -> Self {
        Self { topic: Some(operation), ..self }
    }

    /// Consumer groups are used.
    #[must_use]
    pub const fn group(self, operation: Operation) -> Self {
        Self { group: Some(operation), ..self }
    }

    /// Transactional ids are used.
    #[must_use]
    pub const fn transactional_id(self, operation: Operation) -> Self {
        Self { transactional_id: Some(operation), ..self }
    }

    /// The cluster as a whole is used.
    #[must_use]
    pub const fn cluster(self, operation: Operation) -> Self {
        Self { cluster: Some(operation), ..self }
    }

    /// An operation on the cluster is enough, without a right to the topics or groups.
    #[must_use]
    pub const fn or_cluster(self, operation: Operation) -> Self {
        Self { instead: Some(operation), ..self }
    }
}

/// The topics, groups and so on that a client may use with one request.
#[derive(Clone, Copy, Debug)]
pub struct Access<'a> {
    topics: &'a Topics,
    client: &'a Client,
    rights: &'a Rights,
}

impl<'a> Access<'a> {
    /// The access of `client` with a request that needs `rights`.
    pub fn new(topics: &'a Topics, client: &'a Client, rights: &'a Rights) -> Self {
        Self { topics, client, rights }
    }

    /// Whether the client may do something beyond the request's rights.
    pub fn may(&self, operation: Operation, resource: Resource<'_>) -> bool {
        let may = self.topics.acls().may(self.client.user(), operation, resource);
        if !may {
            tracing::debug!("{} may not {operation:?} {resource:?}", &*self.client.principal);
        }
        may
    }

    fn check(&self, right: Option<Operation>, resource: Resource<'_>) -> Result<(), ResponseError> {
        let may =
            |right: Option<Operation>, resource| right.is_some_and(|it| self.may(it, resource));
        if may(right, resource) || may(self.rights.instead, Resource::Cluster) {
            Ok(())
        } else {
            Err(resource.refusal())
        }
    }

    /// Checks the right to the cluster as a whole.
    ///
    /// # Errors
    /// `CLUSTER_AUTHORIZATION_FAILED`.
    pub fn cluster(&self) -> Result<(), ResponseError> {
        self.check(self.rights.cluster, Resource::Cluster)
    }

    /// Checks the right to the cluster as a whole. That to write to any topic is enough, too (KIP-679).
    ///
    /// # Errors
    /// `CLUSTER_AUTHORIZATION_FAILED`.
    pub fn cluster_or_writable_topic(&self) -> Result<(), ResponseError> {
        let acls = self.topics.acls();
        let may_write = || acls.may_with_some_topic(self.client.user(), Operation::Write);
        self.cluster().or_else(|error| if may_write() { Ok(()) } else { Err(error) })
    }

    /// Checks the right to the rules themselves. Before they count, only super users have it.
    ///
    /// # Errors
    /// `SECURITY_DISABLED`, or `CLUSTER_AUTHORIZATION_FAILED`.
    pub fn rules(&self) -> Result<(), ResponseError> {
        let acls = self.topics.acls();
        if acls.are_on() || acls.is_super_user(self.client.user()) {
            return self.cluster();
        }
        Err(ResponseError::SecurityDisabled)
    }

    /// Checks the right to change users. Before rules count, only super users have it; without any, those who need no login.
    ///
    /// # Errors
    /// `CLUSTER_AUTHORIZATION_FAILED`.
    pub fn users(&self) -> Result<(), ResponseError> {
        let may = self.topics.acls().may_administer(self.client.user());
        if may { Ok(()) } else { Err(ResponseError::ClusterAuthorizationFailed) }
    }

    /// Checks the right to a consumer group, whether it exists or not.
    ///
    /// # Errors
    /// `GROUP_AUTHORIZATION_FAILED`.
    pub fn group(&self, id: &str) -> Result<(), ResponseError> {
        self.check(self.rights.group, Resource::Group(id))
    }

    /// Checks the right to a transactional id, whether it exists or not.
    ///
    /// # Errors
    /// `TRANSACTIONAL_ID_AUTHORIZATION_FAILED`.
    pub fn transactional_id(&self, id: &str) -> Result<(), ResponseError> {
        self.check(self.rights.transactional_id, Resource::TransactionalId(id))
    }

    /// Checks the right to a topic, whether it exists or not.
    ///
    /// # Errors
    /// `TOPIC_AUTHORIZATION_FAILED`.
    pub fn topic_name(&self, name: &str) -> Result<(), ResponseError> {
        self.check(self.rights.topic, Resource::Topic(name))
    }

    /// The topic of this name.
    ///
    /// # Errors
    /// `TOPIC_AUTHORIZATION_FAILED`, whether it exists or not, or `UNKNOWN_TOPIC_OR_PARTITION`.
    pub fn topic(&self, name: &str) -> Result<&'a Topic, ResponseError> {
        self.topic_name(name)?;
        self.topics.get(name).ok_or(ResponseError::UnknownTopicOrPartition)
    }

    /// The topic with this id, and its name.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC_ID`, or `TOPIC_AUTHORIZATION_FAILED`. Ids are no secrets, as in Kafka.
    pub fn topic_by_id(&self, id: Uuid) -> Result<(&'a str, &'a Topic), ResponseError> {
        let (name, topic) = self.topics.by_id(id).ok_or(ResponseError::UnknownTopicId)?;
        self.topic_name(name)?;
        Ok((name, topic))
    }

    /// All topics, for a client with the right to the cluster as a whole.
    ///
    /// # Errors
    /// `CLUSTER_AUTHORIZATION_FAILED`.
    pub fn all_topics(&self) -> Result<&'a Topics, ResponseError> {
        self.cluster().map(|()| self.topics)
    }

    /// The name of the topic with this id, whether the client may know it or not.
    pub fn name_of(&self, id: Uuid) -> Option<&'a str> {
        self.topics.by_id(id).map(|(name, _)| name)
    }

    /// The log of a partition.
    ///
    /// # Errors
    /// The errors of [`topic`](Self::topic).
    pub fn log(&self, topic: &str, partition: i32) -> Result<&'a str, ResponseError> {
        self.partition(topic, partition).map(|(_, log)| log)
    }

    /// The id of a topic, and the log of one of its partitions.
    ///
    /// # Errors
    /// The errors of [`topic`](Self::topic).
    pub fn partition(&self, name: &str, partition: i32) -> Result<(Uuid, &'a str), ResponseError> {
        let topic = self.topic(name)?;
        let log = topic.log(partition).ok_or(ResponseError::UnknownTopicOrPartition)?;
        Ok((topic.id, log))
    }

    /// The topics that the client may use, from a name on and in order.
    pub fn topics_from(self, name: &str) -> impl Iterator<Item = (&'a str, &'a Topic)> {
        self.topics.from(name).filter(move |(name, _)| self.topic_name(name).is_ok())
    }

    /// All operations that the client may do with the cluster, as a set of bits. Who may not describe it is told of none.
    pub fn cluster_operations(&self) -> i32 {
        self.cluster().map_or(0, |()| self.operations(Resource::Cluster))
    }

    /// All operations that the client may do with a resource, as a set of bits.
    pub fn operations(&self, resource: Resource<'_>) -> i32 {
        self.topics.acls().operations(self.client.user(), resource)
    }
}

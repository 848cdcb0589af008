//! Authorization of a request. Each API declares the permissions it requires in the `APIS` table.
//! Handlers look up topics only through [`Access`], which checks them.

use kafka_protocol::error::ResponseError;
use uuid::Uuid;

use crate::metadata::acl_binding::Operation;
use crate::metadata::acls::Resource;
use crate::metadata::clients::Client;
use crate::metadata::image::MetadataImage;
use crate::metadata::topics::Topic;

/// The operation that an API requires on each resource type. Without one, it can use no resource of
/// that type.
#[derive(Clone, Copy, Debug)]
pub struct Permissions {
    topic: Option<Operation>,
    group: Option<Operation>,
    transactional_id: Option<Operation>,
    cluster: Option<Operation>,
    /// The cluster operation that substitutes for the one on each topic or group.
    instead: Option<Operation>,
}

impl Permissions {
    /// Requires no permission.
    pub const NONE: Self =
        Self { topic: None, group: None, transactional_id: None, cluster: None, instead: None };

    /// Requires this operation on topics.
    #[must_use]
    pub const fn topic(self, operation: Operation) -> Self {
        Self { topic: Some(operation), ..self }
    }

    /// Requires this operation on consumer groups.
    #[must_use]
    pub const fn group(self, operation: Operation) -> Self {
        Self { group: Some(operation), ..self }
    }

    /// Requires this operation on transactional ids.
    #[must_use]
    pub const fn transactional_id(self, operation: Operation) -> Self {
        Self { transactional_id: Some(operation), ..self }
    }

    /// Requires this operation on the cluster.
    #[must_use]
    pub const fn cluster(self, operation: Operation) -> Self {
        Self { cluster: Some(operation), ..self }
    }

    /// Accepts this operation on the cluster instead of the one on topics or groups.
    #[must_use]
    pub const fn or_cluster(self, operation: Operation) -> Self {
        Self { instead: Some(operation), ..self }
    }
}

/// The resources that a client is authorized to use in one request.
#[derive(Clone, Copy, Debug)]
pub struct Access<'a> {
    image: &'a MetadataImage,
    client: &'a Client,
    permissions: &'a Permissions,
}

impl<'a> Access<'a> {
    /// The access of `client` with a request that needs `permissions`.
    pub fn new(image: &'a MetadataImage, client: &'a Client, permissions: &'a Permissions) -> Self {
        Self { image, client, permissions }
    }

    /// Authorizes an operation other than those that the API declares.
    pub fn may(&self, operation: Operation, resource: Resource<'_>) -> bool {
        let may = self.image.acls().may(self.client.user(), operation, resource);
        if !may {
            tracing::debug!("{} may not {operation:?} {resource:?}", &*self.client.principal);
        }
        may
    }

    fn check(&self, right: Option<Operation>, resource: Resource<'_>) -> Result<(), ResponseError> {
        let may =
            |right: Option<Operation>, resource| right.is_some_and(|it| self.may(it, resource));
        if may(right, resource) || may(self.permissions.instead, Resource::Cluster) {
            Ok(())
        } else {
            Err(resource.refusal())
        }
    }

    /// Authorizes access to the cluster.
    ///
    /// # Errors
    /// `CLUSTER_AUTHORIZATION_FAILED`.
    pub fn cluster(&self) -> Result<(), ResponseError> {
        self.check(self.permissions.cluster, Resource::Cluster)
    }

    /// Authorizes access to the cluster. Permission to write to any topic also suffices (KIP-679).
    ///
    /// # Errors
    /// `CLUSTER_AUTHORIZATION_FAILED`.
    pub fn cluster_or_writable_topic(&self) -> Result<(), ResponseError> {
        let acls = self.image.acls();
        let may_write = || acls.may_with_some_topic(self.client.user(), Operation::Write);
        self.cluster().or_else(|error| if may_write() { Ok(()) } else { Err(error) })
    }

    /// Authorizes access to ACLs. Until they are enforced, only super users have it.
    ///
    /// # Errors
    /// `SECURITY_DISABLED`, or `CLUSTER_AUTHORIZATION_FAILED`.
    pub fn acls(&self) -> Result<(), ResponseError> {
        let acls = self.image.acls();
        if acls.are_enforced() || acls.is_super_user(self.client.user()) {
            return self.cluster();
        }
        Err(ResponseError::SecurityDisabled)
    }

    /// Authorizes changes to users. Until ACLs are enforced, only super users may make them or, if
    /// there are none, anonymous clients.
    ///
    /// # Errors
    /// `CLUSTER_AUTHORIZATION_FAILED`.
    pub fn users(&self) -> Result<(), ResponseError> {
        let may = self.image.acls().may_administer(self.client.user());
        if may { Ok(()) } else { Err(ResponseError::ClusterAuthorizationFailed) }
    }

    /// Authorizes access to a consumer group, whether it exists or not.
    ///
    /// # Errors
    /// `GROUP_AUTHORIZATION_FAILED`.
    pub fn group(&self, id: &str) -> Result<(), ResponseError> {
        self.check(self.permissions.group, Resource::Group(id))
    }

    /// Authorizes access to a transactional id, whether it exists or not.
    ///
    /// # Errors
    /// `TRANSACTIONAL_ID_AUTHORIZATION_FAILED`.
    pub fn transactional_id(&self, id: &str) -> Result<(), ResponseError> {
        self.check(self.permissions.transactional_id, Resource::TransactionalId(id))
    }

    /// Authorizes access to a topic, whether it exists or not.
    ///
    /// # Errors
    /// `TOPIC_AUTHORIZATION_FAILED`.
    pub fn topic_name(&self, name: &str) -> Result<(), ResponseError> {
        self.check(self.permissions.topic, Resource::Topic(name))
    }

    /// The topic of this name.
    ///
    /// # Errors
    /// `TOPIC_AUTHORIZATION_FAILED`, whether it exists or not, or `UNKNOWN_TOPIC_OR_PARTITION`.
    pub fn topic(&self, name: &str) -> Result<&'a Topic, ResponseError> {
        self.topic_name(name)?;
        self.image.topic(name).ok_or(ResponseError::UnknownTopicOrPartition)
    }

    /// The topic with this id.
    ///
    /// # Errors
    /// `UNKNOWN_TOPIC_ID`, or `TOPIC_AUTHORIZATION_FAILED`. As in Kafka, ids are not secret.
    pub fn topic_by_id(&self, id: Uuid) -> Result<&'a Topic, ResponseError> {
        let topic = self.image.topic_by_id(id).ok_or(ResponseError::UnknownTopicId)?;
        self.topic_name(&topic.name).map(|()| topic)
    }

    /// All topics, for a client with the cluster permission.
    ///
    /// # Errors
    /// `CLUSTER_AUTHORIZATION_FAILED`.
    pub fn all_topics(&self) -> Result<impl Iterator<Item = &'a Topic> + use<'a>, ResponseError> {
        self.cluster().map(|()| self.image.topics_from(""))
    }

    /// Whether a topic exists, without authorization.
    pub fn exists(&self, name: &str) -> bool {
        self.image.topic(name).is_some()
    }

    /// The name of the topic with this id, without authorization.
    pub fn name_of(&self, id: Uuid) -> Option<&'a str> {
        self.image.topic_by_id(id).map(|topic| &*topic.name)
    }

    /// The topic and the partition index of a log, if the client may use the topic.
    pub fn partition_of(&self, log: &str) -> Option<(&'a Topic, i32)> {
        self.image.partition_of(log).filter(|(topic, _)| self.topic_name(&topic.name).is_ok())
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

    /// The authorized topics, in order, starting at `name`.
    pub fn topics_from(self, name: &str) -> impl Iterator<Item = &'a Topic> + use<'a> {
        self.image.topics_from(name).filter(move |topic| self.topic_name(&topic.name).is_ok())
    }

    /// The authorized operations on the cluster, as a bit set. Empty without `Describe` permission.
    pub fn cluster_operations(&self) -> i32 {
        self.cluster().map_or(0, |()| self.operations(Resource::Cluster))
    }

    /// The authorized operations on a resource, as a bit set.
    pub fn operations(&self, resource: Resource<'_>) -> i32 {
        self.image.acls().operations(self.client.user(), resource)
    }
}

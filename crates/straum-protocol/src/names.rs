//! Kafka's names of APIs and errors, and its limit on the names of topics.

use kafka_protocol::error::ResponseError;
use kafka_protocol::messages::ApiKey;

/// The maximum length of a topic's name.
pub const MAX_TOPIC_NAME_BYTES: usize = 249;

/// The API key of Straum's inter-broker messages. Kafka does not use it.
pub const PEER_API_KEY: i16 = 0x5354;

/// Returns the name of an API, or its key if it is unknown.
pub fn api_name(key: i16) -> String {
    if key == PEER_API_KEY {
        return "InterBroker".to_owned();
    }
    ApiKey::try_from(key).map_or_else(|()| key.to_string(), |key| format!("{key:?}"))
}

/// Returns Kafka's name of an error, such as `UNKNOWN_TOPIC_OR_PARTITION`.
pub fn error_name(error: ResponseError) -> String {
    if let ResponseError::Unknown(number) = error {
        return format!("error code {number}");
    }
    let mut name = String::new();
    for character in format!("{error:?}").chars() {
        if character.is_ascii_uppercase() && !name.is_empty() {
            name.push('_');
        }
        name.push(character.to_ascii_uppercase());
    }
    name
}

//! SCRAM credentials (RFC 5802), which verify a password without storing it. Each credential is a
//! register in the journal, so every broker knows it.

use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use rpds::RedBlackTreeMapSync;
use serde::{Deserialize, Serialize};
use straum_engine::RegisterVersion;
use straum_protocol::scram::{MIN_ITERATIONS, ScramCredential, ScramMechanism, encode_salt};
use straum_protocol::secret::Secret;

use crate::metadata::registers::{
    FAKE_CREDENTIAL_SECRET, USER_PREFIX, UnreadableRegister, to_json,
};

/// The stored form of a credential: JSON with Base64 values. Fields may be added, but an existing
/// field must never change its meaning.
#[derive(Serialize, Deserialize)]
struct StoredCredential {
    salt: String,
    iterations: u32,
    stored_key: String,
    server_key: String,
    #[serde(default)]
    user_id: u64,
}

fn decode_credential(mechanism: ScramMechanism, value: &[u8]) -> Option<ScramCredential> {
    let stored: StoredCredential = serde_json::from_slice(value).ok()?;
    let bytes = |text: &str| STANDARD.decode(text).ok();
    Some(ScramCredential {
        mechanism,
        salt: bytes(&stored.salt)?,
        iterations: stored.iterations,
        stored_key: bytes(&stored.stored_key)?.as_slice().into(),
        server_key: bytes(&stored.server_key)?.as_slice().into(),
        user_id: stored.user_id,
    })
}

/// Encodes a credential for its register.
pub fn encode_credential(credential: &ScramCredential) -> Vec<u8> {
    let stored = StoredCredential {
        salt: STANDARD.encode(&credential.salt),
        iterations: credential.iterations,
        stored_key: STANDARD.encode(&*credential.stored_key),
        server_key: STANDARD.encode(&*credential.server_key),
        user_id: credential.user_id,
    };
    to_json(&stored).into_bytes()
}

/// Returns the name of a credential's register.
pub fn register_name(mechanism: ScramMechanism, user: &str) -> String {
    format!("{USER_PREFIX}{}/{user}", mechanism.name())
}

/// A credential, and the version of its register.
#[derive(Clone, Debug)]
struct VersionedCredential {
    version: RegisterVersion,
    credential: ScramCredential,
}

/// The users that have SCRAM credentials.
#[derive(Clone, Debug, Default)]
pub struct ScramUsers {
    /// For each mechanism of [`ScramMechanism::ALL`], the credentials by user name.
    credentials: [RedBlackTreeMapSync<Box<str>, VersionedCredential>; 2],
    secret: Option<Arc<Secret>>,
}

impl ScramUsers {
    /// Applies a change to a credential's register or to [`FAKE_CREDENTIAL_SECRET`].
    pub(super) fn apply_register_change(
        &mut self,
        register: &str,
        stored: Option<(RegisterVersion, &[u8])>,
    ) -> Result<(), UnreadableRegister> {
        if register == FAKE_CREDENTIAL_SECRET {
            self.secret = stored.map(|(_, secret)| Arc::new(secret.into()));
            return Ok(());
        }
        let unreadable = || UnreadableRegister::new(register, &"invalid SCRAM credential");
        let (mechanism_name, user) =
            register[USER_PREFIX.len()..].split_once('/').ok_or_else(unreadable)?;
        let mechanism = ScramMechanism::ALL
            .into_iter()
            .find(|candidate| candidate.name() == mechanism_name)
            .ok_or_else(unreadable)?;
        let credentials = &mut self.credentials[mechanism as usize];
        match stored {
            Some((version, value)) => {
                let credential = decode_credential(mechanism, value).ok_or_else(unreadable)?;
                credentials.insert_mut(user.into(), VersionedCredential { version, credential });
            }
            None => _ = credentials.remove_mut(user),
        }
        Ok(())
    }

    pub(super) fn credential_count(&self) -> usize {
        self.credentials.iter().map(RedBlackTreeMapSync::size).sum()
    }

    /// Returns a user's credential for a mechanism.
    pub fn credential(&self, mechanism: ScramMechanism, user: &str) -> Option<&ScramCredential> {
        self.credentials[mechanism as usize].get(user).map(|stored| &stored.credential)
    }

    /// Returns the version of a credential's register, or 0 if there is no such credential.
    pub fn credential_version(&self, mechanism: ScramMechanism, user: &str) -> RegisterVersion {
        self.credentials[mechanism as usize].get(user).map_or(0, |stored| stored.version)
    }

    /// Returns whether a user has any credential.
    pub fn contains(&self, user: &str) -> bool {
        self.credentials.iter().any(|credentials| credentials.contains_key(user))
    }

    /// Returns the [id](ScramCredential::user_id) of a user that has any credential.
    pub fn user_id(&self, user: &str) -> Option<u64> {
        let stored = self.credentials.iter().find_map(|credentials| credentials.get(user))?;
        Some(stored.credential.user_id)
    }

    /// Returns the user names, once for each credential.
    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.credentials.iter().flat_map(|credentials| credentials.keys().map(|name| &**name))
    }

    /// Returns a credential for an unknown user, which no password matches. It resembles a real
    /// credential and is the same on every broker, so authentication does not reveal whether a user
    /// exists.
    pub(crate) fn fake_credential(&self, mechanism: ScramMechanism, user: &str) -> ScramCredential {
        let secret = self.secret.as_deref().map_or(&[][..], |secret| secret);
        let bytes = |label: &str| mechanism.sign(secret, format!("{label} {user}").as_bytes());
        let real =
            self.credentials[mechanism as usize].values().next().map(|stored| &stored.credential);
        let random = bytes("salt").as_ref().first_chunk().copied().unwrap_or_default();
        ScramCredential {
            mechanism,
            salt: encode_salt(random),
            iterations: real.map_or(MIN_ITERATIONS.unsigned_abs(), |real| real.iterations),
            stored_key: bytes("stored").as_ref().into(),
            server_key: bytes("server").as_ref().into(),
            user_id: 0,
        }
    }
}

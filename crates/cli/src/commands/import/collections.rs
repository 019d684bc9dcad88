//! Stores Redis's collections. A key gets its whole collection at once, or keeps what it had.
//!
//! A small collection replaces its key in one request. A larger one is built under a staging key,
//! which RENAME then moves to the real key in constant time. The staging key expires unless the
//! import goes on, so an import that is killed leaves nothing behind for good.
//!
//! A few keys can have no staging key. If their collection is too large for one request, it is
//! built in place, where readers see it grow, and only if that destroys no old value.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use cirrus_client::v1::RedisWatch;
use cirrus_client::{Client, ClientError, Failure, Reason};
use cirrus_platform::retry::RetryPolicy;
use cirrus_proto::limits::Limits;
use cirrus_proto::routing::{key_of_user, routing_key};
use cirrus_redis_commands::Reply;
use futures::{StreamExt as _, stream};

use super::checks::{check_key_size, check_value_size};
use super::keys::is_refused;
use super::source::{Content, Effect, Sink, Stored};
use crate::collection_dump::{BYTES_TARGET, COMMANDS, WORDS_TARGET, Words, execute, with_key};
use crate::moments::now_ms;
use crate::output::cell;

/// Number of collections that are stored at the same time.
const AT_ONCE: usize = 64;
/// A staging key expires this long after its last part.
const STAGING_LIFETIME: Duration = Duration::from_secs(5 * 60);
/// A staging key repeats this much of its key, or the hash tag if that ends later.
const STAGING_PREFIX_BYTES: usize = 1024;
/// The attempts to write a key on the condition that it is still missing. The condition also fails
/// if the shard gets another leader.
const RETRY_IF_ABSENT: RetryPolicy =
    RetryPolicy::linear(Duration::from_millis(20)).with_attempts_max(10);

#[derive(Clone, Debug, PartialEq)]
pub(super) struct Collection {
    pub(super) key: Bytes,
    /// Unix time; 0 if it never expires.
    pub(super) expires_at_ms: u64,
    /// The commands that build the collection, without their key.
    pub(super) commands: Vec<Words>,
}

impl Content for Collection {
    fn bytes(&self) -> usize {
        let words = self.commands.iter().flatten();
        let command_bytes: usize = words.map(|word| word.len() + size_of::<Bytes>()).sum();
        self.key.len() + command_bytes
    }

    fn name(&self) -> String {
        format!("key {}", cell(&self.key))
    }
}

impl Collection {
    /// Checks that all commands are of the kinds that a dump has. A file must not be able to run
    /// commands on other keys.
    fn check_commands(&self) -> Result<(), Failure> {
        for words in &self.commands {
            let is_allowed = words.len() > 1 && COMMANDS.iter().any(|name| words[0] == name);
            if !is_allowed {
                let names = COMMANDS.join(", ");
                let problem =
                    format!("each command must be one of {names}, and must have arguments");
                return Err(Failure::invalid_field("commands", problem));
            }
        }
        Ok(())
    }

    /// Checks the collection as far as a dry run can.
    pub(super) fn check(&self) -> Result<(), Failure> {
        check_key_size(self.key.len())?;
        let longest_word = self.commands.iter().flatten().map(Bytes::len).max();
        check_value_size("element", longest_word.unwrap_or(0))?;
        self.check_commands()
    }

    fn expires(&self) -> bool {
        self.expires_at_ms != 0
    }

    /// Returns the command that gives a key the collection's expiry, or none.
    fn expiry_command(&self) -> Words {
        if self.expires() {
            vec!["PEXPIREAT".into(), self.expires_at_ms.to_string().into()]
        } else {
            vec!["PERSIST".into()]
        }
    }

    /// Returns the commands, in RESP, that replace the key's value with the whole collection.
    fn replacement(&self) -> Bytes {
        let key = &self.key;
        let mut commands = vec![with_key(key, &["DEL".into()])];
        for words in &self.commands {
            commands.push(with_key(key, words));
        }
        commands.push(with_key(key, &self.expiry_command()));
        commands.concat().into()
    }

    /// Returns the commands, in RESP, that give the staged parts the collection's key and expiry.
    /// They fail if the parts are gone, also if these were staged under the key itself.
    fn publication(&self, staging_key: &Bytes) -> Bytes {
        let rename = with_key(staging_key, &["RENAME".into(), self.key.clone()]);
        let set_expiry = with_key(&self.key, &self.expiry_command());
        [rename, set_expiry].concat().into()
    }
}

pub(super) struct Collections {
    pub(super) client: Client,
    pub(super) if_absent: bool,
}

impl Collections {
    async fn store_one(&self, collection: &Collection) -> Result<Effect, ClientError> {
        collection.check_commands()?;
        // A collection has no commands if it has vanished from its source while it was read.
        let has_expired = collection.expires() && collection.expires_at_ms <= now_ms();
        if has_expired || collection.commands.is_empty() {
            return Ok(Effect::Expired);
        }

        let parts = split_into_parts(&collection.commands);
        if parts.len() == 1 {
            return self
                .publish(&collection.key, collection.replacement())
                .await;
        }
        match staging_key(&collection.key, rand::random()) {
            Some(staging_key) => self.store_in_parts(collection, &parts, &staging_key).await,
            None => self.store_without_staging_key(collection, &parts).await,
        }
    }

    /// Replaces the key in one request if the cluster accepts that. Otherwise builds the collection
    /// in place, unless the key has a value.
    async fn store_without_staging_key(
        &self,
        collection: &Collection,
        parts: &[&[Words]],
    ) -> Result<Effect, ClientError> {
        let key = &collection.key;
        if self.if_absent && self.watch_missing(key).await?.is_none() {
            self.check_is_no_leftover(key).await?;
            return Ok(Effect::Existing);
        }

        let replacement = collection.replacement();
        let limit_bytes = Limits::DEFAULT.write_set_bytes;
        let refusal = if replacement.len() > limit_bytes {
            let problem = format!(
                "the collection takes {} bytes, above the limit of {limit_bytes} for replacing \
                 this existing key; delete the key first",
                replacement.len()
            );
            ClientError::from(Failure::invalid_field("commands", problem))
        } else {
            match self.publish(key, replacement).await {
                Err(error) if is_refused(&error) => error,
                outcome => return outcome,
            }
        };

        match self.build_in_place(collection, parts).await? {
            Effect::Existing if !self.if_absent => Err(refusal),
            effect => Ok(effect),
        }
    }

    /// Fails if a key's value may be the first parts of an import that was killed. To count it as
    /// existing would leave the key without its collection once these have expired.
    async fn check_is_no_leftover(&self, key: &Bytes) -> Result<(), ClientError> {
        let reply = self.run(key, with_key(key, &["PTTL".into()]), None).await?;
        let Reply::Integer(remaining_ms) = reply else {
            return Err(Failure::bug("the reply to PTTL is malformed").into());
        };

        // The number is negative if the key has no expiry.
        let remaining = u64::try_from(remaining_ms).map(Duration::from_millis);
        if remaining.is_ok_and(|remaining| remaining <= STAGING_LIFETIME) {
            let problem = format!(
                "expires in {remaining_ms} ms, and may be left over from an earlier import; \
                 repeat the import after the key has expired"
            );
            return Err(Failure::invalid_field("key", problem).into());
        }
        Ok(())
    }

    /// Builds the collection under its own key, if that is missing. Until it is complete, the key
    /// expires like a staging key.
    async fn build_in_place(
        &self,
        collection: &Collection,
        parts: &[&[Words]],
    ) -> Result<Effect, ClientError> {
        let key = &collection.key;
        let first_part = staging_commands(key, parts[0]);
        if let Effect::Existing = self.publish_if_absent(key, first_part).await? {
            return Ok(Effect::Existing);
        }

        let building = async {
            self.stage_later_parts(&parts[1..], key).await?;
            self.run(key, collection.publication(key), None).await?;
            Ok(Effect::Written)
        };
        self.discard_unless_published(key, building).await
    }

    /// Builds the collection under the staging key, and then gives it its real name.
    async fn store_in_parts(
        &self,
        collection: &Collection,
        parts: &[&[Words]],
        staging_key: &Bytes,
    ) -> Result<Effect, ClientError> {
        let key = &collection.key;
        // This only saves work. The key is checked again when it is written.
        if self.if_absent && self.watch_missing(key).await?.is_none() {
            return Ok(Effect::Existing);
        }

        let building = async {
            let first_part = staging_commands(staging_key, parts[0]);
            self.run(staging_key, first_part, None).await?;
            self.stage_later_parts(&parts[1..], staging_key).await?;
            self.publish(key, collection.publication(staging_key)).await
        };
        self.discard_unless_published(staging_key, building).await
    }

    /// Runs the parts that follow the first one. Fails if the key has expired or was flushed, since
    /// a later part would create it anew, without the earlier ones.
    async fn stage_later_parts(&self, parts: &[&[Words]], key: &Bytes) -> Result<(), ClientError> {
        for part in parts {
            let commands = [require_key(key), staging_commands(key, part)].concat();
            self.run(key, commands.into(), None).await?;
        }
        Ok(())
    }

    /// Awaits the building of a collection, and deletes its parts if it is certain that they have
    /// not been published.
    async fn discard_unless_published(
        &self,
        staging_key: &Bytes,
        building: impl Future<Output = Result<Effect, ClientError>>,
    ) -> Result<Effect, ClientError> {
        let outcome = building.await;

        // After any other error the cluster may not answer, and the staging key is left to expire.
        let is_abandoned = match &outcome {
            Ok(Effect::Written) => false,
            Ok(Effect::Existing | Effect::Expired) => true,
            Err(error) => is_refused(error),
        };
        if is_abandoned {
            self.discard(staging_key).await;
        }
        outcome
    }

    /// Frees a staging key's space now, instead of when it expires.
    async fn discard(&self, staging_key: &Bytes) {
        let delete = with_key(staging_key, &["DEL".into()]);
        if let Err(error) = self.run(staging_key, delete, None).await {
            tracing::debug!(%error, "a staging key was not deleted, and is left to expire");
        }
    }

    /// Runs the commands that give a key its new value. With `--if-absent`, they only run if the
    /// key is missing at that very moment.
    async fn publish(&self, key: &Bytes, commands: Bytes) -> Result<Effect, ClientError> {
        if self.if_absent {
            return self.publish_if_absent(key, commands).await;
        }
        self.run(key, commands, None).await?;
        Ok(Effect::Written)
    }

    /// Runs commands only if the key is missing at that very moment.
    async fn publish_if_absent(&self, key: &Bytes, commands: Bytes) -> Result<Effect, ClientError> {
        let mut retries = RETRY_IF_ABSENT.start();
        loop {
            let Some(watch) = self.watch_missing(key).await? else {
                return Ok(Effect::Existing);
            };
            let reply = self.run(key, commands.clone(), Some(watch)).await?;
            if reply != Reply::NullArray {
                return Ok(Effect::Written);
            }

            if !retries.can_retry() {
                let problem = "other clients keep creating and deleting the key, so the key was \
                               not written; retry the import";
                return Err(Failure::new(Reason::ConditionFailed, problem).into());
            }
            retries.pause().await;
        }
    }

    /// Returns the condition that a key stays missing, or `None` if it has a value.
    async fn watch_missing(&self, key: &Bytes) -> Result<Option<RedisWatch>, ClientError> {
        let reply = self
            .run(key, with_key(key, &["WATCH".into()]), None)
            .await?;
        let &[Reply::Integer(token)] = reply.elements() else {
            return Err(Failure::bug("the reply to WATCH is malformed").into());
        };

        // The token of a key with a value is its version.
        let is_missing = token < 0;
        let watch = RedisWatch {
            key: key.clone(),
            token,
        };
        Ok(is_missing.then_some(watch))
    }

    /// Like [`execute`], but fails if a command has been answered with an error.
    async fn run(
        &self,
        key: &Bytes,
        commands: Bytes,
        watched: Option<RedisWatch>,
    ) -> Result<Reply, ClientError> {
        match execute(&self.client, key, commands, watched).await? {
            Reply::Error(text) => Err(Failure::invalid_field("commands", text).into()),
            reply => Ok(reply),
        }
    }
}

/// Returns a part's commands in RESP, followed by one that renews the staging key's expiry.
fn staging_commands(staging_key: &Bytes, part: &[Words]) -> Bytes {
    let mut commands = Vec::new();
    for words in part {
        commands.push(with_key(staging_key, words));
    }
    let lifetime_ms = STAGING_LIFETIME.as_millis().to_string();
    commands.push(with_key(
        staging_key,
        &["PEXPIRE".into(), lifetime_ms.into()],
    ));
    commands.concat().into()
}

/// Returns a command that changes nothing, but fails if the key is missing: it renames the key to
/// itself.
fn require_key(key: &Bytes) -> Bytes {
    with_key(key, &["RENAME".into(), key.clone()])
}

/// Divides commands into the parts for one request each.
fn split_into_parts(commands: &[Words]) -> Vec<&[Words]> {
    let mut parts = Vec::new();
    let mut start = 0;
    let mut bytes = 0;
    let mut words = 0;
    for (index, command) in commands.iter().enumerate() {
        bytes += command.iter().map(Bytes::len).sum::<usize>();
        words += command.len();

        let end = index + 1;
        if bytes >= BYTES_TARGET || words >= WORDS_TARGET || end == commands.len() {
            parts.push(&commands[start..end]);
            start = end;
            bytes = 0;
            words = 0;
        }
    }
    parts
}

/// Returns the key under which a collection is built. It belongs to the same user, so that RENAME
/// moves no pages, and that user's encryption, quota and erasure cover it. It also begins like the
/// key, so that rights to a prefix apply to it.
///
/// Returns `None` if no other key can belong to that user. That is so if the key has a `}` but no
/// hash tag, or if the user's name nearly fills a key.
fn staging_key(key: &[u8], nonce: u64) -> Option<Bytes> {
    let user = routing_key(key);
    let has_hash_tag = user.len() < key.len();
    let mut staging_key = if has_hash_tag {
        let tag_end = key.iter().position(|byte| *byte == b'{')? + user.len() + "{}".len();
        let length = key.len().min(STAGING_PREFIX_BYTES).max(tag_end);
        key[..length].to_vec()
    } else {
        // A brace of the key's own would begin the hash tag too early.
        let before_brace = key.iter().take_while(|byte| **byte != b'{');
        let mut start: Vec<u8> = before_brace.take(STAGING_PREFIX_BYTES).copied().collect();
        start.extend(key_of_user(user));
        start
    };
    staging_key.extend_from_slice(format!(".importing-{nonce:016x}").as_bytes());

    let is_too_long = check_key_size(staging_key.len()).is_err();
    if is_too_long || routing_key(&staging_key) != user {
        return None;
    }
    Some(staging_key.into())
}

impl Sink<Collection> for Collections {
    async fn store(&self, entries: Vec<(u64, Collection)>) -> Result<Stored, ClientError> {
        // SCAN may repeat a key, and an earlier copy must not overtake a later one. So only the
        // last copy is stored, and the others count as existing.
        let mut last_copies = BTreeMap::new();
        for (number, collection) in &entries {
            last_copies.insert(&collection.key, (*number, collection));
        }
        let mut stored = Stored {
            existing: (entries.len() - last_copies.len()) as u64,
            ..Stored::default()
        };

        let mut outcomes = stream::iter(last_copies.into_values())
            .map(|(number, collection)| async move {
                let outcome = self.store_one(collection).await;
                (number, collection, outcome)
            })
            .buffer_unordered(AT_ONCE);
        while let Some((number, collection, outcome)) = outcomes.next().await {
            stored.record(number, collection, outcome)?;
        }
        Ok(stored)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_staging_key_belongs_to_the_user_of_its_key() {
        let suffix = ".importing-0000000000000007";
        for (key, expected) in [
            ("{db0}cache:jobs", Some("{db0}cache:jobs")),
            ("a}{ada}b", Some("a}{ada}b")),
            ("jobs", Some("jobs{jobs}")),
            ("open{", Some("open{open{}")),
            ("a}b", None),
            ("a{}b", None),
        ] {
            let expected = expected.map(|start| Bytes::from(format!("{start}{suffix}")));
            assert_eq!(staging_key(key.as_bytes(), 7), expected, "{key}");
        }
    }

    #[test]
    fn the_longest_key_has_a_staging_key_within_the_limit() {
        let key = format!("{{ada}}{}", "x".repeat(4091));
        let staging_key = staging_key(key.as_bytes(), 7).expect("the key has a hash tag");
        assert_eq!(check_key_size(staging_key.len()), Ok(()));
    }
}

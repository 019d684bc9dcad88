//! Turns the commands in a log into the changes that a subscriber has asked for.

use bytes::Bytes;
use cirrus_encryption::Keys;
use cirrus_evaluator::databases::{database_id, database_message};
use cirrus_kv::tables::{self, UserData};
use cirrus_kv::{effect, restoring};
use cirrus_proto::Failure;
use cirrus_proto::history::LoggedCommand;
use cirrus_proto::internal::v1::{CommandRecord, Effect, LogCursor, UserGeneration};
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::name::{ProcedureName, is_name};
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::{
    Cause, Change, ChangedDatabase, ChangedKey, FollowRequest, KeyValuePair, RequestId, SlotRange,
};
use cirrus_sql::DatabaseId;

use super::index::Interest;

/// Maximum length of a prefix, a user and a procedure, in bytes.
const FILTER_BYTES_MAX: usize = 4096;

pub(super) struct Filter {
    prefix: Bytes,
    user: Bytes,
    has_databases: bool,
    /// If set, nothing else passes.
    database: Option<DatabaseId>,
    /// The library, its version and its function. Each may be left open.
    procedure: Option<(String, Option<u64>, Option<String>)>,
    with_restores: bool,
    /// If set, nothing passes that earlier holders of the user's name have done.
    holder: Option<UserGeneration>,
}

impl Filter {
    pub(super) fn new(
        request: &FollowRequest,
        has_databases: bool,
        holder: Option<UserGeneration>,
        limits: &SqlLimits,
    ) -> Result<Filter, Failure> {
        let FollowRequest {
            prefix,
            user,
            procedure,
            ..
        } = request;
        for (field, bytes) in [
            ("prefix", prefix.len()),
            ("user", user.len()),
            ("procedure", procedure.len()),
        ] {
            if bytes > FILTER_BYTES_MAX {
                return Err(Failure::invalid_field(
                    field,
                    format!("has {bytes} bytes, the limit is {FILTER_BYTES_MAX}"),
                ));
            }
        }
        let database = request
            .database
            .as_ref()
            .map(|database| cirrus_kv::named_database(Some(database)).map(database_id))
            .transpose()?;
        if let Some(database) = &database {
            database.check(limits)?;
            if !prefix.is_empty() || !user.is_empty() {
                return Err(Failure::invalid_field(
                    "database",
                    "cannot be combined with prefix or user",
                ));
            }
        }
        let procedure = (!procedure.is_empty())
            .then(|| parse_procedure(procedure))
            .transpose()?;
        Ok(Filter {
            prefix: prefix.clone(),
            user: database
                .as_ref()
                .map_or(user, |database| &database.user)
                .clone(),
            database,
            has_databases: has_databases && prefix.is_empty(),
            procedure,
            with_restores: request.with_restores,
            holder,
        })
    }

    pub(super) fn interest(&self) -> Interest {
        match &self.database {
            Some(database) => Interest::Database(database.clone()),
            None if !self.user.is_empty() => Interest::User(self.user.clone()),
            None if !self.prefix.is_empty() => Interest::Prefix(self.prefix.clone()),
            None => Interest::Everything,
        }
    }

    /// Returns the only slot in which something can pass, if there is one.
    pub(super) fn slot(&self) -> Option<SlotRange> {
        let has_tag = routing_key(&self.prefix).len() < self.prefix.len();
        has_tag
            .then(|| SlotRange::of_key(&self.prefix))
            .or_else(|| {
                (!self.user.is_empty() && !self.user.contains(&b'}'))
                    .then(|| SlotRange::of_user(&self.user))
            })
    }

    fn passes_procedure(&self, record: &CommandRecord) -> bool {
        let Some((library, version, function)) = &self.procedure else {
            return true;
        };
        ProcedureName::parse(&record.procedure).is_ok_and(|called| {
            called.library == library
                && version.is_none_or(|version| version == record.library_version)
                && function
                    .as_ref()
                    .is_none_or(|function| function == called.function)
        })
    }

    fn passes_holder(&self, record: &CommandRecord) -> bool {
        self.holder.is_none_or(|holder| {
            record
                .generations
                .iter()
                .any(|of| of.leaf == holder.leaf && of.generation >= holder.generation)
        })
    }

    /// Returns the part of a command that passes; `None` if nothing does.
    pub(super) fn change(
        &self,
        command: &LoggedCommand<'_>,
        cursor: &LogCursor,
        ring: &Keys,
    ) -> Result<Option<Change>, Failure> {
        let record = command.record;
        let mut keys = Vec::new();
        let mut databases = Vec::new();
        let passes_as_restore = self.with_restores && record.cause() == Cause::Restore;
        if !(passes_as_restore || self.passes_procedure(record)) || !self.passes_holder(record) {
            return Ok(None);
        }
        for effect in command.effects {
            match tables::user_data(effect.table()) {
                Some(UserData::Keys) if self.database.is_none() => {
                    keys.extend(self.key(effect, cursor, ring)?)
                }
                Some(UserData::Databases) if self.has_databases => {
                    databases.extend(self.database(effect, cursor, ring)?)
                }
                Some(_) | None => {}
            }
        }
        let request_id = || RequestId {
            client_id: record.client_id.clone(),
            sequence: record.sequence,
            ..Default::default()
        };
        Ok((keys.len() + databases.len() > 0).then(|| Change {
            address: Some(command.address),
            at_ms: command.at_ms,
            cause: record.cause,
            caller: record.caller.clone(),
            procedure: ProcedureName::parse(&record.procedure)
                .map(|name| format!("{}.{}", name.library, name.function))
                .unwrap_or_default(),
            library_version: record.library_version,
            request_id: (!record.client_id.is_empty()).then(request_id),
            routing_key: record.routing_key.clone(),
            keys,
            databases,
            restored_to: record.restored_to,
            transaction_id: record.transaction_id,
        }))
    }

    fn key(
        &self,
        effect: &Effect,
        cursor: &LogCursor,
        ring: &Keys,
    ) -> Result<Option<ChangedKey>, Failure> {
        let key = &effect.key;
        let passes = key.starts_with(&self.prefix)
            && (self.user.is_empty() || routing_key(key) == self.user);
        // Deleting the leftovers of a split changes nothing.
        if !passes || !cursor.follows(SlotRange::of_key(key)) {
            return Ok(None);
        }
        let pair = restoring::value_of(&*ring.open_effect(effect)?)?
            .map(|value| pair_of(key.clone(), value));
        let removed = pair.is_none();
        Ok(Some(ChangedKey {
            pair: pair.or_else(|| {
                Some(KeyValuePair {
                    key: key.clone(),
                    ..Default::default()
                })
            }),
            removed,
        }))
    }

    /// Every change to a database's pages also changes its entry.
    fn database(
        &self,
        effect: &Effect,
        cursor: &LogCursor,
        ring: &Keys,
    ) -> Result<Option<ChangedDatabase>, Failure> {
        let passes = |user: &Bytes| {
            (self.user.is_empty() || *user == self.user) && cursor.follows(SlotRange::of_user(user))
        };
        let Some(id) = cirrus_sql::database_of_entry(&effect.key)
            .filter(|id| passes(&id.user) && self.database.as_ref().is_none_or(|only| only == id))
        else {
            return Ok(None);
        };
        let entry = effect::value_after(&*ring.open_effect(effect)?)
            .map(|stored| cirrus_sql::decode_entry(stored))
            .transpose()?;
        // An import or a removal in several steps counts once, when it is complete.
        let counts = entry.as_ref().is_none_or(cirrus_sql::is_live);
        Ok(counts.then(|| ChangedDatabase {
            database: Some(database_message(&id)),
            removed: entry.is_none(),
        }))
    }
}

pub(crate) fn pair_of(key: Bytes, value: cirrus_kv::Value) -> KeyValuePair {
    let value_type = value.value_type().into();
    let cirrus_kv::Value {
        value,
        version,
        expires_at_ms,
        flags,
        ..
    } = value;
    KeyValuePair {
        key,
        value,
        version,
        expires_at_ms,
        flags,
        value_type,
    }
}

fn parse_procedure(text: &str) -> Result<(String, Option<u64>, Option<String>), Failure> {
    let has_function = text.contains('.');
    let whole = if has_function {
        text.to_owned()
    } else {
        format!("{text}.any")
    };
    match ProcedureName::parse(&whole) {
        Ok(name) if is_name(name.library) => Ok((
            name.library.to_owned(),
            name.version,
            has_function.then(|| name.function.to_owned()),
        )),
        _ => Err(Failure::invalid_field(
            "procedure",
            format!(
                "must be LIBRARY[@VERSION][.FUNCTION], not {:?}",
                format!("{text:.160}")
            ),
        )),
    }
}

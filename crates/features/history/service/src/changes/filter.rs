//! Turns the commands in a log into the changes that a subscriber has asked for.

use bytes::Bytes;
use cirrus_encryption::Keys;
use cirrus_kv::tables::{self, UserData};
use cirrus_kv::{effect, restoring};
use cirrus_proto::history::LoggedCommand;
use cirrus_proto::internal::v1::{CommandRecord, Effect, LogCursor, UserGeneration};
use cirrus_proto::limits::SqlLimits;
use cirrus_proto::name::{EVAL_LIBRARY, ProcedureName, is_name};
use cirrus_proto::routing::routing_key;
use cirrus_proto::v1::{
    Cause, Change, ChangedDatabase, ChangedKey, FollowRequest, KeyValuePair, RequestId, SlotRange,
};
use cirrus_proto::{Failure, Reason};
use cirrus_sql::DatabaseId;
use cirrus_sql_evaluator::{database_id, database_message};

use super::index::Interest;

/// Maximum length of a prefix, a user and a procedure, in bytes.
const FILTER_BYTES_MAX: usize = 4096;

pub(super) struct Filter {
    prefix: Bytes,
    /// Whether only the key that equals the prefix passes.
    is_exact: bool,
    user: Bytes,
    has_databases: bool,
    /// If set, nothing else passes.
    database: Option<DatabaseId>,
    procedure: Option<ProcedurePattern>,
    with_restores: bool,
    /// If set, nothing passes that earlier holders of the user's name have done.
    holder: Option<UserGeneration>,
}

/// Names procedures of one library. The version and the function may be left open.
#[derive(PartialEq, Eq)]
pub(crate) struct ProcedurePattern {
    pub(crate) library: String,
    pub(crate) version: Option<u64>,
    pub(crate) function: Option<String>,
}

impl ProcedurePattern {
    /// Parses `LIBRARY[@VERSION][.FUNCTION]`.
    pub(crate) fn parse(text: &str) -> Result<ProcedurePattern, Failure> {
        // A procedure's name needs a function, so one is added just for parsing.
        let has_function = text.contains('.');
        let full_name = if has_function {
            text.to_owned()
        } else {
            format!("{text}.any")
        };

        match ProcedureName::parse(&full_name) {
            Ok(name) if is_name(name.library) || name.library == EVAL_LIBRARY => {
                Ok(ProcedurePattern {
                    library: name.library.to_owned(),
                    version: name.version,
                    function: has_function.then(|| name.function.to_owned()),
                })
            }
            _ => {
                let shown = format!("{text:.160}");
                let problem = format!("must be LIBRARY[@VERSION][.FUNCTION], not {shown:?}");
                Err(Failure::invalid_field("procedure", problem))
            }
        }
    }

    /// Whether a command is a call of one of these procedures.
    pub(crate) fn matches(&self, record: &CommandRecord) -> bool {
        let Ok(called) = ProcedureName::parse(&record.procedure) else {
            return false;
        };
        let has_version = self
            .version
            .is_none_or(|version| version == record.library_version);
        let has_function = self
            .function
            .as_ref()
            .is_none_or(|function| function == called.function);
        called.library == self.library && has_version && has_function
    }
}

impl Filter {
    pub(super) fn new(
        request: &FollowRequest,
        has_databases: bool,
        holder: Option<UserGeneration>,
        limits: &SqlLimits,
    ) -> Result<Filter, Failure> {
        check_length("prefix", request.prefix.len())?;
        check_length("user", request.user.len())?;
        check_length("procedure", request.procedure.len())?;

        let database = requested_database(request, limits)?;
        let user = match &database {
            Some(database) => database.user.clone(),
            None => request.user.clone(),
        };
        let procedure = if request.procedure.is_empty() {
            None
        } else {
            Some(ProcedurePattern::parse(&request.procedure)?)
        };

        let prefix = requested_key(request)?.unwrap_or(&request.prefix);
        Ok(Filter {
            prefix: prefix.clone(),
            is_exact: request.key.is_some(),
            user,
            database,
            // A prefix asks for keys only.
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
        let prefix_has_tag = routing_key(&self.prefix).len() < self.prefix.len();
        if self.is_exact || prefix_has_tag {
            return Some(SlotRange::of_key(&self.prefix));
        }

        // A name with a closing brace cannot be a hash tag, so its keys and its databases may be in
        // different slots.
        if self.user.is_empty() || self.user.contains(&b'}') {
            return None;
        }
        Some(SlotRange::of_user(&self.user))
    }

    /// Whether a command comes from a wanted procedure, or is a wanted restore.
    fn passes_procedure(&self, record: &CommandRecord) -> bool {
        let Some(pattern) = &self.procedure else {
            return true;
        };
        let is_wanted_restore = self.with_restores && record.cause() == Cause::Restore;
        is_wanted_restore || pattern.matches(record)
    }

    /// Whether a command came after the erasure since which the holder has had the user's name.
    fn passes_holder(&self, record: &CommandRecord) -> bool {
        let Some(holder) = self.holder else {
            return true;
        };
        record.generations.iter().any(|recorded| {
            recorded.leaf == holder.leaf && recorded.generation >= holder.generation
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
        if !self.passes_procedure(record) || !self.passes_holder(record) {
            return Ok(None);
        }

        let mut keys = Vec::new();
        let mut databases = Vec::new();
        for effect in command.effects {
            match tables::user_data(effect.table()) {
                Some(UserData::Keys) if self.database.is_none() => {
                    if let Some(key) = self.changed_key(effect, cursor, ring)? {
                        keys.push(key);
                    }
                }
                Some(UserData::Databases) if self.has_databases => {
                    if let Some(database) = self.changed_database(effect, cursor, ring)? {
                        databases.push(database);
                    }
                }
                Some(_) | None => {}
            }
        }

        if keys.is_empty() && databases.is_empty() {
            return Ok(None);
        }
        Ok(Some(describe_change(command, keys, databases)))
    }

    /// Returns what an effect does to a key, if that passes.
    fn changed_key(
        &self,
        effect: &Effect,
        cursor: &LogCursor,
        ring: &Keys,
    ) -> Result<Option<ChangedKey>, Failure> {
        let key = &effect.key;
        let passes = key.starts_with(&self.prefix)
            && (!self.is_exact || key.len() == self.prefix.len())
            && (self.user.is_empty() || routing_key(key) == self.user);
        // Deleting the leftovers of a split changes nothing.
        if !passes || !cursor.follows(SlotRange::of_key(key)) {
            return Ok(None);
        }

        let opened = ring.open_effect(effect)?;
        let new_value = restoring::value_of(&opened)?;
        let removed = new_value.is_none();
        let pair = match new_value {
            Some(value) => pair_of(key.clone(), value),
            None => KeyValuePair {
                key: key.clone(),
                ..Default::default()
            },
        };
        Ok(Some(ChangedKey {
            pair: Some(pair),
            removed,
        }))
    }

    /// Returns what an effect does to a database, if that passes. Only effects on its entry count,
    /// since every change to a database's pages also changes that.
    fn changed_database(
        &self,
        effect: &Effect,
        cursor: &LogCursor,
        ring: &Keys,
    ) -> Result<Option<ChangedDatabase>, Failure> {
        let Some(id) = cirrus_sql::database_of_entry(&effect.key) else {
            return Ok(None);
        };
        let passes_user = self.user.is_empty() || id.user == self.user;
        let passes = passes_user && self.database.as_ref().is_none_or(|only| *only == id);
        // Deleting the leftovers of a split changes nothing.
        if !passes || !cursor.follows(SlotRange::of_user(&id.user)) {
            return Ok(None);
        }

        let opened = ring.open_effect(effect)?;
        let stored_entry = effect::value_after(&opened);
        let mut schema_version = 0;
        if let Some(stored) = stored_entry {
            // An import or a removal in several steps counts once, when it is complete. A merge
            // only moves pages.
            let entry = cirrus_sql::decode_entry(stored)?;
            if !cirrus_sql::is_live(&entry) || entry.is_from_merge {
                return Ok(None);
            }
            schema_version = entry.schema_version;
        }
        Ok(Some(ChangedDatabase {
            database: Some(database_message(&id)),
            removed: stored_entry.is_none(),
            schema_version,
        }))
    }
}

fn check_length(field: &str, bytes: usize) -> Result<(), Failure> {
    if bytes > FILTER_BYTES_MAX {
        let problem = format!("has {bytes} bytes, the limit is {FILTER_BYTES_MAX}");
        return Err(Failure::invalid_field(field, problem));
    }
    Ok(())
}

/// Checks and returns the one key that a request asks for, if it does.
fn requested_key(request: &FollowRequest) -> Result<Option<&Bytes>, Failure> {
    let Some(key) = &request.key else {
        return Ok(None);
    };
    check_length("key", key.len())?;
    if key.is_empty() {
        return Err(Failure::new(Reason::KeyEmpty, "key is empty").with("field", "key"));
    }
    if !request.prefix.is_empty() || !request.user.is_empty() || request.database.is_some() {
        return Err(Failure::invalid_field(
            "key",
            "cannot be combined with prefix, user or database",
        ));
    }
    Ok(Some(key))
}

/// Checks and returns the one database that a request asks for, if it does.
fn requested_database(
    request: &FollowRequest,
    limits: &SqlLimits,
) -> Result<Option<DatabaseId>, Failure> {
    let Some(database) = &request.database else {
        return Ok(None);
    };
    let id = database_id(cirrus_kv::named_database(Some(database))?);
    id.check(limits)?;
    if !request.prefix.is_empty() || !request.user.is_empty() {
        return Err(Failure::invalid_field(
            "database",
            "cannot be combined with prefix or user",
        ));
    }
    Ok(Some(id))
}

/// Describes a command for clients, with the keys and databases that have passed.
fn describe_change(
    command: &LoggedCommand<'_>,
    keys: Vec<ChangedKey>,
    databases: Vec<ChangedDatabase>,
) -> Change {
    let record = command.record;
    // The version has a field of its own. A command that is no call has no procedure.
    let procedure = match ProcedureName::parse(&record.procedure) {
        Ok(name) => format!("{}.{}", name.library, name.function),
        Err(_) => String::new(),
    };
    let request_id = (!record.client_id.is_empty()).then(|| RequestId {
        client_id: record.client_id.clone(),
        sequence: record.sequence,
        ..Default::default()
    });

    Change {
        address: Some(command.address),
        at_ms: command.at_ms,
        cause: record.cause,
        caller: record.caller.clone(),
        procedure,
        library_version: record.library_version,
        request_id,
        routing_key: record.routing_key.clone(),
        keys,
        databases,
        // If only one database has returned, the user has not.
        restored_to: record.restored_to.filter(|_| record.dbname.is_empty()),
        transaction_id: record.transaction_id,
        is_incomplete: false,
    }
}

pub(crate) fn pair_of(key: Bytes, value: cirrus_kv::Value) -> KeyValuePair {
    let value_type = value.value_type().into();
    let cirrus_kv::Value {
        value,
        version,
        expires_at_ms,
        flags,
        is_cache_item,
        ..
    } = value;
    KeyValuePair {
        key,
        value,
        version,
        expires_at_ms,
        flags,
        is_cache_item,
        value_type,
    }
}

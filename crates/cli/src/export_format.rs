//! The lines that `cirrus export` writes and `cirrus import json` reads, apart from those of keys.
//! docs/operations/export.md gives an overview.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use cirrus_client::v1::{LuaModule, SqlMigrationFormat};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::timer_line::TimerLine;

pub(crate) const FORMAT: u32 = 1;

/// The place of a line among the consecutive ones of a large collection.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Part {
    /// Counted from 1.
    pub(crate) number: usize,
    pub(crate) of: usize,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case", deny_unknown_fields)]
pub(crate) enum Line {
    /// The first line.
    Begin {
        format: u32,
        cluster_id: String,
        at_ms: u64,
    },
    Collection {
        key: Text,
        expires_at_ms: u64,
        commands: Vec<Vec<Text>>,
        /// Set if the collection has several lines.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        part: Option<Part>,
    },
    Database {
        user: Text,
        dbname: String,
        dbfile: u32,
        migration: u64,
        /// Set if the database has a version of its schema that is withdrawn.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        withdrawn_version: Option<u64>,
        file_base64: String,
    },
    /// The last line.
    End {},
    Schema {
        dbname: String,
        ddl: String,
        migrations: Vec<Migration>,
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        foreign_keys: bool,
        /// Whether double quotes only stand for names. The exports of version 0.2 lack this.
        #[serde(default)]
        strict_quotes: bool,
        /// Without `strict_quotes`, the last migration that may have double-quoted strings. `None`
        /// if all may.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        last_migration_with_strings: Option<u64>,
    },
    Sphivedb {
        first_dbfile: u32,
        last_dbfile: u32,
    },
    LibraryVersion {
        name: String,
        version: u32,
        source: Text,
        uploaded_by: String,
        pins: Vec<Pin>,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        modules: Vec<Module>,
        /// Whether double quotes only stand for names. The exports of version 0.2 lack this.
        #[serde(default)]
        strict_quotes: bool,
        /// Whether only declared functions can be called. The exports of version 0.2 lack this.
        #[serde(default)]
        declared_only: bool,
        /// Whether several return values are an error. Exports before version 0.4 lack this.
        #[serde(default)]
        strict_returns: bool,
    },
    Library {
        name: String,
        active_version: u64,
        canary_version: u64,
        canary_percent: u32,
        concurrency: u32,
        cpu_percent: u32,
    },
    Timer(Box<TimerLine>),
    Message(Box<TimerLine>),
    Schedule {
        name: String,
        procedure: String,
        keys: Vec<Text>,
        args: Vec<Text>,
        values: Vec<Value>,
        every_ms: u64,
        catch_up: bool,
        created_by: String,
    },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Migration {
    pub(crate) number: u64,
    pub(crate) sql: String,
    pub(crate) on_new: bool,
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub(crate) name: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) generated_at_ms: Option<u64>,
    #[serde(default, skip_serializing_if = "MigrationFormat::is_plain")]
    pub(crate) format: MigrationFormat,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) format_is_guessed: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) in_transaction: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) foreign_keys: Option<bool>,
}

/// The tool for which a migration was written. It is exported by its name.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(into = "String", try_from = "String")]
pub(crate) struct MigrationFormat(pub(crate) SqlMigrationFormat);

impl MigrationFormat {
    fn is_plain(&self) -> bool {
        self.0 == SqlMigrationFormat::Unspecified
    }
}

impl From<MigrationFormat> for String {
    fn from(format: MigrationFormat) -> String {
        format.0.name().to_owned()
    }
}

impl TryFrom<String> for MigrationFormat {
    type Error = String;

    fn try_from(name: String) -> Result<Self, String> {
        match SqlMigrationFormat::from_name(&name) {
            Some(format) => Ok(MigrationFormat(format)),
            None => Err(format!(
                "{name:?} is not a known migration format; import with the version of cirrus \
                 that made the export, or a newer version"
            )),
        }
    }
}

/// The version of a library that a source requires without naming a version.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Pin {
    pub(crate) name: String,
    pub(crate) version: u64,
}

/// A module that a version of a library carries.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Module {
    path: String,
    source: Text,
}

impl From<LuaModule> for Module {
    fn from(module: LuaModule) -> Module {
        Module {
            path: module.path,
            source: Text(module.source),
        }
    }
}

impl From<Module> for LuaModule {
    fn from(module: Module) -> LuaModule {
        LuaModule {
            path: module.path,
            source: module.source.0,
        }
    }
}

/// Bytes: a string if they are UTF-8, and otherwise `{"base64": …}`, as in a procedure's arguments.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "Written", into = "Written")]
pub(crate) struct Text(pub(crate) Bytes);

#[derive(Serialize, Deserialize)]
#[serde(
    untagged,
    expecting = "expected text, or an object with the field base64"
)]
enum Written {
    Plain(String),
    Encoded { base64: String },
}

impl From<Text> for Written {
    fn from(Text(bytes): Text) -> Written {
        match String::from_utf8(bytes.to_vec()) {
            Ok(text) => Written::Plain(text),
            Err(_) => Written::Encoded {
                base64: BASE64_STANDARD.encode(bytes),
            },
        }
    }
}

impl TryFrom<Written> for Text {
    type Error = base64::DecodeError;

    fn try_from(written: Written) -> Result<Text, Self::Error> {
        match written {
            Written::Plain(text) => Ok(Text(text.into())),
            Written::Encoded { base64 } => Ok(Text(BASE64_STANDARD.decode(base64)?.into())),
        }
    }
}

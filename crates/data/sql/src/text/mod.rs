//! What can be known about SQL text without SQLite.

pub(crate) mod ddl;
mod kind;
mod normalize;
mod schema_changes;
mod script;
mod tokens;

pub use self::kind::{
    StatementKind, intends_write, is_creation, is_query, only_adds, only_uses_rows,
};
pub use self::normalize::{normalize, normalized_part};
pub use self::schema_changes::{may_change_schema, script_may_change_schema};
pub(crate) use self::script::has_no_statement;
pub use self::script::{is_blank, split, statements};
pub(crate) use self::tokens::behind_empty_statements;
pub use self::tokens::{Token, Tokens, behind_comments, tokens};

//! Decides which actions statements may perform.
//!
//! While SQLite compiles a statement, it asks this module for permission for each action.

use std::cell::{Cell, RefCell};

use rusqlite::hooks::{AuthAction, AuthContext, Authorization, TransactionOperation};

/// Pragmas that only read. If they have an argument, it names what to read.
const READING_PRAGMAS: &[&str] = &[
    "collation_list",
    "compile_options",
    "database_list",
    "foreign_key_check",
    "foreign_key_list",
    "function_list",
    "index_info",
    "index_list",
    "index_xinfo",
    "integrity_check",
    "module_list",
    "pragma_list",
    "quick_check",
    "table_info",
    "table_list",
    "table_xinfo",
];

/// Pragmas that read without an argument. With one, they would change settings that requests must
/// not change.
const PRAGMAS_WITHOUT_ARGUMENT: &[&str] = &[
    "data_version",
    "encoding",
    "freelist_count",
    "max_page_count",
    "page_count",
    "page_size",
    "schema_version",
];

/// Pragmas that change the database or the transaction.
const WRITING_PRAGMAS: &[&str] = &[
    "application_id",
    "defer_foreign_keys",
    "optimize",
    "user_version",
];

/// Pragmas that a connection remembers. Each has a number as its value, which is 0 by default.
pub(crate) const CONNECTION_PRAGMAS: &[&str] = &[
    "busy_timeout",
    "defer_foreign_keys",
    "foreign_keys",
    "legacy_alter_table",
    "query_only",
    "read_uncommitted",
    "recursive_triggers",
    "reverse_unordered_selects",
];

/// Pragmas with which drivers tune a file. A connection can read them, and setting them does
/// nothing.
const TUNING_PRAGMAS: &[&str] = &[
    "analysis_limit",
    "auto_vacuum",
    "cache_size",
    "cache_spill",
    "checkpoint_fullfsync",
    "encoding",
    "fullfsync",
    "journal_mode",
    "journal_size_limit",
    "locking_mode",
    "mmap_size",
    "page_size",
    "secure_delete",
    "synchronous",
    "temp_store",
    "threads",
    "trusted_schema",
    "wal_autocheckpoint",
    "wal_checkpoint",
];

/// Virtual tables that store their contents in the database, or that have no contents of their own.
const MODULES: &[&str] = &[
    "dbstat",
    "fts3",
    "fts3tokenize",
    "fts4",
    "fts4aux",
    "fts5",
    "fts5vocab",
    "rtree",
    "rtree_i32",
];

/// Functions that load code, or that use a memory address.
pub(crate) const REFUSED_FUNCTIONS: &[&str] = &["load_extension", "fts3_tokenizer"];

/// The source of the statements that are being compiled.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mode {
    /// This crate.
    Internal,
    /// A client.
    Client { read_only: bool },
    /// A client's connection, or a migration. Both control their transactions themselves.
    Connection,
    /// A schema's DDL.
    Ddl,
}

/// Decides which actions the statements of one request may perform.
#[derive(Debug)]
pub(crate) struct Authorizer {
    mode: Cell<Mode>,
    /// The reason why the last action was refused, since SQLite itself would only report "not
    /// authorized".
    refused: RefCell<Option<String>>,
    /// True until the transaction begins. After that, foreign keys can no longer be switched on or
    /// off.
    before_transaction: Cell<bool>,
    /// Whether the last statement has been compiled, and runs. What SQLite compiles then comes from
    /// a virtual table.
    is_running: Cell<bool>,
    facts: Cell<StatementFacts>,
}

/// Facts about the statements that have been compiled so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct StatementFacts {
    /// Whether the last statement is a pragma.
    pub(crate) pragma: bool,
    /// Whether the last statement switches foreign keys on or off.
    pub(crate) switches_foreign_keys: bool,
    /// The name of the last statement's pragma, if it only tunes a file.
    pub(crate) tuning: Option<&'static str>,
    /// Whether the last statement is `PRAGMA optimize`.
    optimizes: bool,
    /// Whether the last statement creates a virtual table.
    pub(crate) virtual_table: bool,
    /// Whether a temporary object was created, which the connection would keep.
    pub(crate) temporary: bool,
}

impl Authorizer {
    pub(crate) fn new() -> Authorizer {
        Authorizer {
            mode: Cell::new(Mode::Internal),
            refused: RefCell::new(None),
            before_transaction: Cell::new(true),
            is_running: Cell::new(false),
            facts: Cell::default(),
        }
    }

    pub(crate) fn mode(&self) -> Mode {
        self.mode.get()
    }

    /// Sets the source of the following statements.
    pub(crate) fn enter(&self, mode: Mode) {
        self.mode.set(mode);
    }

    pub(crate) fn transaction_began(&self) {
        self.before_transaction.set(false);
    }

    /// Resets the state that belongs to a single statement. Must be called before each statement.
    pub(crate) fn next_statement(&self) {
        self.refused.take();
        self.is_running.set(false);
        self.facts.set(StatementFacts {
            temporary: self.facts.get().temporary,
            ..StatementFacts::default()
        });
    }

    /// Must be called between compiling a client's statement and running it.
    pub(crate) fn statement_compiled(&self) {
        self.is_running.set(true);
    }

    pub(crate) fn facts(&self) -> StatementFacts {
        self.facts.get()
    }

    /// Records why a running statement is refused.
    pub(crate) fn refuse(&self, reason: String) {
        self.refused.replace(Some(reason));
    }

    pub(crate) fn take_refused(&self) -> Option<String> {
        self.refused.take()
    }

    pub(crate) fn decide(&self, context: &AuthContext<'_>) -> Authorization {
        // `CREATE TABLE temp.t` is announced like any other table, except for the database's name.
        if context.database_name == Some("temp")
            && matches!(context.action, AuthAction::Insert { .. })
        {
            self.facts.set(StatementFacts {
                temporary: true,
                ..self.facts.get()
            });
        }
        let refused = match self.mode.get() {
            Mode::Internal => None,
            Mode::Client { read_only } => self.check(&context.action, read_only),
            Mode::Connection => match self.decide_for_connection(&context.action) {
                Some(decision) => return decision,
                None => self.check(&context.action, false),
            },
            Mode::Ddl => check_ddl(&context.action).or_else(|| self.check(&context.action, false)),
        };
        match refused {
            None => Authorization::Allow,
            Some(reason) => {
                self.refused.borrow_mut().get_or_insert(reason);
                Authorization::Deny
            }
        }
    }

    /// Decides about what only a connection may do.
    fn decide_for_connection(&self, action: &AuthAction<'_>) -> Option<Authorization> {
        let AuthAction::Pragma {
            pragma_name,
            pragma_value,
        } = *action
        else {
            return matches!(action, AuthAction::Transaction { .. })
                .then_some(Authorization::Allow);
        };
        let among = |names: &[&'static str]| {
            names
                .iter()
                .copied()
                .find(|name| name.eq_ignore_ascii_case(pragma_name))
        };
        let tuning = among(TUNING_PRAGMAS);
        tuning.or_else(|| among(CONNECTION_PRAGMAS))?;
        self.facts.set(StatementFacts {
            pragma: true,
            tuning,
            ..self.facts.get()
        });
        Some(if tuning.is_some() && pragma_value.is_some() {
            Authorization::Ignore
        } else {
            Authorization::Allow
        })
    }

    fn check(&self, action: &AuthAction<'_>, read_only: bool) -> Option<String> {
        let mut facts = self.facts.get();
        let refused = match *action {
            AuthAction::Attach { filename: "" } | AuthAction::Detach { .. } => Some(
                "VACUUM, ATTACH and DETACH are refused: a request has one database, and one \
                 transaction"
                    .to_owned(),
            ),
            AuthAction::Attach { .. } => {
                Some("ATTACH and VACUUM INTO are refused: a request has one database".to_owned())
            }
            AuthAction::Transaction { operation } => {
                let statement = match operation {
                    TransactionOperation::Begin => "BEGIN",
                    TransactionOperation::Rollback => "ROLLBACK",
                    _ => "COMMIT",
                };
                Some(format!(
                    "{statement} is refused: all statements of this request are one transaction; \
                     use SAVEPOINT, or a connection"
                ))
            }
            AuthAction::Pragma {
                pragma_name,
                pragma_value,
            } => {
                facts.pragma = true;
                let name = pragma_name.to_ascii_lowercase();
                if name == "foreign_keys" && pragma_value.is_some() {
                    facts.switches_foreign_keys = true;
                }
                if name == "optimize" && !self.is_running.get() {
                    facts.optimizes = true;
                }
                self.check_pragma(&name, pragma_value.is_some(), read_only)
            }
            AuthAction::CreateVtable { module_name, .. } => {
                facts.virtual_table = true;
                let known = MODULES
                    .iter()
                    .any(|known| known.eq_ignore_ascii_case(module_name));
                (!known).then(|| format!("virtual tables of the module {module_name} are refused"))
            }
            AuthAction::Function { function_name } => {
                let refused = REFUSED_FUNCTIONS
                    .iter()
                    .any(|refused| refused.eq_ignore_ascii_case(function_name));
                refused.then(|| format!("the function {function_name} is refused"))
            }
            AuthAction::CreateTempTable { .. }
            | AuthAction::CreateTempIndex { .. }
            | AuthAction::CreateTempTrigger { .. }
            | AuthAction::CreateTempView { .. } => {
                facts.temporary = true;
                None
            }
            AuthAction::Unknown { code, .. } => Some(format!(
                "an action that is not known here, {code}, is refused"
            )),
            _ => None,
        };
        self.facts.set(facts);
        refused
    }

    fn check_pragma(&self, name: &str, has_argument: bool, read_only: bool) -> Option<String> {
        if READING_PRAGMAS.contains(&name) {
            return None;
        }
        if PRAGMAS_WITHOUT_ARGUMENT.contains(&name) {
            return has_argument.then(|| format!("PRAGMA {name} is refused with an argument"));
        }
        // It creates tables, and the right to do so is decided by a statement's first word.
        if name == "optimize" && self.is_running.get() && !self.facts.get().optimizes {
            return Some("the table pragma_optimize is refused: send PRAGMA optimize".to_owned());
        }
        if WRITING_PRAGMAS.contains(&name) {
            let writes = has_argument || name == "optimize";
            return (writes && read_only)
                .then(|| format!("PRAGMA {name} is refused in a query, which only reads"));
        }
        if name == "foreign_keys" {
            let late = has_argument
                && !(self.before_transaction.get()
                    && matches!(self.mode.get(), Mode::Client { .. }));
            return late.then(|| {
                "PRAGMA foreign_keys is refused but as a request's first statement".to_owned()
            });
        }
        Some(format!("PRAGMA {name} is refused"))
    }
}

/// Refuses temporary objects in a schema's DDL, since they would not be stored.
fn check_ddl(action: &AuthAction<'_>) -> Option<String> {
    let temporary = matches!(
        action,
        AuthAction::CreateTempTable { .. }
            | AuthAction::CreateTempIndex { .. }
            | AuthAction::CreateTempTrigger { .. }
            | AuthAction::CreateTempView { .. }
    );
    temporary.then(|| "CREATE TEMP is refused in a schema's DDL".to_owned())
}

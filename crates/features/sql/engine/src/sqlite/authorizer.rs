//! Decides which actions statements may perform.
//!
//! While SQLite compiles a statement, it asks this module for permission for each action.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;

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

/// Pragmas that a connection remembers. Each has a number as its value.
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
    "automatic_index",
    "cache_size",
    "cache_spill",
    "cell_size_check",
    "checkpoint_fullfsync",
    "encoding",
    "fullfsync",
    "hard_heap_limit",
    "incremental_vacuum",
    "journal_mode",
    "journal_size_limit",
    "locking_mode",
    "mmap_size",
    "page_size",
    "secure_delete",
    "shrink_memory",
    "soft_heap_limit",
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

/// How the refusal of a pragma that writes ends, in a request that may not.
pub(crate) const REFUSED_IN_QUERY: &str = "is not allowed in a read-only query";

/// The source of the statements that are being compiled.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Mode {
    /// This crate.
    #[default]
    Internal,
    /// A client.
    Client { read_only: bool },
    /// A client's connection, or a migration. Both control their transactions themselves.
    Connection,
    /// A schema's DDL.
    Ddl,
}

/// How many places in a compiled statement write to each table, by the table's name. This includes
/// its triggers and the actions of foreign keys.
pub(crate) type WriteCounts = BTreeMap<String, usize>;

/// Decides which actions the statements of one request may perform.
#[derive(Debug, Default)]
pub(crate) struct Authorizer {
    mode: Cell<Mode>,
    /// The reason why the last action was refused, since SQLite itself would only report "not
    /// authorized".
    refused: RefCell<Option<String>>,
    /// Once the transaction has begun, foreign keys can no longer be switched on or off.
    has_transaction_begun: Cell<bool>,
    /// Whether the last statement has been compiled, and runs. What SQLite compiles then comes from
    /// a virtual table.
    is_running: Cell<bool>,
    facts: Cell<StatementFacts>,
    /// The table of the main database that the last statement drops.
    dropped_table: RefCell<Option<String>>,
    /// `None` unless writes are being counted.
    write_counts: RefCell<Option<WriteCounts>>,
}

/// Facts about the statements that have been compiled so far.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct StatementFacts {
    /// Whether the last statement is a pragma.
    pub(crate) pragma: bool,
    /// Whether the last statement is a connection's BEGIN, COMMIT or ROLLBACK.
    pub(crate) controls_transaction: bool,
    /// Whether the last statement switches foreign keys on or off.
    pub(crate) switches_foreign_keys: bool,
    /// The name of the last statement's pragma, if it only tunes a file.
    pub(crate) tuning: Option<&'static str>,
    /// Whether the last statement is `PRAGMA optimize`.
    pub(crate) optimizes: bool,
    /// Whether the last statement creates a virtual table.
    pub(crate) virtual_table: bool,
    /// Whether a temporary object was created, which the connection would keep.
    pub(crate) temporary: bool,
    /// Whether statements were allowed double-quoted strings, which they may have stored.
    pub(crate) double_quoted_strings: bool,
    /// Whether any statement may have changed what a connection loads when it is opened: the
    /// schema, or the statistics of the query planner.
    pub(crate) changes_schema: bool,
}

impl Authorizer {
    pub(crate) fn mode(&self) -> Mode {
        self.mode.get()
    }

    /// Sets the source of the following statements.
    pub(crate) fn enter(&self, mode: Mode) {
        self.mode.set(mode);
    }

    pub(crate) fn transaction_began(&self) {
        self.has_transaction_begun.set(true);
    }

    /// Resets the state that belongs to a single statement. Must be called before each statement.
    pub(crate) fn next_statement(&self) {
        self.refused.take();
        self.dropped_table.take();
        self.is_running.set(false);
        self.facts.set(StatementFacts {
            temporary: self.facts.get().temporary,
            double_quoted_strings: self.facts.get().double_quoted_strings,
            changes_schema: self.facts.get().changes_schema,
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

    /// Records that the next statements may have double-quoted strings.
    pub(crate) fn note_double_quoted_strings(&self) {
        self.facts.set(StatementFacts {
            double_quoted_strings: true,
            ..self.facts.get()
        });
    }

    /// Returns the table of the main database that the last statement drops, if there is one.
    pub(crate) fn take_dropped_table(&self) -> Option<String> {
        self.dropped_table.take()
    }

    /// Begins to count the writes of the statements that are compiled in `Mode::Connection`.
    pub(crate) fn begin_counting_writes(&self) {
        self.write_counts.replace(Some(WriteCounts::new()));
    }

    /// Stops counting writes, and returns those since the beginning.
    pub(crate) fn take_write_counts(&self) -> WriteCounts {
        self.write_counts.take().unwrap_or_default()
    }

    pub(crate) fn take_refused(&self) -> Option<String> {
        self.refused.take()
    }

    /// Answers SQLite's question about one action, and notes the facts that the action reveals.
    pub(crate) fn decide(&self, context: &AuthContext<'_>) -> Authorization {
        let action = &context.action;
        // `CREATE TABLE temp.t` is announced like any other table, except for the database's name.
        // So is `PRAGMA temp.user_version = 1`.
        let may_write = matches!(
            action,
            AuthAction::Insert { .. } | AuthAction::Pragma { .. }
        );
        if may_write && context.database_name == Some("temp") {
            self.facts.set(StatementFacts {
                temporary: true,
                ..self.facts.get()
            });
        }

        // A cached statement cannot get past this: once it has changed the schema or the
        // statistics, SQLite compiles it again before its next run.
        if !leaves_schema_alone(action) {
            self.facts.set(StatementFacts {
                changes_schema: true,
                ..self.facts.get()
            });
        }

        let refusal = match self.mode.get() {
            Mode::Internal => None,
            Mode::Client { .. } => self.check(action),
            Mode::Connection => {
                if let Some(decision) = self.decide_for_connection(action) {
                    return decision;
                }
                self.count_write(action);
                self.check(action)
            }
            // Temporary objects would not be stored.
            Mode::Ddl if creates_temporary(action) => {
                Some("CREATE TEMP is not allowed in a schema's DDL".to_owned())
            }
            Mode::Ddl => self.check(action),
        };
        let Some(reason) = refusal else {
            return Authorization::Allow;
        };

        // If several actions of a statement are refused, the first one is reported.
        self.refused.borrow_mut().get_or_insert(reason);
        Authorization::Deny
    }

    /// Counts an action if it writes to a table, and writes are being counted.
    fn count_write(&self, action: &AuthAction<'_>) {
        let (AuthAction::Insert { table_name }
        | AuthAction::Update { table_name, .. }
        | AuthAction::Delete { table_name }) = *action
        else {
            return;
        };
        if let Some(counts) = self.write_counts.borrow_mut().as_mut() {
            *counts.entry(table_name.to_owned()).or_default() += 1;
        }
    }

    /// Decides about the actions that only `Mode::Connection` allows: transaction statements, and
    /// the connection's and tuning pragmas. Returns `None` for all other actions.
    fn decide_for_connection(&self, action: &AuthAction<'_>) -> Option<Authorization> {
        if matches!(action, AuthAction::Transaction { .. }) {
            self.facts.set(StatementFacts {
                controls_transaction: true,
                ..self.facts.get()
            });
            return Some(Authorization::Allow);
        }
        let AuthAction::Pragma {
            pragma_name,
            pragma_value,
        } = *action
        else {
            return None;
        };

        let tuning = find_name(TUNING_PRAGMAS, pragma_name);
        if tuning.is_none() && find_name(CONNECTION_PRAGMAS, pragma_name).is_none() {
            return None;
        }
        let switches_foreign_keys =
            pragma_name.eq_ignore_ascii_case("foreign_keys") && pragma_value.is_some();
        self.facts.set(StatementFacts {
            pragma: true,
            tuning,
            switches_foreign_keys,
            ..self.facts.get()
        });

        let tunes_file = tuning.is_some() && pragma_value.is_some();
        if tunes_file {
            Some(Authorization::Ignore)
        } else {
            Some(Authorization::Allow)
        }
    }

    /// Notes the facts that an action reveals. Returns the reason to refuse it, if there is one.
    fn check(&self, action: &AuthAction<'_>) -> Option<String> {
        let mut facts = self.facts.get();
        let refusal = match *action {
            // VACUUM attaches a database without a name.
            AuthAction::Attach { filename: "" } | AuthAction::Detach { .. } => Some(
                "VACUUM, ATTACH and DETACH are not allowed, because a request runs as one \
                 transaction on one database"
                    .to_owned(),
            ),
            AuthAction::Attach { .. } => Some(
                "ATTACH and VACUUM INTO are not allowed, because a request can access only one \
                 database"
                    .to_owned(),
            ),
            AuthAction::Transaction { operation } => Some(transaction_refusal(operation)),
            AuthAction::Pragma {
                pragma_name,
                pragma_value,
            } => {
                let name = pragma_name.to_ascii_lowercase();
                let has_argument = pragma_value.is_some();
                facts.pragma = true;
                facts.switches_foreign_keys |= name == "foreign_keys" && has_argument;
                facts.optimizes |= name == "optimize" && !self.is_running.get();
                self.check_pragma(&name, has_argument)
            }
            AuthAction::CreateVtable { module_name, .. } => {
                facts.virtual_table = true;
                let is_unknown = find_name(MODULES, module_name).is_none();
                is_unknown.then(|| {
                    format!(
                        "virtual tables of the module {module_name} are not allowed; supported \
                         modules include fts5, fts4 and rtree"
                    )
                })
            }
            AuthAction::DropTable { table_name } => {
                // A virtual table drops the tables behind it while its own statement runs.
                if !self.is_running.get() {
                    self.dropped_table.replace(Some(table_name.to_owned()));
                }
                None
            }
            AuthAction::Function { function_name } => {
                let is_refused = find_name(REFUSED_FUNCTIONS, function_name).is_some();
                is_refused.then(|| {
                    format!(
                        "the function {function_name} is not allowed, for security reasons; remove \
                         the call"
                    )
                })
            }
            AuthAction::Unknown { code, .. } => Some(format!(
                "the statement is not allowed, because it needs the unknown SQLite authorizer \
                 action {code}"
            )),
            _ => {
                facts.temporary |= creates_temporary(action);
                None
            }
        };
        self.facts.set(facts);
        refusal
    }

    /// Returns the reason to refuse a pragma, if there is one. `name` is in lower case.
    fn check_pragma(&self, name: &str, has_argument: bool) -> Option<String> {
        if READING_PRAGMAS.contains(&name) {
            return None;
        }
        if PRAGMAS_WITHOUT_ARGUMENT.contains(&name) {
            return has_argument.then(|| format!("PRAGMA {name} is not allowed with an argument"));
        }

        // This pragma creates tables, and the right to do so is decided by a statement's first
        // word. So no other statement may run it through its virtual table.
        let comes_from_virtual_table = self.is_running.get() && !self.facts.get().optimizes;
        if name == "optimize" && comes_from_virtual_table {
            return Some(
                "the table pragma_optimize is not allowed; use PRAGMA optimize instead".to_owned(),
            );
        }

        let mode = self.mode.get();
        if WRITING_PRAGMAS.contains(&name) {
            let writes = has_argument || name == "optimize";
            let is_query = matches!(mode, Mode::Client { read_only: true });
            return (writes && is_query).then(|| format!("PRAGMA {name} {REFUSED_IN_QUERY}"));
        }

        if name == "foreign_keys" {
            let may_switch =
                !self.has_transaction_begun.get() && matches!(mode, Mode::Client { .. });
            return (has_argument && !may_switch).then(|| {
                "PRAGMA foreign_keys can be set only in a request's first statement".to_owned()
            });
        }
        Some(format!("PRAGMA {name} is not allowed"))
    }
}

/// Returns the entry of `names` that equals `name`, in upper or lower case.
fn find_name(names: &[&'static str], name: &str) -> Option<&'static str> {
    names
        .iter()
        .copied()
        .find(|known| known.eq_ignore_ascii_case(name))
}

/// Whether an action is known to change neither the schema nor the statistics. A pragma that does,
/// such as `optimize`, runs statements with other actions.
fn leaves_schema_alone(action: &AuthAction<'_>) -> bool {
    matches!(
        action,
        AuthAction::Read { .. }
            | AuthAction::Select
            | AuthAction::Insert { .. }
            | AuthAction::Update { .. }
            | AuthAction::Delete { .. }
            | AuthAction::Function { .. }
            | AuthAction::Recursive
            | AuthAction::Transaction { .. }
            | AuthAction::Savepoint { .. }
            | AuthAction::Pragma { .. }
    )
}

fn creates_temporary(action: &AuthAction<'_>) -> bool {
    matches!(
        action,
        AuthAction::CreateTempTable { .. }
            | AuthAction::CreateTempIndex { .. }
            | AuthAction::CreateTempTrigger { .. }
            | AuthAction::CreateTempView { .. }
    )
}

fn transaction_refusal(operation: TransactionOperation) -> String {
    let statement = match operation {
        TransactionOperation::Begin => "BEGIN",
        TransactionOperation::Rollback => "ROLLBACK",
        _ => "COMMIT",
    };
    format!(
        "{statement} is not allowed, because this request already runs as one transaction; use \
             SAVEPOINT, or an interactive SQL connection"
    )
}

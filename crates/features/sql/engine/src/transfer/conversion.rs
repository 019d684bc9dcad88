//! Checks a SQLite file, and rewrites it with the cluster's page size. All rows keep their rowids.

use cirrus_proto::limits::SqlLimits;
use cirrus_proto::sql_tokens::quoted;
use cirrus_proto::{Failure, Reason};
use rusqlite::{Connection, MAIN_DB};

use crate::limits::memory::Allowance;
use crate::sqlite::connection::{Purpose, open};
use crate::sqlite::running::{Running, run};
use crate::sqlite::session::{Session, check_virtual_table_size};
use crate::sqlite::{errors, introspection};
use crate::storage::stored::new_generation;

const BUILT_IN_COLLATIONS: [&str; 3] = ["BINARY", "NOCASE", "RTRIM"];

/// Returns the contents of `image`, whose pages have `page_bytes`, as a new file without deleted
/// data.
pub(crate) fn convert(
    image: Vec<u8>,
    page_bytes: usize,
    limits: &SqlLimits,
) -> Result<Vec<u8>, Failure> {
    let cpu_ms = limits.scaled_to(image.len()).import_cpu_ms;
    let running = Running::without_shard(image, cpu_ms);

    // Hence the factor 4: another page size may double the size of the file, and SQLite doubles the
    // memory of an in-memory file when it grows.
    let _allowance = Allowance::begin(limits.memory_bytes + 4 * limits.ceiling_bytes());
    run(&running, || {
        let connection = open(limits.page_bytes, Purpose::Import, limits)
            .map_err(|error| errors::failure(&error, &running, limits))?;
        let session = Session::new(&connection, &running, limits);
        check_virtual_tables(&session)?;
        check_integrity(&session)?;
        check_values(&session, limits)?;
        define_missing_collations(&session)?;

        let mut file = copy(&session, limits.page_bytes)?;
        // Some rows waste much space in smaller pages. If the file has become too large, it keeps
        // its original page size instead.
        if file.len() > limits.database_bytes && page_bytes != limits.page_bytes {
            let in_original_pages = copy(&session, page_bytes)?;
            if in_original_pages.len() < file.len() {
                file = in_original_pages;
            }
        }

        // An upgrade may have taken the database up to the ceiling before it was exported.
        Failure::check_size(
            Reason::DatabaseTooLarge,
            "database",
            file.len(),
            limits.ceiling_bytes(),
        )?;
        Ok(file)
    })
}

/// Copies the database with VACUUM INTO. A plain VACUUM would renumber the rows of tables without
/// an index or an INTEGER PRIMARY KEY, to which full-text indexes and other tables may refer.
fn copy(session: &Session<'_>, page_bytes: usize) -> Result<Vec<u8>, Failure> {
    // All connections that open this name share one file in memory, which exists until the last of
    // them is closed.
    let name = format!("file:/import-{}?vfs=memdb", new_generation());
    let mut target = session.translate(Connection::open(&name))?;
    session.internal(&format!(
        "PRAGMA auto_vacuum = NONE; PRAGMA page_size = {page_bytes}; VACUUM INTO '{name}'"
    ))?;

    // Without enough memory, SQLite would return zeros for some pages. The file's size is already
    // bounded.
    let _unlimited = Allowance::begin(usize::MAX);
    let file = session.translate(target.serialize(MAIN_DB))?;
    Ok(file.to_vec())
}

/// Gives a meaning to the collations of the file's application, such as Android's LOCALIZED, for
/// this connection only. The copy creates each table anew, which fails if a column names an unknown
/// collation.
///
/// The order does not matter, since the copy never compares with it. The integrity check has run
/// without these collations, and has refused the file if an index is sorted by one of them.
fn define_missing_collations(session: &Session<'_>) -> Result<(), Failure> {
    // The list also has the names that SQLite has met in the schema. Its rows are `seq, name`.
    let names: Vec<String> = session.rows("PRAGMA collation_list", [], |row| row.get(1))?;
    for name in names {
        let is_built_in = BUILT_IN_COLLATIONS
            .iter()
            .any(|built_in| built_in.eq_ignore_ascii_case(&name));
        if !is_built_in {
            let connection = session.connection();
            session.translate(
                connection.create_collation(name.as_str(), |one, other| one.cmp(other)),
            )?;
        }
    }
    Ok(())
}

/// Refuses a virtual table that no statement could have created here, before anything opens it.
fn check_virtual_tables(session: &Session<'_>) -> Result<(), Failure> {
    // Virtual tables are those without a root page.
    let sql = "SELECT coalesce(max(octet_length(sql)), 0) FROM sqlite_schema WHERE type LIKE \
               'table' AND coalesce(rootpage, 0) = 0";
    check_virtual_table_size(select_length(session, sql)?)
}

/// Runs a query whose only result is a length.
fn select_length(session: &Session<'_>, sql: &str) -> Result<usize, Failure> {
    let length: Option<u32> = session.first_value(sql, [])?;
    Ok(length.unwrap_or(0) as usize)
}

/// Refuses a damaged file. SQLite's check also reports two things that are no damage, and that a
/// program can cause with ordinary statements: rows from a time when CHECK constraints were
/// ignored, and an FTS4 index that is behind its external content.
fn check_integrity(session: &Session<'_>) -> Result<(), Failure> {
    session.internal("PRAGMA ignore_check_constraints = ON")?;
    for finding in session.rows("PRAGMA integrity_check", [], |row| row.get::<_, String>(0))? {
        if finding != "ok" && !is_about_external_content(session, &finding)? {
            return Err(Failure::new(Reason::DatabaseInvalid, finding));
        }
    }
    Ok(())
}

/// Whether a finding of the integrity check is about the index of an FTS4 table that keeps no
/// content of its own, and so has no table `…_content`.
fn is_about_external_content(session: &Session<'_>, finding: &str) -> Result<bool, Failure> {
    // The table's name ends the finding, or is followed by ": " and a cause.
    let Some((_, from_name)) = finding.split_once(" inverted index for FTS4 table main.") else {
        return Ok(false);
    };
    let without_content = "SELECT 1 FROM sqlite_schema t WHERE t.rootpage = 0 AND (?1 = t.name OR \
                           instr(?1, t.name || ': ') = 1) AND t.name || '_content' NOT IN (SELECT \
                           name FROM sqlite_schema)";
    session.finds_row(without_content, [from_name])
}

/// Refuses a file if one of its values is too long for statements on this cluster.
fn check_values(session: &Session<'_>, limits: &SqlLimits) -> Result<(), Failure> {
    for (table, column) in stored_columns(session)? {
        let sql = format!(
            "SELECT coalesce(max(octet_length({})), 0) FROM {}",
            quoted(&column),
            quoted(&table)
        );
        let longest = select_length(session, &sql)?;
        if longest > limits.value_bytes {
            let field = format!("a value of column {column} of table {table}");
            return Err(Failure::too_large(
                Reason::SqlTooLarge,
                &field,
                longest,
                limits.value_bytes,
            ));
        }
    }
    Ok(())
}

/// Returns the table and the name of each column that is neither hidden nor generated.
fn stored_columns(session: &Session<'_>) -> Result<Vec<(String, String)>, Failure> {
    let mut columns = Vec::new();
    for table in introspection::tables(session, &["table", "shadow"])? {
        if table == "sqlite_schema" {
            continue;
        }
        for column in introspection::columns(session, &table)? {
            if !column.is_hidden {
                columns.push((table.clone(), column.name));
            }
        }
    }
    Ok(columns)
}

//! Every function that statements can call, by the reason why one call cannot take long. A test
//! fails if SQLite gains another one.

use rusqlite::Connection;

use crate::sqlite::authorizer::REFUSED_FUNCTIONS;

/// What bounds the time of one call.
#[derive(Clone, Copy)]
enum Bound {
    /// The time is at most linear in the size of the arguments and the result, which are limited.
    Linear,
    /// The function is replaced by one of this crate.
    Replaced,
    /// Its loops allocate, or count their steps.
    Interruptible,
    /// The authorizer refuses the function.
    Refused,
}

/// The names, separated by spaces.
const FUNCTIONS: &[(Bound, &str)] = &[
    (
        Bound::Interruptible,
        "format glob instr like ltrim printf replace rtrim trim unhex -> ->> json_array_insert \
         json_array_length json_extract json_insert json_patch json_pretty json_remove \
         json_replace json_set json_type jsonb_array_insert jsonb_extract jsonb_insert \
         jsonb_patch jsonb_remove jsonb_replace jsonb_set bm25 fts5_get_locale highlight match \
         matchinfo offsets optimize rtreecheck snippet",
    ),
    (
        Bound::Replaced,
        "median percentile percentile_cont percentile_disc",
    ),
    (Bound::Refused, "fts3_tokenizer load_extension"),
    (
        Bound::Linear,
        "abs changes char coalesce concat concat_ws hex if ifnull iif last_insert_rowid length \
         likelihood likely lower max min nullif octet_length quote random randomblob round sign \
         soundex sqlite_compileoption_get sqlite_compileoption_used sqlite_log sqlite_offset \
         sqlite_source_id sqlite_version substr substring subtype total_changes typeof unicode \
         unistr unistr_quote unlikely upper zeroblob acos acosh asin asinh atan atan2 atanh ceil \
         ceiling cos cosh degrees exp floor ln log log10 log2 mod pi pow power radians sin sinh \
         sqrt tan tanh trunc current_date current_time current_timestamp date datetime julianday \
         strftime time timediff unixepoch json json_array json_error_position json_object \
         json_quote json_valid jsonb jsonb_array jsonb_object avg count group_concat \
         json_group_array json_group_object jsonb_group_array jsonb_group_object string_agg sum \
         total cume_dist dense_rank first_value lag last_value lead nth_value ntile percent_rank \
         rank row_number fts5 fts5_insttoken fts5_locale fts5_source_id rtreedepth rtreenode",
    ),
];

fn bound_of(name: &str) -> Option<Bound> {
    for (bound, names) in FUNCTIONS {
        if names.split_whitespace().any(|listed| listed == name) {
            return Some(*bound);
        }
    }
    None
}

#[test]
fn every_function_of_sqlite_is_classified() {
    crate::initialize().unwrap();
    let connection = Connection::open_in_memory().unwrap();
    crate::functions::define(&connection).unwrap();
    let mut list = connection
        .prepare("SELECT name, min(builtin) FROM pragma_function_list GROUP BY name")
        .unwrap();
    let functions = list
        .query_map([], |row| {
            Ok((row.get::<_, String>(0)?, row.get::<_, bool>(1)?))
        })
        .unwrap();
    let mut wrong: Vec<_> = functions.map(Result::unwrap).collect();
    assert!(wrong.len() > 100);
    wrong.retain(|(name, is_builtin)| match bound_of(name) {
        None => true,
        Some(Bound::Replaced) => *is_builtin,
        Some(Bound::Refused) => !REFUSED_FUNCTIONS.contains(&name.as_str()),
        Some(_) => false,
    });
    assert_eq!(
        wrong,
        [],
        "read their source, and list them with what bounds their time"
    );
}

//! Tests the laws of the conversions on Luau's stack, with generated values.

use std::sync::Arc;

use cirrus_kv::Transaction;
use cirrus_lua::sandbox::{Platform, VirtualMachine, from_lua};
use cirrus_lua::{Arguments, SqlDatabases, SqlOutcome, SqlRequest};
use cirrus_proto::Reason;
use cirrus_proto::limits::Limits;
use cirrus_proto::v1::lua_value::Kind;
use cirrus_proto::v1::{
    LuaList, LuaMap, LuaMapEntry, LuaValue, SqlCell, SqlColumn, SqlNull, SqlResult, SqlRow,
    sql_cell,
};
use mlua::Value;
use proptest::collection::vec;
use proptest::prelude::*;

use crate::differential::compare_conversions;
use crate::shard::{AMPLE_CPU, Shard};

#[test]
fn digits_become_the_same_number_with_and_without_a_space_behind_them() {
    // With the space, the patch for short whole numbers does not apply.
    let compare = "
        local texts = { '', '-', '-0', '007', '0x10', '1e3', '1.5', '+1', '--1', '1-', '9:', '/9' }
        for length = 1, 20 do
            table.insert(texts, string.rep('9', length))
            table.insert(texts, '-' .. string.sub('12345678901234567890', 1, length))
        end
        for _, text in texts do
            assert(tostring(tonumber(text)) == tostring(tonumber(text .. ' ')), text)
        end
        return #texts";
    assert_eq!(Shard::new().run(compare).unwrap(), "52");
}

/// Answers each statement with the same result.
struct Fixed(SqlResult);

impl SqlDatabases for Fixed {
    fn run(&mut self, _: &mut Transaction<'_>, request: SqlRequest<'_>) -> SqlOutcome {
        SqlOutcome {
            results: Ok(vec![self.0.clone(); request.statements.len()]),
            upgrade: std::time::Duration::ZERO,
        }
    }
}

const COLUMNS: [&str; 5] = ["", "a", "b", "count(*)", "é"];

fn databases(rows: Vec<SqlRow>) -> Box<Fixed> {
    let columns = COLUMNS.map(|name| SqlColumn {
        name: name.to_owned(),
        ..SqlColumn::default()
    });
    Box::new(Fixed(SqlResult {
        columns: columns.into(),
        rows,
        ..SqlResult::default()
    }))
}

fn any_row() -> impl Strategy<Value = SqlRow> {
    let kind = prop_oneof![
        Just(sql_cell::Kind::Null(SqlNull {})),
        (any::<i64>(), 0..64).prop_map(|(bits, shift)| sql_cell::Kind::Int64(bits >> shift)),
        any::<i32>().prop_map(|whole| sql_cell::Kind::Double(f64::from(whole) + 0.5)),
        vec(any::<char>(), 0..8).prop_map(|text| sql_cell::Kind::Text(String::from_iter(text))),
        vec(any::<u8>(), 0..8).prop_map(|bytes| sql_cell::Kind::Blob(bytes.into())),
    ];
    let cell = kind.prop_map(|kind| SqlCell { kind: Some(kind) });
    vec(cell, COLUMNS.len()).prop_map(|cells| SqlRow { cells })
}

fn value(kind: Kind) -> LuaValue {
    LuaValue { kind: Some(kind) }
}

fn list(values: Vec<LuaValue>) -> LuaValue {
    value(Kind::List(LuaList { values }))
}

fn row_as_map(row: &SqlRow) -> LuaValue {
    let mut entries = Vec::new();
    for (name, cell) in COLUMNS.into_iter().zip(&row.cells) {
        let kind = match cell.kind.clone().unwrap() {
            sql_cell::Kind::Null(_) => continue,
            sql_cell::Kind::Int64(integer) => Kind::Int64(integer),
            sql_cell::Kind::Double(number) => Kind::Double(number),
            sql_cell::Kind::Text(text) => Kind::Bytes(text.into()),
            sql_cell::Kind::Blob(blob) => Kind::Bytes(blob),
        };
        entries.push(LuaMapEntry {
            key: name.into(),
            value: Some(value(kind)),
        });
    }
    value(Kind::Map(LuaMap { entries }))
}

proptest! {
    #[test]
    fn conversions_agree_with_the_reference(bytes in vec(any::<u8>(), 0..400)) {
        compare_conversions(&bytes);
    }

    #[test]
    fn the_last_of_equal_names_counts_as_in_the_reference(names in vec(0..50, 0..100)) {
        let fields = names.iter().enumerate().map(|(index, name)| format!("\"{name}\":{index}"));
        compare_conversions(format!("{{{}}}", Vec::from_iter(fields).join(",")).as_bytes());
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn rows_arrive_with_all_cells_except_nulls(rows in vec(any_row(), 0..40)) {
        let expected = list(rows.iter().map(row_as_map).collect());
        let mut shard = Shard::new();
        shard.databases = Some(databases(rows));
        let source = "function main() \
                      return {sql.query('d', 'S'), sql.exec('d', {'S', 'S'})[2].rows} end";

        let returned = shard.call_typed(source, "main", Arguments::Values(&[]));

        prop_assert_eq!(returned, Ok(list(vec![expected; 2])));
    }
}

#[test]
fn wherever_the_memory_ends_a_call_is_right_or_fails_for_that_reason() {
    let rows = Vec::from_iter((0..300).map(|number| SqlRow {
        cells: vec![
            SqlCell {
                kind: Some(sql_cell::Kind::Text(format!("{number:0100}")))
            };
            COLUMNS.len()
        ],
    }));
    let arguments = [list(rows.iter().map(row_as_map).collect())];
    let source = "function main(key, given)
        local text = json.encode(given)
        local decoded = coroutine.wrap(json.decode)(text)
        assert(json.encode(sql.query('d', 'S')) == text)
        return decoded
    end";

    let succeeds_with = |kib: usize| {
        let mut shard = Shard::with_limits(Limits {
            call_memory_bytes: kib << 10,
            ..AMPLE_CPU
        });
        shard.databases = Some(databases(rows.clone()));
        let outcome = shard.call_typed(source, "main", Arguments::Values(&arguments));
        match &outcome {
            Ok(returned) => assert!(*returned == arguments[0], "{kib} KiB"),
            Err(failure) => assert_eq!(failure.reason, Reason::CallMemory, "{kib} KiB: {failure}"),
        }
        outcome.is_ok()
    };

    let enough_kib = (64..2048).step_by(16).find(|kib| succeeds_with(*kib));
    assert!(enough_kib > Some(200), "{enough_kib:?}");
}

#[test]
fn reading_a_large_table_takes_the_calls_time_but_hardly_any_of_its_memory() {
    for key in ["n", "'k' .. n"] {
        let machine = VirtualMachine::new(Arc::default(), Platform::default(), &[]).unwrap();
        let lua = machine.lua();
        machine.begin(&AMPLE_CPU, None).unwrap();
        let source =
            format!("local t = {{}} for n = 1, 20000 do t[{key}] = {{a = n}} end return t");
        let table: Value = lua.load(source).call(()).unwrap();

        let limits = Limits {
            call_memory_bytes: 64 << 10,
            ..AMPLE_CPU
        };
        machine.begin(&limits, None).unwrap();
        assert!(from_lua(machine.context(), lua, &table, usize::MAX).is_ok());

        machine.budget().exhaust();
        assert!(from_lua(machine.context(), lua, &table, usize::MAX).is_err());
    }
}

#[test]
fn passing_empty_slots_takes_the_calls_time() {
    let machine = VirtualMachine::new(Arc::default(), Platform::default(), &[]).unwrap();
    let lua = machine.lua();
    let convert = |capacity| {
        let table = Value::Table(lua.create_table_with_capacity(capacity, 0).unwrap());
        from_lua(machine.context(), lua, &table, usize::MAX)
    };

    machine.budget().exhaust();

    assert!(convert(10).is_ok());
    assert!(convert(100_000).is_err());
}

#[test]
fn names_that_wait_to_be_encoded_count_as_memory() {
    let mut shard = Shard::with_limits(Limits {
        call_memory_bytes: 4 << 20,
        ..AMPLE_CPU
    });
    // The encoder would reach the function, and refuse it, before it has written a long name.
    let body = "local value = print
        for level = 1, 60 do
            value = {a = value}
            for n = 1, 70 do value[('x'):rep(2000) .. n] = n end
        end
        return select(2, pcall(json.encode, value))";
    assert_eq!(shard.run(body).unwrap(), "not enough memory");
}

//! Compares the conversions on Luau's stack with a reference. The fuzzer includes this module, too.
#![allow(clippy::unwrap_used)]

mod reference;

use std::sync::Arc;

use cirrus_lua::extension::Raised;
use cirrus_lua::sandbox::{Platform, Returned, ScriptError, VirtualMachine, from_lua, to_lua};
use cirrus_proto::limits::Limits;
use cirrus_proto::v1::LuaValue;
use mlua::state::{GcIncParams, GcMode};
use mlua::{Lua, ObjectLike as _, Table, Value};

const LIMITS: Limits = Limits {
    call_cpu_ms: 3_600_000,
    call_memory_bytes: 1 << 30,
    ..Limits::DEFAULT
};

/// A larger result is not converted any further, since a few bytes can describe a huge one.
const RESULT_BYTES_MAX: usize = 1 << 20;

/// Reads the bytes as JSON, and as the description of a value. Panics if any conversion of these
/// differs from the reference, in its result or in its error.
pub(crate) fn compare_conversions(bytes: &[u8]) {
    thread_local! {
        static COMPARISON: Comparison = Comparison::new();
    }
    COMPARISON.with(|comparison| comparison.run(bytes).unwrap());
}

struct Comparison {
    reference: reference::Context,
    /// What `values.luau` returns.
    script: Table,
    machine: VirtualMachine,
}

impl Comparison {
    fn new() -> Self {
        let machine = VirtualMachine::new(Arc::default(), Platform::default(), &[]).unwrap();
        machine.begin(&LIMITS, None).unwrap();
        let lua = machine.lua();
        let script: Table = lua.load(include_str!("values.luau")).call(()).unwrap();

        // The collector never pauses, so that it soon frees a value that nothing keeps alive.
        let eager = GcIncParams::default().goal(100).step_multiplier(2000);
        lua.gc_set_mode(GcMode::Incremental(eager));
        lua.gc_restart();

        let reference = reference::Context {
            array: script.get("array").unwrap(),
            place: script.get("place").unwrap(),
        };
        Comparison {
            reference,
            script,
            machine,
        }
    }

    fn lua(&self) -> &Lua {
        self.machine.lua()
    }

    fn run(&self, bytes: &[u8]) -> mlua::Result<()> {
        self.machine.begin(&LIMITS, None)?;
        self.decode(bytes)?;

        let description = self.lua().create_string(bytes)?;
        let value: Value = self.script.call_function("generate", description)?;
        // Any small limit will do.
        self.result(&value, 4 * bytes.len());
        if let Some(typed) = self.result(&value, RESULT_BYTES_MAX) {
            self.argument(&typed)?;
        }

        let Some(mut text) = self.encode(&value)? else {
            return Ok(());
        };
        self.decode(&text)?;
        if let [.., high, low, damage] = *bytes {
            let index = usize::from(u16::from_be_bytes([high, low])) % text.len();
            text[index] = damage;
            self.decode(&text)?;
            self.decode(&text[..index])?;
        }
        Ok(())
    }

    fn decode(&self, text: &[u8]) -> mlua::Result<()> {
        let actual = self
            .script
            .call_function("decode", self.lua().create_string(text)?)?;
        let expected = reference::decode::decode(&self.reference, self.lua(), text);
        self.assert_same(&actual, &self.outcome("decode", expected)?)
    }

    /// Returns the text, if the value has one.
    fn encode(&self, value: &Value) -> mlua::Result<Option<Vec<u8>>> {
        // mlua rounds an `integer` on its way to Lua, so both sides get the rounded one.
        let value: Value = self.lua().create_sequence_from([value])?.get(1)?;
        let actual = self.script.call_function("encode", &value)?;

        let encoded = reference::encode::encode(&self.reference, &value);
        let text = encoded.as_ref().ok().cloned();
        let expected = encoded.and_then(|text| {
            Ok(Returned::Value(Value::String(
                self.lua().create_string(text)?,
            )))
        });
        self.assert_same(&actual, &self.outcome("encode", expected)?)?;
        Ok(text)
    }

    /// Returns the converted value, unless it is refused.
    fn result(&self, value: &Value, bytes_max: usize) -> Option<LuaValue> {
        let failure = |error| match error {
            ScriptError::Failure(failure) => failure,
            ScriptError::Lua(error) => panic!("{error}"),
        };
        let actual =
            from_lua(self.machine.context(), self.lua(), value, bytes_max).map_err(failure);
        let expected =
            reference::values::from_lua(&self.reference, value, bytes_max).map_err(failure);

        // As text, NaN equals itself, and the two zeros differ.
        assert_eq!(format!("{actual:?}"), format!("{expected:?}"));
        actual.ok()
    }

    fn argument(&self, value: &LuaValue) -> mlua::Result<()> {
        let actual = to_lua(self.machine.context(), self.lua(), value)?;
        let expected = reference::values::to_lua(&self.reference, self.lua(), value)?;
        self.assert_same(
            &self.outcome("", Ok(actual))?,
            &self.outcome("", Ok(expected))?,
        )
    }

    /// Returns the table `{pcall(function, …)}` for the outcome of a function.
    fn outcome(&self, function: &str, outcome: Result<Returned, Raised>) -> mlua::Result<Table> {
        let table = self.lua().create_sequence_from([outcome.is_ok()])?;
        match outcome {
            Ok(value) => self.reference.set(&table, 2, value)?,
            Err(raised) => table.set(2, format!("{function}: {raised}"))?,
        }
        Ok(table)
    }

    fn assert_same(&self, actual: &Table, expected: &Table) -> mlua::Result<()> {
        let is_same: bool = self.script.call_function("same", (actual, expected))?;
        assert!(is_same, "{actual:#?} instead of {expected:#?}");
        Ok(())
    }
}
